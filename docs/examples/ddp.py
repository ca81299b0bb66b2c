"""An image classifier with DDP, and the four lines of README.md.

pip install scikit-learn    # for its digits
mpirun -n 4 hpctrain run --ddp ddp.py
"""

import torch
from sklearn.datasets import load_digits
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import hpctrain

distributed.init_process_group("gloo")  # "nccl" on GPUs
torch.manual_seed(0)
digits = load_digits()
data = TensorDataset(torch.tensor(digits.data / 16).float(), torch.tensor(digits.target))
loader = DataLoader(data, batch_size=32, sampler=DistributedSampler(data))

net = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
model = DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
track = hpctrain.track(model, optimizer, loader=loader)

for epoch in track.epochs(10):
    loader.sampler.set_epoch(epoch)
    for images, labels in loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(images), labels)
        loss.backward()
        optimizer.step()
        track.record(loss=loss)

distributed.destroy_process_group()
