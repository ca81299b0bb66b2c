"""Checks that a DDP script with `exchange=` or `sync=` does not hang in 5,000 irregular steps.

A small MLP trains on 2 virtual nodes with 2 ranks each (needs root), once with 4 bits between the
nodes, and once with sparse rounds between them. A step accumulates one to three backward passes. In
about 2 % of the steps one rank makes its loss infinite, so that the GradScaler skips the step; with
rounds only that rank's node skips it. Each rank draws for itself whether a pass uses each of two
optional layers, and a third layer is never used. A run without a step for two minutes is aborted.

The numbers of buckets are read from the running objects. A case passes if DDP and the exchange each
had at least 8 buckets in every step, and all ranks end with the same finite parameters.

    python -m benchmarks.correctness.ddp_endurance [--steps 5000] [--out FILE.json]
"""

from __future__ import annotations

import argparse
import hashlib
import random
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import hpctrain
from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.machine import describe_machine
from benchmarks.speed import ddp_gpt
from benchmarks.speed.harness import make_parser, parse_result, write_results
from hpctrain.exchange import Dense
from hpctrain.sync import Qsparse

NODES, RANKS, WIDTH, MIN_BUCKETS = 2, 4, 32, 8
BUCKET_MIB = 4 * WIDTH * WIDTH / 2**20
"""The size of one layer."""
OVERFLOW_PROBABILITY = 0.02
CASES: dict[str, dict[str, Any]] = {
    "int4": {"exchange": Dense(wire_dtype="int4", bucket_mib=BUCKET_MIB)},
    "sparse rounds": {
        "exchange": Dense(bucket_mib=BUCKET_MIB),
        "sync": [Qsparse(every=4, density=0.1, chunk=256, mean_over="senders")],
    },
}


class OptionalLayers(nn.Module):
    """A residual MLP of 9 layers, of which each pass may leave out some."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(9))

    def forward(self, x_BD: Tensor, unused: set[int]) -> Tensor:
        """Apply all layers except those with the numbers in `unused`."""
        for number, layer in enumerate(self.layers):
            if number not in unused:
                x_BD = x_BD + layer(x_BD).tanh()
        return x_BD


def train_case(methods: dict[str, Any], steps: int, out: Path) -> dict[str, Any]:
    """Train with these arguments of `track`, and return this rank's counts. Collective."""
    rank = dist.get_rank()
    torch.manual_seed(0)
    net = OptionalLayers()
    model = DistributedDataParallel(net, bucket_cap_mb=BUCKET_MIB, find_unused_parameters=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, foreach=True)
    scaler = torch.amp.GradScaler("cpu", 1024.0, growth_interval=20)
    torch.manual_seed(1 + rank)
    shared, own = random.Random(0), random.Random(1 + rank)
    objects: dict[str, Any] = {"scaler": scaler, "shared": shared, "own": own}
    losses: list[float] = []
    passes = skipped = 0
    ddp_buckets: list[int] = []
    began = time.perf_counter()
    with hpctrain.track(model, optimizer, out=out, abort_s=120, **methods, **objects) as track:
        reducer = track.model._reducer
        reduce_bucket = reducer.reduce_bucket

        def count_bucket(bucket: Any) -> Any:
            if bucket.is_last():
                ddp_buckets.append(bucket.index() + 1)
            return reduce_bucket(bucket)

        reducer.reduce_bucket = count_bucket
        for _ in track.steps(steps):
            n_passes, overflows = (
                shared.choice((1, 1, 2, 3)),
                shared.random() < OVERFLOW_PROBABILITY,
            )
            bad = (shared.randrange(RANKS), shared.randrange(n_passes)) if overflows else None
            for number in range(n_passes):
                unused = {4} | {layer for layer in (0, 7) if own.random() < 0.7}
                x_BD = torch.randn(8, WIDTH)
                with model.no_sync() if number < n_passes - 1 else nullcontext():
                    loss = (model(x_BD, unused) - x_BD.roll(1, 1)).square().mean()
                    factor = torch.inf if bad == (rank, number) else 1 / n_passes
                    scaler.scale(loss * factor).backward()
            scale = scaler.get_scale()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            track.record(loss=loss)
            losses.append(loss.item())
            passes, skipped = passes + n_passes, skipped + (scaler.get_scale() < scale)
    weights_P = nn.utils.parameters_to_vector(net.parameters()).detach()
    return {
        "steps": len(ddp_buckets),
        "backward_passes": passes,
        "skipped_steps": skipped,
        "fewest_ddp_buckets": min(ddp_buckets),
        "exchange_buckets": len(reducer.exchange.bucket_names),
        "loss_first_last": [
            round(sum(part) / len(part), 3) for part in (losses[:20], losses[-20:])
        ],
        "finite": bool(weights_P.isfinite().all()),
        "weights": hashlib.sha256(weights_P.numpy().tobytes()).hexdigest()[:16],
        "seconds": round(time.perf_counter() - began, 1),
    }


def run_job(steps: int, folder: Path) -> None:
    """Train all cases on this rank, and report the counts of all ranks."""
    dist.init_process_group("gloo")
    results = {}
    for number, (name, methods) in enumerate(CASES.items()):
        ranks: list[Any] = [None] * RANKS
        dist.all_gather_object(ranks, train_case(methods, steps, folder / str(number)))
        equal = len({rank["weights"] for rank in ranks}) == 1
        passed = equal and all(
            rank["finite"]
            and rank["steps"] == steps
            and min(rank["fewest_ddp_buckets"], rank["exchange_buckets"]) >= MIN_BUCKETS
            for rank in ranks
        )
        results[name] = {"passed": passed, "ranks_equal": equal, "ranks": ranks}
    ddp_gpt.report(results)
    dist.destroy_process_group()


def main() -> None:
    """Start the ranks, store their counts, and exit with code 1 if a case has failed."""
    parser = make_parser(__doc__)
    parser.add_argument("--steps", type=int, default=5000)
    parser.add_argument("--job", type=Path, help=argparse.SUPPRESS)
    parser.set_defaults(out=ddp_gpt.RESULTS / "ddp_endurance.json")
    args = parser.parse_args()
    if args.job:
        return run_job(args.steps, args.job)
    machine = describe_machine()
    with start_cluster(NODES, rate="none", measure=False) as (cluster, folder):
        options = ["--job", folder, "--steps", args.steps]
        command = ddp_gpt.ddp_command("benchmarks.correctness.ddp_endurance", *options)
        cases = parse_result(ddp_gpt.run_on_nodes(cluster, command, RANKS, 3600))
    write_results(args.out, {"machine": machine, "cases": cases})
    for name, case in cases.items():
        print(f"{name}: {'passed' if case['passed'] else 'FAILED'}; rank 0: {case['ranks'][0]}")
    raise SystemExit(not all(case["passed"] for case in cases.values()))


if __name__ == "__main__":
    main()
