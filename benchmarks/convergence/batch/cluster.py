"""Time steps, and train end to end, on the virtual cluster."""

from __future__ import annotations

import argparse
import os
import statistics
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from benchmarks.convergence.batch.runs import Case, Log, best_lr, target_loss
from benchmarks.convergence.batch.tasks import CAP, RANKS, SEEDS, START, TASKS, Tree
from benchmarks.convergence.batch.train import read_run
from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.machine import describe_machine
from hpctrain.batch import StepTimes
from hpctrain.config.loader import load_config_from_dict
from hpctrain.config.toml_write import config_to_toml
from hpctrain.runs.metrics.jsonl import read_jsonl

if TYPE_CHECKING:
    from tests.cluster.cluster import Cluster

TIMED = (START, 4 * START, 16 * START, 64 * START, CAP)
"""Batch sizes whose steps are timed."""
SKIPPED = 10
"""Number of warm-up steps that are not timed."""


def time_steps(args: argparse.Namespace, log: Log) -> None:
    """Time steps at fixed batch sizes, alternating the order of the sizes between rounds."""
    with start_cluster(RANKS, rate=args.rate) as (cluster, folder):
        for turn in range(args.rounds):
            for task in args.tasks:
                for size in TIMED[:: 1 if turn % 2 == 0 else -1]:
                    tree = timing_config(task, size, args.steps)
                    load = os.getloadavg()[0]
                    run_folder = run_on_cluster(cluster, folder, tree, f"{task}-{size}-{turn}")
                    seconds = step_seconds(run_folder, size)
                    log.append(
                        {
                            "what": "times",
                            "task": task,
                            "batch": size,
                            "rate": args.rate,
                            "step_s": [float(f"{s:.4g}") for s in seconds],
                            "load_average": load,
                            "machine": describe_machine(),
                        }
                    )
                    ms = 1e3 * statistics.median(seconds)
                    print(f"times {task}: {size} samples, {ms:.2f} ms", file=sys.stderr)


def train_shaped(args: argparse.Namespace, log: Log) -> None:
    """Train each task on the cluster with the goodput policy, which measures its own times."""
    with start_cluster(RANKS, rate=args.rate) as (cluster, folder):
        for task in args.tasks:
            case = Case("run", task, "goodput", SEEDS[0], best_lr(log, task))
            tree = case.build_config() | {"record": {"every_steps": 1, "progress": "none"}}
            tree["train"] = {"epochs": TASKS[task].epochs * 1.2, "threads": 1}
            load = os.getloadavg()[0]
            run_folder = run_on_cluster(cluster, folder, tree, task)
            lines = [x for x in read_jsonl(run_folder / "metrics.jsonl") if x["kind"] == "step"]
            spent = [[x["step"], x["batch_global"], x["step_s"]] for x in lines]
            line = vars(case) | {"what": "shaped", "rate": args.rate, "steps": spent}
            target = {"target": target_loss(log, task, SEEDS), "load_average": load}
            log.append(line | target | read_run(run_folder))


def fit_step_times(log: Log, task: str) -> StepTimes:
    """Fit t(B) to the median step times, minimizing the relative errors.

    Raises:
        LookupError: no steps were timed.
    """
    medians = step_times_by_batch(log, task)
    if not medians:
        raise LookupError(f"{task}: run the stage times first")
    batches = np.array(list(medians))
    seconds = np.array(list(medians.values()))
    rows = np.stack([np.ones(len(batches)), batches], axis=1) / seconds[:, None]
    (fixed_s, per_sample_s), *_ = np.linalg.lstsq(rows, np.ones(len(batches)), rcond=None)
    return StepTimes(float(fixed_s), float(per_sample_s))


def step_times_by_batch(log: Log, task: str) -> dict[int, float]:
    """Return the median step time at each batch size, over all rounds."""
    medians: dict[int, list[float]] = {}
    for line in log.lines("times", task):
        medians.setdefault(line["batch"], []).append(statistics.median(line["step_s"]))
    return {batch: statistics.median(medians[batch]) for batch in sorted(medians)}


def timing_config(task: str, size: int, steps: int) -> Tree:
    """Return the configuration of a short run at a fixed batch size and a tiny learning rate."""
    config = Case("run", task, f"fixed {START}", SEEDS[0], 1e-6).build_config()
    return config | {
        "lr": {"base": 1e-6},
        "batch": {"kind": "fixed", "batch_global": size},
        "train": {"steps": steps + SKIPPED, "threads": 1},
        "evaluate": {"every_epochs": 0.0, "batch": 1000},
        "record": {"every_steps": 1, "progress": "none"},
    }


def step_seconds(folder: Path, size: int) -> list[float]:
    """Return the times of all full steps after warm-up; each row has the previous step's time."""
    steps = [line for line in read_jsonl(folder / "metrics.jsonl") if line["kind"] == "step"]
    return [
        following["step_s"]
        for line, following in zip(steps, steps[1:], strict=False)
        if line["batch_global"] == size and line["step"] > SKIPPED and following["step_s"]
    ]


def run_on_cluster(cluster: Cluster, folder: Path, tree: Tree, name: str) -> Path:
    """Train with one rank per node, and return the run directory."""
    config = folder / f"{name}.toml"
    config.write_text(config_to_toml(load_config_from_dict(tree).run))
    argv = [sys.executable, "-m", "hpctrain", "train", str(config), "--out", str(folder / name)]
    env = {"PYTHONPATH": ".", "OMP_NUM_THREADS": "1"}
    cluster.run(argv, ranks=RANKS, per_node=1, timeout_s=1800, extra=env)
    return folder / name
