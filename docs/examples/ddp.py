"""Train a classifier with DDP on CPUs, with checkpoints and automatic resume.

The script generates its data, so it needs no download and no additional package.

    mpirun -n 2 hpctrain run --ddp ddp.py
"""

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import hpctrain

distributed.init_process_group("gloo")
torch.manual_seed(0)
points = torch.randn(1280, 64)
data = TensorDataset(points, points[:, :10].argmax(1))
loader = DataLoader(data, batch_size=32, sampler=DistributedSampler(data))

net = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
model = DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 10 * len(loader))
track = hpctrain.track(model, optimizer, loader=loader, scheduler=scheduler)

for epoch in track.epochs(10):
    loader.sampler.set_epoch(epoch)
    for inputs, labels in loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(inputs), labels)
        loss.backward()
        optimizer.step()
        scheduler.step()
        track.record(loss=loss)

distributed.destroy_process_group()
