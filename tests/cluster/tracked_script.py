"""The DDP script that the tests of requeue and preemption submit."""

from __future__ import annotations

TRACKED = """
import sys, time
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
import hpctrain
dist.init_process_group("gloo")
torch.manual_seed(0)
x = torch.randn(480, 20)
data = TensorDataset(x, x.square().sum(1, keepdim=True).sqrt())
loader = hpctrain.share(DataLoader(data, batch_size=48, shuffle=True))
model = nn.Sequential(nn.Linear(20, 40), nn.Dropout(0.1), nn.Tanh(), nn.Linear(40, 1))
model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
track = hpctrain.track(model, optimizer, loader=loader, every=1)
for epoch in track.epochs(14):
    for inputs, targets in loader:
        optimizer.zero_grad()
        loss = (model(inputs) - targets).square().mean()
        loss.backward()
        optimizer.step()
        track.record(loss=loss)
        time.sleep(float(sys.argv[1]))
if dist.get_rank() == 0:
    torch.save([p.flatten().tolist() for p in model.parameters()], sys.argv[2])
dist.destroy_process_group()
"""
