"""A typical custom training loop, with `hpctrain.attach`, or with DDP if torch's variables are set.

    tools/launch 2 -- python -m hpctrain run [--ddp] --out FOLDER SCRIPT cuda [stop]

SCRIPT is this file. With "stop" it signals itself to stop in mid-training; without, it runs or
resumes to the end.
"""

from __future__ import annotations

import json
import os
import signal
import sys

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import hpctrain

EPOCHS, BATCH = 2, 32


def main() -> None:
    kind, *stops = sys.argv[1:]
    ddp = "MASTER_ADDR" in os.environ
    device = hpctrain.device() if kind == "cuda" else torch.device("cpu")
    torch.manual_seed(0)
    inputs = torch.randn(512, 32)
    data = TensorDataset(inputs, (inputs @ torch.randn(32, 10)).argmax(1))
    model: nn.Module = nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 10)).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, fused=True)
    if ddp:
        dist.init_process_group("nccl" if kind == "cuda" else "gloo")
        model = nn.parallel.DistributedDataParallel(model)
        per_rank = BATCH // dist.get_world_size()
        loader = DataLoader(data, per_rank, sampler=DistributedSampler(data))
    else:
        loader = hpctrain.share(DataLoader(data, BATCH, shuffle=True))
        hpctrain.attach(model, optimizer)
    track = hpctrain.track(model, optimizer, loader=loader)
    for epoch in track.epochs(EPOCHS):
        if ddp:
            loader.sampler.set_epoch(epoch)
        for number, (inputs, targets) in enumerate(loader):
            if stops and (epoch, number) == (1, 3) and hpctrain.rank() == 0:
                signal.raise_signal(signal.SIGUSR1)
            optimizer.zero_grad()
            F.cross_entropy(model(inputs.to(device)), targets.to(device)).backward()
            optimizer.step()
    with torch.no_grad():
        all_inputs, all_targets = (tensor.to(device) for tensor in data.tensors)
        loss = F.cross_entropy(model(all_inputs), all_targets).item()
    if hpctrain.rank() == 0:
        print(json.dumps({"loss": loss}), flush=True)


if __name__ == "__main__":
    main()
