"""What the jobs of a run have taken of an allocation, as centres count it: nodes times wall time.

    claims/00000001/node_hours.json    of one start: its job, its nodes, from when to when

Every start counts from the beginning of its job, where a script of `hpctrain submit` says when that
was, to its last sign of life: also the minutes of loading, and the steps that a killed job had not
saved. Starts of one job are counted once, with the time between them. No torch, no MPI.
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
"""Variable of job scripts: the job's id, its nodes, and when it began, in seconds since 1970."""
_FILE = "node_hours.json"
_FORMAT = 1
_EVERY_S = 5.0
_LAST_WORD_S = 5.0


@dataclass(frozen=True)
class Start:
    """One start of a run, and what its job takes."""

    job: str
    """"" outside of one."""
    nodes: int
    """Spare ones included."""
    began_s: float
    """In seconds since the epoch, as below."""
    seen_s: float
    """The last sign of life."""
    format: int = _FORMAT


def node_seconds_of(starts: Iterable[Start]) -> float:
    """What they took together, the times of one job counted once. Local, pure."""
    total_s, ended_s = 0.0, dict[str, float]()
    for one in sorted(starts, key=lambda start: start.began_s):
        counted_s = ended_s.get(one.job, one.began_s) if one.job else one.began_s
        total_s += one.nodes * max(one.seen_s - max(one.began_s, counted_s), 0.0)
        ended_s[one.job] = max(one.seen_s, counted_s)
    return total_s


def used(run: Path) -> float:
    """Node-seconds that the jobs of the run in this folder have taken; 0 where none began. Local.

    Starts of releases that did not count are left out.

    Raises:
        NewerFormat: a newer hpctrain wrote one.
    """
    return node_seconds_of(_starts(run).values())


def this_job(began_s: float, nodes: int, environment: Mapping[str, str] = os.environ) -> Start:
    """The job around this process, as it is now. Local.

    Args:
        began_s: When the process started.
        nodes: How many the ranks are on.
        environment: Where a job script says more, and a scheduler.
    """
    job = job_id(environment) or ""
    told = environment.get(ALLOCATION, "").split()
    if job and told[:1] == [job] and all(word.isdigit() for word in told[1:]) and len(told) == 3:
        return Start(job, int(told[1]), float(told[2]), time.time())
    given = environment.get("SLURM_JOB_NUM_NODES", "") if job else ""
    return Start(job, max(nodes, int(given) if given.isdigit() else 1), began_s, time.time())


class Meter:
    """Writes down what this job takes, beside the training; rank 0 only. Use it in a `with` block.

    Args:
        run: The run folder, which this job has claimed.
        job: As `this_job` finds it.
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
        """Node-seconds of all jobs of the run until now. Local."""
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
    """What the files say, without those that are damaged."""
    found = {}
    for file in (run / CLAIMS).glob(f"[0-9]*/{_FILE}"):
        with suppress(OSError, ValueError, KeyError, TypeError):
            content = json.loads(read_small(file))
            require_format(content["format"], _FORMAT, file)
            found[file] = Start(**{one.name: content[one.name] for one in fields(Start)})
    return found
