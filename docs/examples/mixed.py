"""Mixed precision and gradient accumulation: `mpirun -n 2 hpctrain run --ddp mixed.py`."""

import os
from contextlib import nullcontext

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import hpctrain

ACCUMULATION_STEPS = 4
DTYPE = torch.bfloat16  # or torch.float16, which enables the GradScaler

if torch.cuda.is_available():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
else:
    device = torch.device("cpu")
distributed.init_process_group("nccl" if device.type == "cuda" else "gloo")

torch.manual_seed(0)
points = torch.randn(2048, 64)
data = TensorDataset(points, points[:, :10].argmax(1))
loader = DataLoader(data, batch_size=16, sampler=DistributedSampler(data))

net = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)).to(device)
model = DistributedDataParallel(net)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scaler = torch.amp.GradScaler(device.type, enabled=torch.float16 == DTYPE)
track = hpctrain.track(model, optimizer, loader=loader, scaler=scaler)

for epoch in track.epochs(5):
    loader.sampler.set_epoch(epoch)
    for index, (inputs, labels) in enumerate(loader):
        update = (index + 1) % ACCUMULATION_STEPS == 0 or index + 1 == len(loader)
        with nullcontext() if update else model.no_sync():  # all-reduce only before an update
            with torch.autocast(device.type, dtype=DTYPE):
                loss = nn.functional.cross_entropy(model(inputs.to(device)), labels.to(device))
            scaler.scale(loss / ACCUMULATION_STEPS).backward()
        if update:
            scaler.unscale_(optimizer)  # clip the true gradients, not the scaled ones
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        track.record(loss=loss)

distributed.destroy_process_group()
