"""Checks for superlinear costs by timing operations at a typical and at a much larger size.

    python -m benchmarks.speed.input_scaling [NAME ...]

It measures the CPU seconds of this process and its children, after a small run that imports
everything. Ranks are threads, four per node, and the time is summed over them. So if each of N
ranks reads one line per rank, the sum has a quadratic part although the time of one rank does not.
"""

from __future__ import annotations

import io
import os
import shutil
import sys
import tempfile
from collections.abc import Callable
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import torch

from benchmarks.speed.large_metrics_file import CONFIG, extend_metrics_file
from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config_from_dict
from hpctrain.data import ImageFolder
from hpctrain.runs.checkpoint import restore, snapshot
from hpctrain.state import Placed, State
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

CpuTimes = dict[str, float]
"""CPU seconds by the name of the timed operation."""

SMALL: dict[str, Any] = {
    "data": {"kind": "synthetic", "features": 20, "n_train": 256, "n_test": 64},
    "model": {"kind": "logistic"},
    "lr": {"base": 0.1},
    "batch": {"batch_global": 32},
    "train": {"steps": 4, "threads": 1},
    "record": {"progress": "none"},
}


def train(out: Path, ranks: int = 1, **sections: Any) -> None:
    """Train `SMALL` with some keys overridden; resume if `out` already holds a run."""
    tree = {name: SMALL.get(name, {}) | sections.get(name, {}) for name in {**SMALL, **sections}}
    run_threads(
        ranks,
        lambda comm: run_training(
            ProcessGroupInfo(comm),
            load_config_from_dict(tree),
            TrainCommandOptions(out=out, resume="auto"),
        ),
        node_of=[rank // 4 for rank in range(ranks)],
    )


def run_command(*argv: str | Path) -> None:
    """Run an hpctrain command in this process, and exit if it fails."""
    if code := run_command_line([str(word) for word in argv]):
        raise SystemExit(f"hpctrain {' '.join(map(str, argv))} ended with {code}")


def cpu_seconds(work: Callable[[], object]) -> float:
    began = os.times()
    work()
    return sum(os.times()[:4]) - sum(began[:4])  # includes finished child processes


def time_many_ranks(work_dir: Path, size: int) -> CpuTimes:
    overrides = {"data": {"n_train": 8 * size}, "batch": {"batch_global": 2 * size}}
    start = cpu_seconds(lambda: train(work_dir / "run", size, **overrides))
    resume = cpu_seconds(lambda: train(work_dir / "run", size, train={"steps": 8}, **overrides))
    return {"start, 4 steps, checkpoint": start, "resume, 4 steps, checkpoint": resume}


def time_many_tensors(work_dir: Path, size: int) -> CpuTimes:
    parts = {"model": State({f"layers.{i}.weight": Placed(torch.ones(2)) for i in range(size)})}
    folder = work_dir / "step-00000001"
    write = cpu_seconds(
        lambda: snapshot.write_snapshot(
            snapshot.CheckpointHostBuffers(0, 1).take_snapshot(1, parts), folder
        )
    )
    return {
        "write": write,
        "read": cpu_seconds(lambda: restore.load_checkpoint_states(folder, 0, 1)),
    }


def time_many_images(work_dir: Path, size: int) -> CpuTimes:
    for name in ("cat", "dog"):
        (work_dir / "photos" / name).mkdir(parents=True)
        for at in range(size // 2):
            (work_dir / "photos" / name / f"{at}.png").touch()
    source = ImageFolder(root=str(work_dir), train="photos", side=16, workers=0)
    return {"list": cpu_seconds(lambda: run_threads(1, lambda comm: source.load(comm, 0)))}


def time_large_validation(work_dir: Path, size: int) -> CpuTimes:
    return {"evaluate": cpu_seconds(lambda: train(work_dir / "run", data={"n_test": size}))}


def time_many_steps(work_dir: Path, size: int) -> CpuTimes:
    return {"train": cpu_seconds(lambda: train(work_dir / "run", train={"steps": size}))}


def time_long_metrics(work_dir: Path, size: int) -> CpuTimes:
    run = work_dir / "run"
    train(run)
    extend_metrics_file(run, size)
    return {
        name: cpu_seconds(lambda name=name: run_command(name, run)) for name in ("status", "report")
    }


def time_many_checkpoints(work_dir: Path, size: int) -> CpuTimes:
    run = work_dir / "run"
    train(run)
    (first,) = (run / "checkpoints").glob("step-*")
    for step in range(5, size + 4):
        shutil.copytree(first, first.with_name(f"step-{step:08d}"))
    return {
        name: cpu_seconds(lambda name=name: run_command(name, run)) for name in ("status", "report")
    }


def time_job_array(work_dir: Path, size: int) -> CpuTimes:
    config = work_dir / "my.toml"
    config.write_text(CONFIG)
    argv = ["submit", config, "--scheduler", "slurm", "--time", "1h", "--dry-run"]
    return {"submit --seeds": cpu_seconds(lambda: run_command(*argv, "--seeds", f"1-{size}"))}


SIZES: dict[str, tuple[Callable[[Path, int], CpuTimes], int, int]] = {
    "ranks": (time_many_ranks, 128, 1_024),
    "tensors of a checkpoint": (time_many_tensors, 1_000, 10_000),
    "image files": (time_many_images, 10_000, 100_000),
    "held-out samples": (time_large_validation, 100_000, 1_000_000),
    "steps": (time_many_steps, 1_000, 10_000),
    "lines of a record": (time_long_metrics, 100_000, 1_000_000),
    "checkpoints kept": (time_many_checkpoints, 100, 1_000),
    "runs of an array": (time_job_array, 100, 1_000),
}


def main() -> None:
    """Time each operation at both sizes, and print a Markdown table."""
    with tempfile.TemporaryDirectory() as first, redirect_stdout(io.StringIO()):
        train(Path(first, "run"))
        run_command("report", Path(first, "run"))
    print("| what | sizes | times | CPU seconds | times |\n|---|---|---|---|---|")
    for name in sys.argv[1:] or SIZES:
        measure, *sizes = SIZES[name]
        results = []
        for size in sizes:
            with tempfile.TemporaryDirectory() as work_dir, redirect_stdout(io.StringIO()):
                results.append(measure(Path(work_dir), size))
        for operation, small_s in results[0].items():
            row = [f"{name}: {operation}", "; ".join(f"{size:,}" for size in sizes)]
            row += [f"{sizes[1] / sizes[0]:.0f}", f"{small_s:.2f}; {results[1][operation]:.2f}"]
            print(
                "|", " | ".join([*row, f"{results[1][operation] / small_s:.1f}"]), "|", flush=True
            )


if __name__ == "__main__":
    main()
