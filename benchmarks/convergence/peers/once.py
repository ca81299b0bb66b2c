"""One run, measured and appended to the log unless it is there."""

from __future__ import annotations

import dataclasses
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks.convergence.peers import report
from benchmarks.convergence.peers.job import Job, run
from benchmarks.convergence.peers.log import Log, key_of
from benchmarks.machine import describe_machine


@contextmanager
def linked_nodes(nodes: int, rate: str) -> Iterator[dict[str, Any]]:
    """A virtual cluster, as `once` takes it."""
    from tests.cluster.cluster import Cluster

    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        folder = Path(name)
        with Cluster.up(nodes, rate, shared=(folder,)) as cluster:
            yield {"cluster": cluster, "folder": folder, "rate": rate}


def once(
    log: Log,
    what: str,
    job: Job,
    *,
    cluster: Any = None,
    folder: Path | None = None,
    rate: str = "",
    **more: Any,
) -> None:
    """Run a job unless the log has it; append what it found."""
    key = key_of(what, job, rate)
    if log.find(key):
        return
    started, load = time.strftime("%Y-%m-%dT%H:%M:%S"), os.getloadavg()[0]
    found = run(job, cluster=cluster, folder=folder)
    if what != "shaped":
        many = {"step_s", "link_bytes", "stated_bytes"} & found.keys()
        found |= {name: report.median(found[name]) for name in many if found[name]}
    target = job.of_task.target
    reached = None if target is None else target.reached_at(found["curve"])
    line = key | {"job": dataclasses.asdict(job), "reached": reached} | found | more
    log.append(line | {"started": started, "load_average": load, "machine": describe_machine()})
    last = found["curve"][-1] if found["curve"] else None
    step_ms = 1e3 * report.median(found["step_s"])
    print(
        f"{what} {job.task}: {job.system}, lr {job.lr:g}, seed {job.seed}: reached {reached}, "
        f"last {last}, {step_ms:.1f} ms a step, {found['wall_s']:.0f} s",
        file=sys.stderr,
        flush=True,
    )
