"""A script's own loop, with DDP if a launcher asks for it:  loop.py plain|hpctrain|attach"""

import os
import sys

import models
import torch
from torch.utils.data import DataLoader, DistributedSampler

way = sys.argv[1]
model = models.function()
dataset = models.make_dataset()
loader = DataLoader(dataset, 48, shuffle=True)
sampler = None
if "MASTER_ADDR" in os.environ:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
    sampler = DistributedSampler(dataset)
    loader = DataLoader(dataset, 24, sampler=sampler)
optimizer = torch.optim.AdamW(model.parameters(), 0.002, fused=True)

track = None
if way != "plain":
    import hpctrain
if way == "hpctrain":
    track = hpctrain.track(model, optimizer, loader=loader)
elif way == "attach":
    loader = hpctrain.share(loader)
    track = hpctrain.attach(model, optimizer)
    track.track(loader=loader)

for epoch in track.epochs(3) if track else range(3):
    if sampler:
        sampler.set_epoch(epoch)
    for inputs, targets in loader:
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(model(inputs), targets)
        loss.backward()
        optimizer.step()
        if track:
            track.record(loss=loss)
if sampler:
    torch.distributed.destroy_process_group()
