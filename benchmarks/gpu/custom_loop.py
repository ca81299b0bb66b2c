"""A typical custom training loop, with `hpctrain.attach` or with DDP, on the CPU and on the GPU.

    tools/launch 2 -- python -m benchmarks.gpu.custom_loop FOLDER [--tiny]

Each case trains straight through on the CPU. On the GPU, it stops at a signal in mid-training and
resumes. Rank 0 prints a line of JSON for each: [name, [the CPU's loss, the GPU's loss]].
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import hpctrain
from hpctrain.batch import NormTest
from hpctrain.control import control_plane, stop_request
from hpctrain.errors import EXIT_STOPPED
from hpctrain.exchange import Dense, NoExchange, Topk
from hpctrain.sync import SparseLoCo
from hpctrain.transport import mpi

EPOCHS = 2
BATCH = 32
CASES: dict[str, dict[str, Any]] = {
    "attach and track": {"ddp": False},
    "DDP and track": {},
    "exchange= with 4 bits": {"exchange": Dense(wire_dtype="int4")},
    "exchange= with top-k": {"exchange": Topk(density=0.1, dense_below=100, hierarchy=False)},
    "sync= and diversity=": {"exchange": NoExchange(), "sync": SparseLoCo(), "diversity": True},
    "batch=": {"batch": NormTest(batch_max=2 * BATCH, eta=0.1, measure="on", check_every=4)},
}


def train(kind: str, *, ddp: bool = True, stops: bool = False, **options: Any) -> float:
    """Train on a kind of device with these arguments of `track`, and return the final loss."""
    device = hpctrain.device() if kind == "cuda" else torch.device("cpu")
    torch.manual_seed(0)
    inputs = torch.randn(256, 32)
    data = TensorDataset(inputs, (inputs @ torch.randn(32, 10)).argmax(1))
    module = nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 10)).to(device)
    model: nn.Module = module
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, fused=True)
    if ddp:
        backend = "nccl" if kind == "cuda" else "gloo"
        store = dist.FileStore(f"{options['out']}.store")
        dist.init_process_group(
            backend, store=store, rank=hpctrain.rank(), world_size=hpctrain.size()
        )
        model = nn.parallel.DistributedDataParallel(model)
        per_rank = BATCH // dist.get_world_size()
        loader = DataLoader(data, per_rank, sampler=DistributedSampler(data))
    else:
        loader = hpctrain.share(DataLoader(data, BATCH, shuffle=True))
        hpctrain.attach(model, optimizer)
    try:
        with hpctrain.track(model, optimizer, loader=loader, **options) as track:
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
    except SystemExit as stop:
        if not stops or stop.code != EXIT_STOPPED:
            raise
    else:
        assert not stops, "the signal has not stopped the training"
    if dist.is_initialized():
        dist.destroy_process_group()
    with torch.no_grad():
        all_inputs, all_targets = (tensor.to(device) for tensor in data.tensors)
        return F.cross_entropy(module(all_inputs), all_targets).item()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--tiny", action="store_true", help="a dry run on the CPU")
    args = parser.parse_args()
    kind = "cpu" if args.tiny else "cuda"
    comm = mpi.start()
    for number, (name, options) in enumerate(CASES.items()):
        out = args.folder / f"{number}-stopped"
        with redirect_stdout(sys.stderr):
            expected = train("cpu", out=args.folder / f"{number}-straight", **options)
            with (
                # A signal would also stop all later trainings of this process.
                patch.object(stop_request, "_early_signal", stop_request.NONE),
                # Replicas look for a signal every few seconds, and this training is shorter.
                patch.object(control_plane, "POLL_INTERVAL_S", 0.0),
            ):
                train(kind, stops=True, out=out, **options)
            moved = args.folder / f"{number}-resumed"  # a process uses each folder only once
            comm.barrier()
            if comm.rank == 0:
                out.rename(moved)
            resumed = train(kind, out=moved, **options)
        if hpctrain.rank() == 0:
            print(json.dumps([name, [expected, resumed]]), flush=True)


if __name__ == "__main__":
    main()
