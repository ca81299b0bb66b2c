"""Measures the overhead of `track` in a DDP script: step time, checkpoint pause and host memory.

    tools/launch 2 -- hpctrain run --ddp benchmarks/speed/track_cost.py step [--width 1024]
    tools/launch 2 -- hpctrain run --ddp --out FOLDER benchmarks/speed/track_cost.py save

`step` alternates blocks of steps with and without `track` in one process, on the same model, and
prints the median ratio of adjacent blocks. `save` trains 100 M parameters with AdamW and
checkpoints every few steps. It prints the median pause per checkpoint and each rank's peak memory;
run it again with the same folder and `--epochs 2` to measure a resume. It uses only the API of
release 0.2.0, so that the releases can be compared.
"""

from __future__ import annotations

import argparse
import os
import resource
import statistics
import tempfile
import time
from collections.abc import Iterable
from typing import Any

import torch
from torch import distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import hpctrain


def build_training(width: int, layers: int, batch: int, batches: int) -> tuple[Any, Any, Any]:
    """Return an MLP in DDP, its AdamW, and a loader of random inputs."""
    torch.manual_seed(0)
    net = nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))
    data = TensorDataset(torch.randn(batch * batches * dist.get_world_size(), width))
    loader = DataLoader(data, batch, sampler=DistributedSampler(data))
    return DistributedDataParallel(net), torch.optim.AdamW(net.parameters(), 1e-5), loader


def train(model: Any, optimizer: Any, batches: Iterable[Any]) -> tuple[list[float], list[float]]:
    """Return the seconds of each whole step, and of the part in which it waited for its batch."""
    steps_s, waits_s, began_s = [], [], time.perf_counter()
    for (inputs,) in batches:
        waits_s.append(time.perf_counter() - began_s)
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
        steps_s.append(time.perf_counter() - began_s)
        began_s = time.perf_counter()
    return steps_s, waits_s


def measure_step_overhead(width: int, blocks: int) -> str:
    """Measure the time per step with `track`, divided by that without it."""
    model, optimizer, loader = build_training(width, 4, 64, 24)
    os.environ.pop("HPCTRAIN_OUT", None)  # each block has a run folder of its own
    plain_s, tracked_s = [], []
    with tempfile.TemporaryDirectory() as folder:
        for block in range(blocks):
            for is_tracked in (block % 2 == 0, block % 2 == 1):
                if is_tracked:
                    with hpctrain.track(model, optimizer, loader=loader, out=f"{folder}/{block}"):
                        tracked_s.append(statistics.fmean(train(model, optimizer, loader)[0][4:]))
                else:
                    plain_s.append(statistics.fmean(train(model, optimizer, loader)[0][4:]))
    ratios = [tracked / plain for tracked, plain in zip(tracked_s, plain_s, strict=True)]
    low, middle, high = statistics.quantiles(ratios, n=4)
    return (
        f"plain DDP {statistics.median(plain_s) * 1e3:.1f} ms a step; with track {middle:.3f} "
        f"times that (quartiles {low:.3f} and {high:.3f}, {blocks} pairs)"
    )


def measure_checkpoint_cost(epochs: int) -> str:
    """Measure the pause of a checkpoint and the peak memory of each rank."""
    model, optimizer, loader = build_training(2048, 24, 2, 24)
    pauses_s: list[float] = []
    with hpctrain.track(model, optimizer, loader=loader, every=1, keep=1) as track:
        for _ in track.epochs(epochs):
            pauses_s += [wait_s for wait_s in train(model, optimizer, loader)[1] if wait_s > 0.1]
    peaks = [0] * dist.get_world_size()
    dist.all_gather_object(peaks, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024)
    return (
        f"median pause {statistics.median(pauses_s):.3f} s ({len(pauses_s)} saves); "
        f"peak memory by rank {peaks} MiB"
    )


def main() -> None:
    """Run the measurement that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("what", choices=["step", "save"])
    parser.add_argument("--width", type=int, default=1024, help="of the four layers of `step`")
    parser.add_argument("--blocks", type=int, default=20, help="pairs of blocks of `step`")
    parser.add_argument("--epochs", type=int, default=1, help="of `save`")
    args = parser.parse_args()
    dist.init_process_group("gloo")
    result = (
        measure_step_overhead(args.width, args.blocks)
        if args.what == "step"
        else measure_checkpoint_cost(args.epochs)
    )
    if dist.get_rank() == 0:
        print(result)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
