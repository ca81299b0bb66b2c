"""Records the times that no rank knows: a job's submission, and the end of each of its launches.

    NAME.job/submissions.jsonl    one line for each job that `hpctrain submit` has queued
    RUN/launches.jsonl            one line for each attempt that a job script has seen end

If a line cannot be written, its time is reported as not measured, and the job continues.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from hpctrain.errors import check_format_version, warn_user
from hpctrain.runs.checkpoint.atomic_io import format_os_error
from hpctrain.runs.lock.lease import latest_lock_number
from hpctrain.runs.node_hours import JobNodeUsage, current_job_node_usage
from hpctrain.runs.status import get_job_number, parse_job_number
from hpctrain.transport.failure_detection.failure_reports import REPORTS_ENV

_SUBMISSIONS_FILE = "submissions.jsonl"
_LAUNCHES_FILE = "launches.jsonl"
_FORMAT = 1


@dataclass(frozen=True)
class LaunchEnd:
    """The end of an attempt as its job script saw it, after any pause and probe of the nodes."""

    usage: JobNodeUsage
    """The job's node usage up to the end of the attempt."""
    claim: int
    """The number of the latest lease (lock) on the run folder. If this attempt never locked the
    folder, the number belongs to an earlier attempt.
    """
    active_nodes: int
    reason: str
    requeues: bool
    hit_time_limit: bool = False
    """This field is optional in a stored record."""


def record_submission_time(job_folder: Path, job_id: str) -> None:
    """Record that a job has entered the queue now."""
    line = {"job": parse_job_number(job_id), "time_s": time.time()}
    _append_line(job_folder / _SUBMISSIONS_FILE, line)


def find_submission_time_s() -> float | None:
    """Return the Unix time at which `hpctrain submit` queued this process's job, or None."""
    reports = os.environ.get(REPORTS_ENV)  # a path in the job's folder
    if not reports:
        return None
    with suppress(OSError, KeyError, TypeError, ValueError):
        lines = _read_lines(Path(reports).with_name(_SUBMISSIONS_FILE))
        times_s = {line["job"]: float(line["time_s"]) for line in lines}
        return times_s.get(get_job_number())
    return None


def record_launch_end(
    run: Path, active_nodes: int, reason: str, *, requeues: bool, hit_time_limit: bool = False
) -> None:
    """Record that the job's latest attempt has ended now, if the folder holds a run."""
    if claim := latest_lock_number(run):
        usage = current_job_node_usage(time.time(), active_nodes)
        end = LaunchEnd(usage, claim, active_nodes, reason, requeues, hit_time_limit)
        _append_line(run / _LAUNCHES_FILE, asdict(end))


def read_launch_ends(run: Path) -> list[LaunchEnd]:
    """Return the recorded ends of a run's attempts, oldest first, without damaged ones.

    Raises:
        NewerFormatError: A newer hpctrain wrote the file.
    """
    # pydantic is slow to import, and job scripts use only this module's writing functions.
    from pydantic import TypeAdapter

    adapter = TypeAdapter(LaunchEnd)
    ends = []
    with suppress(OSError):  # the run was not submitted
        for line in _read_lines(run / _LAUNCHES_FILE):
            check_format_version(line.get("format"), _FORMAT, run / _LAUNCHES_FILE)
            with suppress(ValueError):
                ends.append(adapter.validate_python(line))
    return ends


def _read_lines(path: Path) -> Iterator[dict[str, Any]]:
    # A job script only writes these files, and should not wait for the import of the parser.
    from hpctrain.runs.metrics.jsonl import read_jsonl

    return read_jsonl(path)


def _append_line(path: Path, line: Mapping[str, Any]) -> None:
    try:
        with path.open("a") as file:
            file.write(json.dumps({"format": _FORMAT, **line}) + "\n")
    except OSError as error:
        with suppress(OSError):  # the job's log may be on the same disk
            warn_user(f"the account of node-hours lacks a line of {path}: {format_os_error(error)}")
