"""Run one training of one system, on this host or a virtual cluster, and read its results."""

from __future__ import annotations

import json
import math
import os
import socket
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks.convergence.peers.target import Target
from benchmarks.convergence.peers.tasks import SYSTEMS, TASKS, System, Task, Tree
from hpctrain.config.loader import load_config_from_dict
from hpctrain.config.toml_write import config_to_toml
from hpctrain.errors import EXIT_STOPPED

if TYPE_CHECKING:
    from tests.cluster.cluster import Cluster

ROOT = Path(__file__).resolve().parents[3]
NON_FINITE = "is inf or NaN on rank(s)"
SETTLED_AT = 20
"""hpctrain's link bytes are counted from about this step on."""


@dataclass(frozen=True)
class Job:
    """One training run: task, system, learning rate, seed and layout. The fields are log keys."""

    task: str
    system: str
    lr: float
    seed: int
    ranks: int
    per_node: int = 1
    """Ranks on each node."""
    steps: int | None = None
    """Maximum number of steps; None for the task's default."""
    evaluate: bool = True
    """Evaluate at the task's interval; otherwise only at the end."""
    to_target: bool = True
    """Stop once the task's target is met twice in a row."""
    schedule: str = "constant"
    """Learning rate schedule; see `hpctrain.batch.lr_schedule`."""

    @property
    def of_task(self) -> Task:
        return TASKS[self.task]

    @property
    def of_system(self) -> System:
        return SYSTEMS[self.system]

    @property
    def target(self) -> Target | None:
        """The target at which the run stops; None to run to the last step."""
        return self.of_task.target if self.to_target else None

    def build_config(self) -> Tree:
        """Return the configuration as a nested dict; baseline scripts read the same one."""
        tree = merge_configs(self.of_task.tables, self.of_system.tables)
        top: Tree = {"seed": self.seed, "lr": {"base": self.lr}, "checkpoint": {"at_end": False}}
        if self.schedule != "constant":
            top["lr"]["schedule"] = self.schedule
        top["record"] = {"every_steps": 25 if self.evaluate else 1, "progress": "none"}
        if self.steps is not None:
            top["train"] = {"steps": self.steps}
        if not self.evaluate:
            tree["evaluate"].pop("every_steps", None)
        return merge_configs(tree, top)

    def fingerprint(self) -> str:
        """Return a hash that changes when the task's or the system's definition changes."""
        system = self.of_system
        parts = [self.build_config(), system.options, dict(system.environment)]
        return f"{zlib.crc32(json.dumps(parts, sort_keys=True).encode()):08x}"


def merge_configs(tree: Mapping[str, Any], over: Mapping[str, Any]) -> Tree:
    """Return a copy of `tree` updated with `over`; a different `kind` replaces a whole section."""
    result = {k: dict(v) if isinstance(v, Mapping) else v for k, v in tree.items()}
    for key, value in over.items():
        same = isinstance(value, Mapping) and isinstance(result.get(key), Mapping)
        if same and value.get("kind", result[key].get("kind")) == result[key].get("kind"):
            result[key] = merge_configs(result[key], value)
        else:
            result[key] = dict(value) if isinstance(value, Mapping) else value
    return result


def run_job(
    job: Job, *, cluster: Cluster | None = None, folder: Path | None = None, limit_s: float = 7200
) -> dict[str, Any]:
    """Run one training, and return its validation curve and step times.

    Args:
        job: The run to train.
        cluster: The virtual cluster, with `per_node` ranks on each node. None runs all ranks on
            this host, hpctrain's as threads of one process.
        folder: A directory that all nodes of the cluster share.
        limit_s: Timeout in seconds.
    """
    with tempfile.TemporaryDirectory(dir=folder) as home:
        path = Path(home)
        config = path / "config.toml"
        config.write_text(config_to_toml(load_config_from_dict(job.build_config()).run))
        began = time.monotonic()
        ours = job.of_system.family == "hpctrain"
        build_argv = _hpctrain_argv if ours else _baseline_argv
        argv = build_argv(job, config, path, cluster)
        with open(path / "log", "w") as log:
            process = _start(job, argv, log, cluster)
            watch = _RunMonitor(job, path / "run", cluster) if ours else None
            code = _wait(process, watch, began + limit_s)
        text = (path / "log").read_text()
        diverged = ours and NON_FINITE in text
        if code not in ((0, EXIT_STOPPED) if ours else (0,)) and not diverged:
            raise RuntimeError(f"{job}: code {code}\n{text[-4000:]}")
        if watch is not None:
            result = watch.collect_results() | {"diverged": diverged}
        else:
            result = json.loads((path / "peer.json").read_text())
        return result | {"wall_s": round(time.monotonic() - began, 1)}


