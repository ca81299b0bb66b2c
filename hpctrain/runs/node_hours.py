"""Accounting of the node-hours (nodes times wall time) that a run's jobs have used.

    claims/00000001/node_hours.json    one attempt's job id, node count, start and end time, and
                                       what it has spent its time on (`account/`)

An attempt counts from the start of its job, if a `hpctrain submit` script provides that time, to
its last heartbeat. This includes loading time and steps that a killed job had not checkpointed.
Several attempts in one job are counted once, including the time between them. Imports no torch or
MPI.
"""

from __future__ import annotations

import json
import logging
import os
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from hpctrain.errors import check_format_version
from hpctrain.runs.account.attempt_times import AttemptTimes
from hpctrain.runs.checkpoint.atomic_io import format_os_error, write_atomic
from hpctrain.runs.lock.lease import LEASES_DIR, latest_lock_number
from hpctrain.runs.size_limited_read import read_with_size_limit
from hpctrain.runs.status import get_job_id
from hpctrain.transport.failure_detection.io_progress_detection import (
    exclude_own_thread_from_monitor,
)

log = logging.getLogger(__name__)

ALLOCATION_ENV = "HPCTRAIN_ALLOCATION"
"""The environment variable in which job scripts pass the job id, node count and Unix start time."""
_USAGE_FILE = "node_hours.json"
_FORMAT = 1
_WRITE_INTERVAL_S = 30.0
"""The interval between writes. If rank 0 is killed, the time since the last write is reported as
time spent noticing the failure.
"""
_FINAL_WRITE_TIMEOUT_S = 5.0


@dataclass(frozen=True)
class JobNodeUsage:
    """The node count and wall time of one launch of a training run, for node-hour accounting.

    The fields are node_hours.json's keys.
    """

    job: str
    """The scheduler's job id, or "" outside a job."""
    nodes: int
    """The number of allocated nodes, including spare nodes."""
    began_s: float
    """The start of the job, in Unix time."""
    seen_s: float
    """The last heartbeat, in Unix time."""
    format: int = _FORMAT


def sum_node_seconds(attempts: Iterable[JobNodeUsage]) -> float:
    """Return the total node-seconds (nodes times wall time) of a training run's launches.

    Launches that overlap within one batch job are counted once. Pure.
    """
    total_s = 0.0
    ended_s: dict[str, float] = {}
    for usage in sorted(attempts, key=lambda usage: usage.began_s):
        # An earlier attempt of the same job has counted the time up to this moment.
        counted_until_s = ended_s.get(usage.job, usage.began_s) if usage.job else usage.began_s
        total_s += usage.nodes * max(usage.seen_s - max(usage.began_s, counted_until_s), 0.0)
        ended_s[usage.job] = max(usage.seen_s, counted_until_s)
    return total_s


def read_used_node_seconds(run: Path) -> float:
    """Return the node-seconds (nodes times wall time) that a training run has used so far.

    The result covers all of its jobs, and is 0 if none has started.

    Attempts that have left no record are not included.

    Raises:
        NewerFormatError: A newer hpctrain wrote one of the files.
    """
    return sum_node_seconds(usage for usage, _ in read_attempt_files(run).values())


def current_job_node_usage(
    began_s: float, nodes: int, environment: Mapping[str, str] = os.environ
) -> JobNodeUsage:
    """Return the job id, node count and elapsed time of the job that this process runs in.

    Args:
        began_s: The start of this process, in Unix time.
        nodes: The number of nodes that the ranks run on.
        environment: The variables set by the job script and the scheduler, which take precedence.
    """
    job = get_job_id(environment) or ""
    parts = environment.get(ALLOCATION_ENV, "").split()
    if len(parts) == 3:
        allocated_job, allocated_nodes, start_s = parts
        if allocated_job == job and allocated_nodes.isdigit() and start_s.isdigit():
            return JobNodeUsage(job, int(allocated_nodes), float(start_s), time.time())
    slurm_nodes = environment.get("SLURM_JOB_NUM_NODES", "") if job else ""
    nodes = max(nodes, int(slurm_nodes) if slurm_nodes.isdigit() else 1)
    return JobNodeUsage(job, nodes, began_s, time.time())


class NodeHourMeter:
    """Records this job's node-hours from a background thread. A context manager for rank 0 only.

    Args:
        run: The run folder, whose lease this job holds.
        job: The result of `current_job_node_usage`.
        get_times: Returns the breakdown of the attempt's time so far.
    """

    def __init__(self, run: Path, job: JobNodeUsage, get_times: Callable[[], AttemptTimes]) -> None:
        self.nodes = job.nodes
        self._run = run
        self._job = job
        self._get_times = get_times
        self._claim = latest_lock_number(run)
        self._file = run / LEASES_DIR / f"{self._claim:08d}" / _USAGE_FILE
        self._warned = False
        self._is_closed = False
        self._write_due = threading.Event()
        self._thread = threading.Thread(target=self._writer_loop, name="node-hours", daemon=True)

    def __enter__(self) -> NodeHourMeter:
        self._write_usage()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def request_write(self) -> None:
        """Make the background thread write the record now."""
        self._write_due.set()

    def close(self) -> None:
        """Write the record for the last time, and wait at most 5 s for that."""
        if self._is_closed:
            return
        self._is_closed = True
        self.request_write()
        self._thread.join(_FINAL_WRITE_TIMEOUT_S)

    def total_node_seconds(self) -> float:
        """Return the nodes times seconds used so far by all jobs of this training run."""
        attempts = {claim: usage for claim, (usage, _) in read_attempt_files(self._run).items()}
        attempts[self._claim] = self._current_usage()
        return sum_node_seconds(attempts.values())

    def _writer_loop(self) -> None:
        with exclude_own_thread_from_monitor():  # these writes would make a hung rank look busy
            is_last = False
            while not is_last:
                self._write_due.wait(_WRITE_INTERVAL_S)
                self._write_due.clear()
                is_last = self._is_closed
                self._write_usage()

    def _current_usage(self) -> JobNodeUsage:
        return replace(self._job, seen_s=time.time())

    def _write_usage(self) -> None:
        content = asdict(self._current_usage()) | {"times": vars(self._get_times())}
        try:
            write_atomic(self._file, (json.dumps(content) + "\n").encode())
        except OSError as error:
            if not self._warned:
                log.warning("%s is out of date: %s", self._file, format_os_error(error))
            self._warned = True


def read_attempt_files(run: Path) -> dict[int, tuple[JobNodeUsage, object]]:
    """Read each attempt's usage and its unchecked "times", by the number of its lease.

    Damaged files are skipped.

    Raises:
        NewerFormatError: A newer hpctrain wrote one of the files.
    """
    attempts = {}
    for file in (run / LEASES_DIR).glob(f"[0-9]*/{_USAGE_FILE}"):
        with suppress(OSError, ValueError, KeyError, TypeError):
            content = json.loads(read_with_size_limit(file))
            check_format_version(content["format"], _FORMAT, file)
            usage = JobNodeUsage(
                str(content["job"]),
                int(content["nodes"]),
                float(content["began_s"]),
                float(content["seen_s"]),
            )
            attempts[int(file.parent.name)] = usage, content.get("times")
    return attempts
