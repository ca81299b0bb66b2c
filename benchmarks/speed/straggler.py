"""Measures how one slow rank affects the other ranks' step rate and waiting time.

    python -m benchmarks.speed.straggler [--ranks 4] [--seconds 30] [--factor 4] [--out FILE.json]

Computation is emulated by sleeping (20 ms per step, `factor` times that on the slow rank), so the
ranks do not compete for cores. Every rank logs when its forward pass starts and ends; the time
between forward passes is waiting, communication and the update. Each system's rate is compared with
its own rate without a straggler. The time outside the model is also reported as a fraction.
"""

from __future__ import annotations

import math
import os
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from benchmarks.figures import create_panels, draw_bars, read_results
from benchmarks.machine import describe_machine
from benchmarks.speed.harness import make_parser, stop_after, train_command, write_results
from hpctrain.config.loader import load_config_from_dict
from hpctrain.config.toml_write import config_to_toml
from hpctrain.data.spec import Spec

if TYPE_CHECKING:
    from matplotlib.figure import Figure

ROOT = Path(__file__).resolve().parents[2]
STEP_S = 0.02
SKIPPED_S = 2.0
"""Seconds at the start of each rank that are not counted."""

LEADER = {"kind": "leader", "every": 16, "pull": 0.5}
EASGD = {"kind": "elastic", "every": 16}
LOCAL: dict[str, Any] = {"exchange": {"kind": "none"}}
SYSTEMS: dict[str, dict[str, Any]] = {
    "synchronous, dense": {"exchange": {"kind": "dense", "dense_backend": "mpi"}},
    "Leader SGD": LOCAL | {"sync": [LEADER]},
    "Leader SGD, total steps": LOCAL | {"sync": [LEADER | {"unit": "total_steps"}]},
    "Leader SGD, asynchronous": LOCAL | {"sync": [LEADER | {"asynchronous": True}]},
    "EASGD, asynchronous": LOCAL | {"sync": [EASGD | {"asynchronous": True}]},
}


class SleepingMlp(nn.Module):
    """An MLP that sleeps in each forward pass, and logs when the pass starts and ends."""

    def __init__(self, spec: Spec, sleep_s: float, log_path: Path) -> None:
        super().__init__()
        n_inputs = math.prod(spec.input_shape)
        self.layers = nn.Sequential(nn.Linear(n_inputs, 512), nn.ReLU(), nn.Linear(512, 10))
        self._sleep_s = sleep_s
        self._log_path = log_path

    def forward(self, inputs: Tensor) -> Tensor:
        entered = time.monotonic()
        if self.training:
            time.sleep(self._sleep_s)
        outputs: Tensor = self.layers(inputs.flatten(1))
        if self.training:
            with open(self._log_path, "a") as file:
                file.write(f"{entered} {time.monotonic()}\n")
        return outputs


def build_model(spec: Spec, folder: str, slow_rank: int, factor: float) -> nn.Module:
    """Build this rank's model, which sleeps `factor` times longer on the slow rank."""
    rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
    sleep_s = STEP_S * (factor if rank == slow_rank else 1.0)
    return SleepingMlp(spec, sleep_s, Path(folder) / f"rank{rank}")


def run_training(
    sections: dict[str, Any], ranks: int, seconds: float, factor: float
) -> list[dict[str, float]]:
    """Train one system; return each rank's step rate and fraction of time outside the model."""
    with tempfile.TemporaryDirectory() as name:
        args = {"folder": name, "slow_rank": ranks - 1, "factor": factor}
        tree = sections | {
            "data": {"kind": "digits"},
            "model": {"kind": "benchmarks.speed.straggler:build_model", "args": args},
            "lr": {"base": 0.02},
            "batch": {"batch_global": 16 * ranks},
            "train": {"steps": 1_000_000, "threads": 1},
            "evaluate": {"every_epochs": 0.0, "replicas": "never"},
            "record": {"progress": "none"},
        }
        config = Path(name) / "straggler.toml"
        config.write_text(config_to_toml(load_config_from_dict(tree).run))
        argv = train_command(config, f"{name}/run")
        log_paths = [Path(name) / f"rank{rank}" for rank in range(ranks)]
        with open(Path(name) / "log", "w+") as log:
            command = ["tools/launch", str(ranks), "--", *argv]
            job = subprocess.Popen(command, cwd=ROOT, stdout=log, stderr=subprocess.STDOUT)
            while job.poll() is None and not all(path.exists() for path in log_paths):
                time.sleep(0.1)
            stop_after(job, seconds, Path(name) / "run", log)
        return [summarize_log(path) for path in log_paths]


def summarize_log(path: Path) -> dict[str, float]:
    """Compute one rank's steps per second and time outside the model from its timing log."""
    times = [tuple(map(float, line.split())) for line in path.read_text().splitlines()]
    late = [time for time in times if time[0] > times[0][0] + SKIPPED_S]
    steps = [b[0] - a[0] for a, b in zip(late, late[1:], strict=False)]
    outside = [b[0] - a[1] for a, b in zip(late, late[1:], strict=False)]
    return {
        "steps": len(times),
        "steps_per_s": len(steps) / sum(steps),
        "outside_share": sum(outside) / sum(steps),
        "outside_ms": 1e3 * statistics.median(outside),
    }


def draw(results: Path) -> Figure:
    """Plot the step rate that the other ranks keep with a straggler, and their extra waiting."""
    record = read_results(results / "straggler.json")
    title = f"Effect on the other ranks when one of 4 ranks is {record['factor']:g} times slower"
    labels = {
        "synchronous, dense": "dense all-reduce",
        "Leader SGD, total steps": 'Leader SGD, unit = "total_steps"',
    }
    axis_labels = {
        "kept": "step rate relative to a run without a straggler",
        "waits": "added share of time outside the model",
    }
    figure, panels = create_panels(1, 2, (9, 2.6), title, sharey=True)
    for panel, (key, label) in zip(panels, axis_labels.items(), strict=True):
        rounds = {name: result[key] for name, result in record["systems"].items()}
        draw_bars(panel, rounds, "{:.1%}".format, labels=labels, highlight="")
        panel.xaxis.set_major_formatter("{x:.0%}")
        panel.set_xlabel(label)
    return figure


def main() -> None:
    """Measure all systems with and without a straggler, and write the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--seconds", type=float, default=30.0, help="duration of each run")
    parser.add_argument("--factor", type=float, default=4.0, help="slowdown of the last rank")
    args = parser.parse_args()
    torch.set_num_threads(1)
    systems = {}
    for name, sections in SYSTEMS.items():
        even = run_training(sections, args.ranks, args.seconds, 1.0)
        slowed = run_training(sections, args.ranks, args.seconds, args.factor)
        rate_ratios = [
            after["steps_per_s"] / before["steps_per_s"]
            for before, after in zip(even[:-1], slowed[:-1], strict=True)
        ]
        waits = [
            after["outside_share"] - before["outside_share"]
            for before, after in zip(even[:-1], slowed[:-1], strict=True)
        ]
        systems[name] = {"kept": rate_ratios, "waits": waits, "even": even, "slowed": slowed}
        print(
            f"{name:28} the others keep {min(rate_ratios):.1%}, wait {max(waits):.1%} of the time"
        )
    record = {"step_s": STEP_S, "factor": args.factor, "systems": systems}
    write_results(args.out, record | {"machine": describe_machine()})


if __name__ == "__main__":
    main()
