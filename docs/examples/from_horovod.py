"""A Horovod script after its migration to hpctrain: `mpirun -n 2 python from_horovod.py`."""

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import hpctrain

rank, size = hpctrain.rank(), hpctrain.size()
torch.manual_seed(0)
points = torch.randn(1280, 64)
data = TensorDataset(points, points[:, :10].argmax(1))
sampler = DistributedSampler(data, num_replicas=size, rank=rank)
loader = DataLoader(data, batch_size=32, sampler=sampler)

model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05 * size, momentum=0.9)
sync = hpctrain.attach(model, optimizer)
sync.track(loader=loader)  # optional: checkpoints and resume

for epoch in sync.epochs(3):
    sampler.set_epoch(epoch)
    for inputs, labels in loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(inputs), labels)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()

with torch.no_grad():
    inputs, labels = data[rank::size]
    accuracy = sync.mean((model(inputs).argmax(1) == labels).float().mean())
if rank == 0:
    print(f"accuracy {accuracy:.3f}")
