"""Time steps, and train the flagship end to end, on the virtual cluster."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.convergence.ablation.cases import NODES, UNMEASURED, Case, Line
from benchmarks.convergence.ablation.count import read_training
from hpctrain.config.loader import LoadedConfig
from hpctrain.config.toml_write import config_to_toml
from hpctrain.errors import EXIT_COMPLETE, EXIT_STOPPED
from hpctrain.runs.metrics.jsonl import read_jsonl

if TYPE_CHECKING:
    from tests.cluster.cluster import Cluster

SKIPPED, TIMED, OFTEN = 16, 32, 16
"""Numbers of warm-up steps and of timed steps, and the period of Leader SGD when its rounds are
being timed: any 16 consecutive steps then contain one round.
"""
NEVER = 1_000_000
ENVIRONMENT = {"PYTHONPATH": ".", "OMP_NUM_THREADS": "1"}


def time_steps(
    cluster: Cluster, folder: Path, variant: str, batch: int, every: int, shorter: int
) -> Line:
    """Measure the mean step time at a fixed batch size.

    Args:
        cluster: The virtual cluster, with one rank per node.
        folder: A directory that all nodes share.
        variant: Name of the ablation variant.
        batch: Global batch size.
        every: Period of Leader SGD, if the variant uses it.
        shorter: Divisor of the numbers of steps.
    """
    skipped, timed = SKIPPED // shorter, TIMED // shorter
    overrides = (*UNMEASURED, f"batch.batch_global={batch}")
    overrides += ("record.every_steps=1", "evaluate.every_epochs=0", "data.limit_test=100")
    if Case(variant).load_config().run.sync:
        overrides += (f"sync=[{{kind='leader', scope='world', every={every}, pull=0.5}}]",)
    loaded = Case(variant, 1e-4).load_config(*overrides, length=f"train.steps={skipped + timed}")
    run = run_on_cluster(cluster, folder, loaded)
    lines = [line for line in read_jsonl(run / "metrics.jsonl") if line["kind"] == "step"]
    first = next(line for line in lines if line["step"] >= skipped)
    counted = lines[-1]["step"] - first["step"]
    step_s = (lines[-1]["time_s"] - first["time_s"]) / counted
    links = [str(link) for link in cluster.links]
    return {"step_s": float(f"{step_s:.4g}"), "of_steps": counted, "links": links}


def train_to_target(cluster: Cluster, folder: Path, case: Case) -> Line:
    """Train to the target on the cluster, and report the time excluding evaluations."""
    run = run_on_cluster(cluster, folder, case.load_config("record.every_steps=1"))
    result, lines = read_training(run), list(read_jsonl(run / "metrics.jsonl"))
    if result["steps"] is None:
        return result | {"seconds": None}
    began = next(line["time_s"] for line in lines if line["kind"] == "step")
    before = [x for x in lines if x["kind"] == "eval" and x["step"] <= result["steps"]]
    spent = before[-1]["time_s"] - began - sum(line["eval_s"] for line in before)
    return result | {"seconds": round(spent, 1)}


def run_on_cluster(cluster: Cluster, folder: Path, loaded: LoadedConfig) -> Path:
    """Train with one rank per node, to the end or the target; return the run directory.

    Raises:
        RuntimeError: it failed.
    """
    run = folder / f"run-{time.time_ns()}"
    config, log = run.with_suffix(".toml"), run.with_suffix(".log")
    config.write_text(config_to_toml(loaded.run))
    argv = [sys.executable, "-m", "hpctrain", "train", str(config), "--out", str(run)]
    with open(log, "w") as sink:
        process = cluster.start(
            cluster.mpirun(argv, NODES, 1), extra=ENVIRONMENT, stdout=sink, stderr=sink
        )
        while process.poll() is None:
            time.sleep(1.0)
            if (run / "batch_plan.jsonl").exists() and read_training(run)["steps"] is not None:
                (run / "STOP").touch()
    if process.returncode not in (EXIT_COMPLETE, EXIT_STOPPED):
        raise RuntimeError(f"code {process.returncode}\n{log.read_text()[-4000:]}")
    return run
