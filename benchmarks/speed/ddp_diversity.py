"""Measures how exact the estimate of `track(..., diversity=True)` is in a DDP script.

The GPT of configs/gpt-dense.toml trains with AdamW on 2 ranks of this machine.

It trains once, and keeps the parameters at three steps. Afterwards `measure_diversity`, the
function behind `hpctrain diversity`, computes B_S at these parameters from the gradients of single
random samples. The logged `bs_bound` of the same step is set beside it; both are Euclidean. The
logged value averages over many steps, so the exact one is also computed 10 steps earlier, to show
how much it varies by itself. Every 8th step is measured, so that the result does not depend on the
machine's load; with `--every 0` hpctrain chooses the interval by its cost, as it does for users.

    python -m benchmarks.speed.ddp_diversity [--steps 1200] [--samples 1024] [--every 8]
"""

from __future__ import annotations

import argparse
import copy
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch.distributed as dist

import hpctrain
from benchmarks.machine import describe_machine
from benchmarks.speed import ddp_gpt
from benchmarks.speed.ddp_gpt import GptTask, GptTraining
from benchmarks.speed.harness import make_parser, parse_result
from hpctrain.params.flat import FlatModel
from hpctrain.research.noise.full_dataset_diversity import measure_diversity
from hpctrain.transport import mpi

RANKS, BATCH = 2, 16
LOG_STEPS = 10
"""The steps between two lines of the metrics file."""
STEPS_EARLIER = (0, 10)
"""The exact value is computed so many steps before each point."""


def train_steps(training: GptTraining, out: Path, every: int = 0, **options: Any) -> Iterator[None]:
    """Train under `track`, and yield after each step; `every` fixes the interval. Collective."""
    model, optimizer = training.model, training.optimizer
    with hpctrain.track(model, optimizer, out=out, **training.objects, **options) as track:
        measurement: Any = track._context.resume_manager.measurement  # type: ignore[union-attr]
        if every:
            measurement._monitor._throttled, measurement._monitor._throttle.interval = False, every
        for inputs, targets in training.loader:
            track.record(loss=training.step(inputs, targets))
            yield


def measure_value(args: argparse.Namespace) -> dict[str, Any]:
    """Train, and return the logged B_S beside the exact one at three steps. Collective."""
    task = GptTask(ddp_gpt.DENSE, [f"train.samples={args.steps * BATCH}"])
    training = GptTraining(task, ddp={})
    points = [args.steps * third // 3 // LOG_STEPS * LOG_STEPS for third in (1, 2, 3)]
    kept = {}
    steps = train_steps(training, args.job / "run", args.every, diversity=True)
    for step, _ in enumerate(steps, start=1):
        if any(point - step in STEPS_EARLIER for point in points):
            kept[step] = copy.deepcopy(training.net.state_dict())
    world, flat, data = mpi.start(), FlatModel(task.build_model().eval()), task.data
    exact = {}
    for step, weights in kept.items():
        flat.module.load_state_dict(weights)
        found = measure_diversity(flat, data.spec, data.train, world, count=args.samples, seed=step)
        exact[step] = {"b_s": found.b_s, "resolved": found.resolved}
        exact[step] |= {"s2": found.s2, "mu2": found.mu2}
    lines = {line["step"]: line for line in ddp_gpt.read_step_lines(args.job / "run")}
    fields = ("bs_bound", "bs_low", "bs_high", "noise_s2", "noise_mu2", "measure_every")
    rows = []
    for point in points:
        logged = {name: lines[point].get(name) for name in fields}
        ratio = logged["bs_bound"] and round(logged["bs_bound"] / exact[point]["b_s"], 3)
        nearby = {str(point - earlier): exact[point - earlier] for earlier in STEPS_EARLIER}
        rows.append({"step": point, "logged_over_exact": ratio, "logged": logged, "exact": nearby})
    settings = {"steps": args.steps, "fixed_interval": args.every or None}
    return settings | {"exact_samples": args.samples, "points": rows}


def main() -> None:
    """Start the ranks, and store their result."""
    parser = make_parser(__doc__)
    numbers = {"steps": 1200, "samples": 1024, "every": 8}
    for name, default in numbers.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--job", type=Path, help=argparse.SUPPRESS)
    parser.set_defaults(out=ddp_gpt.RESULTS / "ddp_diversity.json")
    args = parser.parse_args()
    if args.job:
        dist.init_process_group("gloo")
        ddp_gpt.report(measure_value(args))
        dist.destroy_process_group()
        return
    record = {"machine": describe_machine(), "ranks": RANKS, "batch_global": BATCH}
    options = [f"--{name}={getattr(args, name)}" for name in numbers]
    with tempfile.TemporaryDirectory() as folder:
        module = "benchmarks.speed.ddp_diversity"
        command = ddp_gpt.ddp_command(module, *options, "--job", folder)
        record |= parse_result(ddp_gpt.run_on_host(command, RANKS))
    ddp_gpt.update_results(args.out, "value", record)


if __name__ == "__main__":
    main()
