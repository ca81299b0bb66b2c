"""Measures the overhead of `track` in a DDP script: step time, checkpoint pause and host memory.

    tools/launch 2 -- hpctrain run --ddp -- python -m benchmarks.speed.track_cost step [--out FILE]
    tools/launch 2 -- hpctrain run --ddp --out FOLDER -- python -m benchmarks.speed.track_cost save

`step` alternates blocks of steps with and without `track` in one process, on the same model, and
compares adjacent blocks. A tracked step records its loss, and writes no checkpoint. `save` trains
100 M parameters with AdamW and checkpoints every few steps. It prints the median pause per
checkpoint and each rank's peak memory; run it again with the same folder and `--epochs 2` to
measure a resume.
"""

from __future__ import annotations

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
from benchmarks.speed.harness import (
    describe_setup,
    make_parser,
    ratio_interval,
    write_results,
)

WARMUP_STEPS = 4
TIMED_STEPS = 40


def build_training(width: int, layers: int, batch: int, batches: int) -> tuple[Any, Any, Any]:
    """Return an MLP in DDP, its AdamW, and a loader of random inputs."""
    torch.manual_seed(0)
    net = nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))
    data = TensorDataset(torch.randn(batch * batches * dist.get_world_size(), width))
    loader = DataLoader(data, batch, sampler=DistributedSampler(data))
    return DistributedDataParallel(net), torch.optim.AdamW(net.parameters(), 1e-5), loader


def train(
    model: Any, optimizer: Any, batches: Iterable[Any], track: Any = None
) -> tuple[list[float], list[float]]:
    """Return the seconds of each whole step, and of the part in which it waited for its batch."""
    steps_s, waits_s, began_s = [], [], time.perf_counter()
    for (inputs,) in batches:
        waits_s.append(time.perf_counter() - began_s)
        optimizer.zero_grad()
        loss = model(inputs).square().mean()
        loss.backward()
        optimizer.step()
        if track is not None:
            track.record(loss=loss)
        steps_s.append(time.perf_counter() - began_s)
        began_s = time.perf_counter()
    return steps_s, waits_s


def measure_step_overhead(width: int, blocks: int) -> dict[str, Any]:
    """Return the mean seconds per step of each block, with and without `track`. Collective."""
    model, optimizer, loader = build_training(width, 4, 64, WARMUP_STEPS + TIMED_STEPS)
    os.environ.pop("HPCTRAIN_OUT", None)  # each block has a run folder of its own

    def time_block(track: Any = None) -> float:
        steps_s, _ = train(model, optimizer, loader, track)
        return statistics.fmean(steps_s[WARMUP_STEPS:])

    plain_s = []
    tracked_s = []
    with tempfile.TemporaryDirectory() as folder:
        for block in range(blocks):
            out = f"{folder}/{block}"
            for is_tracked in (block % 2 == 0, block % 2 == 1):
                if is_tracked:
                    with hpctrain.track(model, optimizer, loader=loader, out=out) as track:
                        tracked_s.append(time_block(track))
                else:
                    plain_s.append(time_block())
    parameters = sum(parameter.numel() for parameter in model.parameters())
    return {"parameters": parameters, "plain_s": plain_s, "tracked_s": tracked_s}


def format_table(record: dict[str, Any]) -> str:
    """Return the table of docs/benchmarks/overhead.md."""
    rows = ["| Parameters | Plain DDP | With `track` | Ratio |", "|---|---|---|---|"]
    for model in record["models"]:
        pairs = zip(model["tracked_s"], model["plain_s"], strict=True)
        mean, low, high = ratio_interval([tracked / plain for tracked, plain in pairs])
        cells = [f"{model['parameters'] / 1e6:.2g} million"]
        for key in ("plain_s", "tracked_s"):
            cells.append(f"{1e3 * statistics.geometric_mean(model[key]):.1f} ms")
        rows.append(f"| {' | '.join(cells)} | {mean:.2f} ({low:.2f} to {high:.2f}) |")
    return "\n".join(rows)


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
    parser = make_parser(__doc__)
    parser.add_argument("what", choices=["step", "save"])
    parser.add_argument("--widths", type=int, nargs="+", default=[256, 1024], help="of `step`")
    parser.add_argument("--blocks", type=int, default=15, help="pairs of blocks of `step`")
    parser.add_argument("--epochs", type=int, default=1, help="of `save`")
    args = parser.parse_args()
    dist.init_process_group("gloo")
    if args.what == "step":
        record = describe_setup() | {"ranks": dist.get_world_size()}
        record["models"] = [measure_step_overhead(width, args.blocks) for width in args.widths]
        result = format_table(record)
        if dist.get_rank() == 0:
            write_results(args.out, record)
    else:
        result = measure_checkpoint_cost(args.epochs)
    if dist.get_rank() == 0:
        print(result)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
