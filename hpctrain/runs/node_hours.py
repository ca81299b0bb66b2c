"""Accounting of the node-hours (nodes times wall time) that a run's jobs have used.

    claims/00000001/node_hours.json    one attempt's job id, node count, start and end time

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
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path

from hpctrain.errors import require_format
from hpctrain.runs.bounded_read import read_small
from hpctrain.runs.checkpoint.atomic_io import reason, write_durably
from hpctrain.runs.lock.lease import CLAIMS, newest
from hpctrain.runs.status import job_id

log = logging.getLogger(__name__)

ALLOCATION = "HPCTRAIN_ALLOCATION"
"""The environment variable in which job scripts pass the job id, node count and Unix start time."""
_FILE = "node_hours.json"
_FORMAT = 1
_EVERY_S = 5.0
_LAST_WORD_S = 5.0


@dataclass(frozen=True)
class Start:
    """The nodes and wall time used by one attempt of a run.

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


def node_seconds_of(attempts: Iterable[Start]) -> float:
    """Return the node-seconds of all attempts, counting overlaps within a job once. Local, pure."""
    total_s, ended_s = 0.0, dict[str, float]()
    for usage in sorted(attempts, key=lambda usage: usage.began_s):
        counted_s = ended_s.get(usage.job, usage.began_s) if usage.job else usage.began_s
        total_s += usage.nodes * max(usage.seen_s - max(usage.began_s, counted_s), 0.0)
        ended_s[usage.job] = max(usage.seen_s, counted_s)
    return total_s


def used(run: Path) -> float:
    """Return the node-seconds that the jobs of a run have used, or 0 if none has started. Local.

    Attempts made with releases that did no accounting are not included.

    Raises:
        NewerFormatError: A newer hpctrain wrote one of the files.
    """
    return node_seconds_of(_starts(run).values())


def this_job(began_s: float, nodes: int, environment: Mapping[str, str] = os.environ) -> Start:
    """Return the job id, node count and elapsed time of the job that this process runs in. Local.

    Args:
        began_s: The start of this process, in Unix time.
        nodes: The number of nodes that the ranks run on.
        environment: The variables set by the job script and the scheduler, which take precedence.
    """
    job = job_id(environment) or ""
    parts = environment.get(ALLOCATION, "").split()
    if job and parts[:1] == [job] and all(part.isdigit() for part in parts[1:]) and len(parts) == 3:
        return Start(job, int(parts[1]), float(parts[2]), time.time())
    slurm_nodes = environment.get("SLURM_JOB_NUM_NODES", "") if job else ""
    return Start(
        job, max(nodes, int(slurm_nodes) if slurm_nodes.isdigit() else 1), began_s, time.time()
    )


class Meter:
    """Records this job's node-hours from a background thread. A context manager for rank 0 only.

    Args:
        run: The run folder, whose lease this job holds.
        job: The result of `current_job_usage`.
    """

    def __init__(self, run: Path, job: Start) -> None:
        self.nodes = job.nodes
        self._run, self._job = run, job
        self._file = run / CLAIMS / f"{newest(run):08d}" / _FILE
        self._warned = False
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._keep, name="node-hours", daemon=True)

    def __enter__(self) -> Meter:
        self._write()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join(_LAST_WORD_S)

    def used(self) -> float:
        """Return the node-seconds that all jobs of the run have used until now. Local."""
        return node_seconds_of((_starts(self._run) | {self._file: self._now()}).values())

    def _keep(self) -> None:
        while not self._ended.wait(_EVERY_S):
            self._write()
        self._write()

    def _now(self) -> Start:
        return replace(self._job, seen_s=time.time())

    def _write(self) -> None:
        try:
            write_durably(self._file, (json.dumps(asdict(self._now())) + "\n").encode())
        except OSError as error:
            if not self._warned:
                log.warning("%s is out of date: %s", self._file, reason(error))
            self._warned = True


def _starts(run: Path) -> dict[Path, Start]:
    """Read the node_hours.json of every attempt, by path. Damaged files are skipped."""
    attempts = {}
    for file in (run / CLAIMS).glob(f"[0-9]*/{_FILE}"):
        with suppress(OSError, ValueError, KeyError, TypeError):
            content = json.loads(read_small(file))
            require_format(content["format"], _FORMAT, file)
            attempts[file] = Start(**{f.name: content[f.name] for f in fields(Start)})
    return attempts
