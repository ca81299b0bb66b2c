"""A typical custom training loop, with `hpctrain.attach`, or with DDP if torch's variables are set.

    tools/launch 2 -- python -m hpctrain run [--ddp] --out FOLDER SCRIPT cuda [stop]
    tools/launch 2 -- python -m hpctrain run --ddp SCRIPT cuda methods FOLDER

SCRIPT is this file. With "stop" it signals itself to stop in mid-training; without, it runs or
resumes to the end. With "methods" it trains with each entry of `METHODS`, on the CPU and the GPU.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import hpctrain
from hpctrain.batch import NormTest
from hpctrain.exchange import Dense, NoExchange, Topk
from hpctrain.sync import SparseLoCo

EPOCHS = 2
BATCH = 32
METHODS: dict[str, dict[str, Any]] = {
    "exchange= with 4 bits": {"exchange": Dense(wire_dtype="int4")},
    "exchange= with top-k": {"exchange": Topk(density=0.1, dense_below=100, hierarchy=False)},
    "sync= and diversity=": {"exchange": NoExchange(), "sync": SparseLoCo(), "diversity": True},
    "batch=": {"batch": NormTest(batch_max=2 * BATCH, eta=0.1, measure="on", check_every=4)},
}


def train(kind: str, *, stops: bool = False, **options: Any) -> float:
    """Train on a kind of device with these arguments of `track`, and return the final loss."""
    ddp = dist.is_initialized()
    device = hpctrain.device() if kind == "cuda" else torch.device("cpu")
    torch.manual_seed(0)
    inputs = torch.randn(512, 32)
    data = TensorDataset(inputs, (inputs @ torch.randn(32, 10)).argmax(1))
    model: nn.Module = nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 10)).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, fused=True)
    if ddp:
        model = nn.parallel.DistributedDataParallel(model)
        per_rank = BATCH // dist.get_world_size()
        loader = DataLoader(data, per_rank, sampler=DistributedSampler(data))
    else:
        loader = hpctrain.share(DataLoader(data, BATCH, shuffle=True))
        hpctrain.attach(model, optimizer)
    track = hpctrain.track(model, optimizer, loader=loader, **options)
    for epoch in track.epochs(EPOCHS):
        if ddp:
            loader.sampler.set_epoch(epoch)
        for number, (inputs, targets) in enumerate(loader):
            if stops and (epoch, number) == (1, 3) and hpctrain.rank() == 0:
                signal.raise_signal(signal.SIGUSR1)
            F.cross_entropy(model(inputs.to(device)), targets.to(device)).backward()
            if track.update_due():
                optimizer.step()
                optimizer.zero_grad()
    track.join()
    with torch.no_grad():
        all_inputs, all_targets = (tensor.to(device) for tensor in data.tensors)
        return F.cross_entropy(model(all_inputs), all_targets).item()


def report(**result: Any) -> None:
    if hpctrain.rank() == 0:
        print(json.dumps(result), flush=True)


def main() -> None:
    kind, *mode = sys.argv[1:]
    if "MASTER_ADDR" in os.environ:
        dist.init_process_group("cpu:gloo,cuda:nccl" if kind == "cuda" else "gloo")
    if mode[:1] != ["methods"]:
        report(loss=train(kind, stops=bool(mode)))
        return
    for number, (name, methods) in enumerate(METHODS.items()):
        kinds = dict.fromkeys(["cpu", kind])  # a dry run trains once
        losses = {k: train(k, out=f"{mode[1]}/{number}-{k}", **methods) for k in kinds}
        report(name=name, losses=[losses["cpu"], losses[kind]])


if __name__ == "__main__":
    main()
