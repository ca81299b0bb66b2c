"""Run a job and append its result to the log, unless the log already has it."""

from __future__ import annotations

import dataclasses
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks.convergence.peers import report
from benchmarks.convergence.peers.job import Job, run_job
from benchmarks.convergence.peers.log import Log, log_key
from benchmarks.convergence.virtual_cluster import start_cluster
from benchmarks.machine import describe_machine


@contextmanager
def cluster_options(nodes: int, rate: str) -> Iterator[dict[str, Any]]:
    """Start a virtual cluster, and yield the keyword arguments that run a job on it.

    A rate such as "270mbit/27mbit" means two switches, with the second rate between them.
    """
    link, _, uplink = rate.partition("/")
    switches = {"switches": 2, "uplink": uplink} if uplink else {}
    with start_cluster(nodes, rate=link, **switches) as (cluster, folder):
        yield {"cluster": cluster, "folder": folder, "rate": rate}


def run_once(
    log: Log,
    stage: str,
    job: Job,
    *,
    cluster: Any = None,
    folder: Path | None = None,
    rate: str = "",
    **extra: Any,
) -> None:
    """Run a job and log its result, unless the log already has it."""
    key = log_key(stage, job, rate)
    if log.find(key):
        return
    started, load = time.strftime("%Y-%m-%dT%H:%M:%S"), os.getloadavg()[0]
    result = run_job(job, cluster=cluster, folder=folder)
    if stage != "shaped":
        many = {"step_s", "link_bytes", "stated_bytes"} & result.keys()
        result |= {name: report.median(result[name]) for name in many if result[name]}
    target = job.of_task.target
    reached = None if target is None else target.reached_at(result["curve"])
    line = key | {"job": dataclasses.asdict(job), "reached": reached} | result | extra
    log.append(line | {"started": started, "load_average": load, "machine": describe_machine()})
    last = result["curve"][-1] if result["curve"] else None
    step_ms = 1e3 * report.median(result["step_s"])
    print(
        f"{stage} {job.task}: {job.system}, lr {job.lr:g}, seed {job.seed}: reached {reached}, "
        f"last {last}, {step_ms:.1f} ms a step, {result['wall_s']:.0f} s",
        file=sys.stderr,
        flush=True,
    )