def _hpctrain_argv(job: Job, config: Path, path: Path, cluster: Cluster | None) -> list[str]:
    argv = [sys.executable, "-m", "hpctrain", "train"]
    if cluster is None:
        argv = [sys.executable, "-m", "benchmarks.convergence.peers.threads"]
        argv += ["--ranks", str(job.ranks), "--per-node", str(job.per_node)]
    return [*argv, str(config), "--out", str(path / "run")]


def _baseline_argv(job: Job, config: Path, path: Path, cluster: Cluster | None) -> list[str]:
    script = f"benchmarks.convergence.peers.{job.of_system.family}_peer"
    argv = [sys.executable, "-m", script, str(config), "--out", str(path / "peer.json")]
    argv += ["--evaluate-from", str(job.of_task.evaluate_from), *job.of_system.options]
    if job.target is not None:
        argv += ["--target", str(job.target)]
    if job.of_system.family == "ddp":
        address = cluster.plan.address("node1") if cluster else "127.0.0.1"
        argv += ["--address", address, "--port", str(_free_port())]
    return argv


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def _start(job: Job, argv: list[str], log: Any, cluster: Cluster | None) -> subprocess.Popen[str]:
    extra = {"PYTHONPATH": ".", "OMP_NUM_THREADS": "1"}
    streams = {"stdout": log, "stderr": subprocess.STDOUT}
    if cluster is not None:
        extra |= {"GLOO_SOCKET_IFNAME": "eth0"} | dict(job.of_system.environment)
        return cluster.start(cluster.mpirun(argv, job.ranks, job.per_node), extra=extra, **streams)
    processes = 1 if job.of_system.family == "hpctrain" else job.ranks
    return subprocess.Popen(
        ["tools/launch", str(processes), "--", *argv],
        cwd=ROOT,
        env=os.environ | extra | {"GLOO_SOCKET_IFNAME": "lo"},
        text=True,
        **streams,
    )


class _RunMonitor:
    """Follows an hpctrain run's metrics.jsonl, and stops the run at the target."""

    def __init__(self, job: Job, folder: Path, cluster: Cluster | None) -> None:
        self._job, self._folder, self._cluster = job, folder, cluster
        self._link: tuple[int, int] | None = None

    def poll(self) -> None:
        """Stop the run if it has reached its target, or take the first link byte count."""
        if self._job.target is not None:
            if self._job.target.reached_at(self._curve()) is not None:
                (self._folder / "STOP").touch()
        elif self._cluster is not None and self._link is None:
            before = self._steps()
            if SETTLED_AT <= before < (self._job.steps or math.inf):
                sent = self._sent()
                self._link = ((before + self._steps()) // 2, sent)

    def collect_results(self) -> dict[str, Any]:
        """Return the results in the baselines' format, with link bytes as one mean per step."""
        lines = self._lines("step")
        result: dict[str, Any] = {
            "steps": lines[-1]["step"] if lines else 0,
            "curve": self._curve(),
            "curve_s": self._curve_seconds(lines),
            "step_s": [
                (b["time_s"] - a["time_s"]) / (b["step"] - a["step"])
                for a, b in pairwise(lines)
                for _ in range(b["step"] - a["step"])  # local SGD logs a row every 16 steps
            ],
            "stated_bytes": [line["bytes_sent_inter"] for line in lines[1:]],
        }
        if self._link is not None:
            step, sent = self._link
            result["link_bytes"] = [(self._sent() - sent) // (result["steps"] - step)]
        return result

    def _curve_seconds(self, steps: list[dict[str, Any]]) -> list[float]:
        """Return the time from the first step's end to each evaluation, excluding evaluations."""
        seconds, evaluating = [], 0.0
        for line in self._evaluations():
            evaluating += line["eval_s"]
            seconds.append(line["time_s"] - steps[0]["time_s"] - evaluating)
        return seconds

    def _lines(self, kind: str) -> list[dict[str, Any]]:
        path = self._folder / "metrics.jsonl"
        if not path.exists():
            return []
        texts = path.read_text().rpartition("\n")[0].splitlines()
        lines = [json.loads(text) for text in texts]
        return [line for line in lines if line["kind"] == kind]

    def _evaluations(self) -> list[dict[str, Any]]:
        return [x for x in self._lines("eval") if x["step"] and x["loss"] is not None]

    def _curve(self) -> list[list[float]]:
        return [[x["step"], x["loss"], x["accuracy"]] for x in self._evaluations()]

    def _steps(self) -> int:
        lines = self._lines("step")
        return int(lines[-1]["step"]) if lines else 0

    def _sent(self) -> int:
        assert self._cluster is not None
        return self._cluster.link_bytes()["node1"][0]


def _wait(process: subprocess.Popen[str], watch: _RunMonitor | None, deadline: float) -> int:
    while True:
        try:
            return process.wait(timeout=1.0)
        except subprocess.TimeoutExpired:
            if time.monotonic() > deadline:
                process.kill()
                raise
            if watch is not None:
                watch.poll()
