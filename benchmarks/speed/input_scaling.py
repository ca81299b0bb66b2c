"""Whether anything grows faster than what it is about: a usual size, and a much larger one.

    python -m benchmarks.speed.input_scaling [NAME ...]

CPU seconds of this process and those that it starts, after a small run that loads all that is
needed. Ranks are threads of it, four of them a node, and what is shown is the sum over all: where
each of N ranks reads a line about each, the sum has a part that grows with the square, and the time
of one rank does not.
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

from benchmarks.speed.large_metrics_file import CONFIG, lengthen
from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import from_mapping
from hpctrain.data import ImageFolder
from hpctrain.runs.checkpoint import restore, snapshot
from hpctrain.state import Placed, State
from hpctrain.trainer.builder import Options, World
from hpctrain.trainer.entrypoint import run_on
from hpctrain.transport.threads import run_threads

Measured = dict[str, float]
"""What was done -> CPU seconds."""

SMALL: dict[str, Any] = {
    "data": {"kind": "synthetic", "features": 20, "n_train": 256, "n_test": 64},
    "model": {"kind": "logistic"},
    "lr": {"base": 0.1},
    "batch": {"batch_global": 32},
    "train": {"steps": 4, "threads": 1},
    "record": {"progress": "none"},
}


def train(out: Path, ranks: int = 1, **tables: Any) -> None:
    """Train `SMALL` with other keys; goes on where the folder holds a run."""
    tree = {name: SMALL.get(name, {}) | tables.get(name, {}) for name in {**SMALL, **tables}}
    run_threads(
        ranks,
        lambda comm: run_on(World(comm), from_mapping(tree), Options(out=out, resume="auto")),
        node_of=[rank // 4 for rank in range(ranks)],
    )


def call(*words: str | Path) -> None:
    """A command of hpctrain's, which must end well."""
    if code := run_command_line([str(word) for word in words]):
        raise SystemExit(f"hpctrain {' '.join(map(str, words))} ended with {code}")


def cpu_seconds(work: Callable[[], object]) -> float:
    began = os.times()
    work()
    return sum(os.times()[:4]) - sum(began[:4])  # with processes that have ended


def ranks(room: Path, size: int) -> Measured:
    more = {"data": {"n_train": 8 * size}, "batch": {"batch_global": 2 * size}}
    start = cpu_seconds(lambda: train(room / "run", size, **more))
    again = cpu_seconds(lambda: train(room / "run", size, train={"steps": 8}, **more))
    return {"start, 4 steps and a save": start, "resume, 4 steps and a save": again}


def tensors(room: Path, size: int) -> Measured:
    parts = {"model": State({f"layers.{i}.weight": Placed(torch.ones(2)) for i in range(size)})}
    folder = room / "step-00000001"
    write = cpu_seconds(
        lambda: snapshot.write_files(snapshot.SnapshotMemory(0, 1).take(1, parts), folder)
    )
    return {"write": write, "read": cpu_seconds(lambda: restore.load(folder, 0, 1))}


def images(room: Path, size: int) -> Measured:
    for name in ("cat", "dog"):
        (room / "photos" / name).mkdir(parents=True)
        for at in range(size // 2):
            (room / "photos" / name / f"{at}.png").touch()
    source = ImageFolder(root=str(room), train="photos", side=16, workers=0)
    return {"list": cpu_seconds(lambda: run_threads(1, lambda comm: source.load(comm, 0)))}


def held_out(room: Path, size: int) -> Measured:
    return {"evaluate": cpu_seconds(lambda: train(room / "run", data={"n_test": size}))}


def steps(room: Path, size: int) -> Measured:
    return {"train": cpu_seconds(lambda: train(room / "run", train={"steps": size}))}


def lines(room: Path, size: int) -> Measured:
    run = room / "run"
    train(run)
    lengthen(run, size)
    return {name: cpu_seconds(lambda name=name: call(name, run)) for name in ("status", "report")}


def checkpoints(room: Path, size: int) -> Measured:
    run = room / "run"
    train(run)
    (first,) = (run / "checkpoints").glob("step-*")
    for step in range(5, size + 4):
        shutil.copytree(first, first.with_name(f"step-{step:08d}"))
    return {name: cpu_seconds(lambda name=name: call(name, run)) for name in ("status", "report")}


def jobs(room: Path, size: int) -> Measured:
    config = room / "my.toml"
    config.write_text(CONFIG)
    words = ["submit", config, "--scheduler", "slurm", "--time", "1h", "--dry-run"]
    return {"submit --seeds": cpu_seconds(lambda: call(*words, "--seeds", f"1-{size}"))}


SIZES: dict[str, tuple[Callable[[Path, int], Measured], int, int]] = {
    "ranks": (ranks, 128, 1_024),
    "tensors of a checkpoint": (tensors, 1_000, 10_000),
    "image files": (images, 10_000, 100_000),
    "held-out samples": (held_out, 100_000, 1_000_000),
    "steps": (steps, 1_000, 10_000),
    "lines of a record": (lines, 100_000, 1_000_000),
    "checkpoints kept": (checkpoints, 100, 1_000),
    "runs of an array": (jobs, 100, 1_000),
}


def main() -> None:
    """Measure and print a table."""
    with tempfile.TemporaryDirectory() as first, redirect_stdout(io.StringIO()):
        train(Path(first, "run"))
        call("report", Path(first, "run"))
    print("| what | sizes | times | CPU seconds | times |\n|---|---|---|---|---|")
    for name in sys.argv[1:] or SIZES:
        measure, *sizes = SIZES[name]
        found = []
        for size in sizes:
            with tempfile.TemporaryDirectory() as room, redirect_stdout(io.StringIO()):
                found.append(measure(Path(room), size))
        for what, less in found[0].items():
            row = [f"{name}: {what}", "; ".join(f"{size:,}" for size in sizes)]
            row += [f"{sizes[1] / sizes[0]:.0f}", f"{less:.2f}; {found[1][what]:.2f}"]
            print("|", " | ".join([*row, f"{found[1][what] / less:.1f}"]), "|", flush=True)


if __name__ == "__main__":
    main()
