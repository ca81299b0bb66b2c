"""torch's DDP with two backward passes per update, and a learning rate that follows the loss."""

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

dist.init_process_group("gloo")
torch.manual_seed(0)
inputs = torch.randn(512, 6)
data = TensorDataset(inputs, inputs.square().sum(1, keepdim=True))
loader = DataLoader(data, batch_size=8, sampler=DistributedSampler(data))
model = DistributedDataParallel(nn.Sequential(nn.Linear(6, 32), nn.Tanh(), nn.Linear(32, 1)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
for epoch in range(3):
    loader.sampler.set_epoch(epoch)
    for number, (x, y) in enumerate(loader, start=1):
        model.require_backward_grad_sync = number % 2 == 0
        loss = nn.functional.mse_loss(model(x), y)
        (loss / 2).backward()
        if number % 2 == 0:
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            optimizer.zero_grad()
    loss = loss.detach()
    dist.all_reduce(loss)
    schedule.step(loss / dist.get_world_size())
