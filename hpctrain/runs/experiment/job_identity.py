"""Identifies the batch job of a launch, so that its restarts and follow-up jobs are recognized."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel

from hpctrain.runs.experiment.arguments import Difference
from hpctrain.runs.lock.lock_owner import PREDECESSOR_ENV
from hpctrain.runs.status import get_job_id, parse_job_number
from hpctrain.transport.failure_detection.failure_reports import REPORTS_ENV

_SCRATCH_VARIABLE = re.compile(r"TMP|TEMP(DIR)?$|SCRATCH|JOBFS|JOB_?DIR|NODEFILE")
_TEMPORARY_NAME = r"(?<=/)tmp(?:\.[A-Za-z\d]{10}|[a-z\d_]{8})(?!\w)"
"""Matches the names that mktemp and Python's tempfile choose."""
_JOB_WORD = re.compile(r"job|tag|name|scratch|tmp|[-_]id\b", re.IGNORECASE)


class JobIdentity(BaseModel, frozen=True):
    """One attempt of a SLURM or PBS job. The field names are keys in env.json."""

    id: str = ""
    """The scheduler's id of the job; "" outside a job."""
    restart: str = ""
    """A text that changes whenever the job starts again under the same id."""
    predecessor: str = ""
    """The id of the job that has submitted this one as its follow-up."""
    submission: str = ""
    """With hpctrain's restart logic, the prefix of the submission's records."""
    attempt: int = 1
    """With hpctrain's restart logic, the attempt's number in that submission."""
    link: int = 1
    """The job's position in a chain of PBS jobs that a user's own job script submits."""
    array: str = ""
    """The number of the job array, if this is a task of one."""
    task: str = ""
    """The task's index in that array."""
    values: dict[str, str] = {}
    """The host and the scratch folders, which the arguments may mention, by name."""

    @property
    def is_automatic(self) -> bool:
        """True if the scheduler or an earlier job has started this attempt, and not a person."""
        is_requeued = self.restart.partition(" ")[0] not in ("", "0")
        return is_requeued or bool(self.predecessor) or self.attempt > 1 or self.link > 1

    def is_restart_of(self, earlier: JobIdentity) -> bool:
        """Return True if this is certainly a later attempt of the other's submission. Pure."""
        if not self.id or not earlier.id:
            return False
        if self.id == earlier.id:
            return self.restart != earlier.restart
        if self.predecessor == earlier.id or self.link > earlier.link:
            return True
        # The jobs in between may have failed before they opened the run.
        return self.attempt > earlier.attempt + 1 and self.submission == earlier.submission

    def explains(self, difference: Difference, earlier: JobIdentity) -> bool:
        """Return True if an option differs only by the two jobs' numbers, hosts and scratch."""
        is_same_attempt = (self.id, self.restart) == (earlier.id, earlier.restart)
        if not self.id or not earlier.id or is_same_attempt:
            return False
        # A job's number as the seed is meant to give each job an experiment of its own.
        if len(difference.before) != len(difference.after) or "seed" in difference.option:
            return False
        old, new = earlier._list_values(), self._list_values()
        successors = {old[name]: new[name] for name in old if old[name] and new.get(name)}
        may_name_job = _JOB_WORD.search(" ".join(difference.before))
        if not may_name_job:
            successors = {key: value for key, value in successors.items() if not _is_short(key)}
        pairs = zip(difference.before, difference.after, strict=True)
        return all(re.fullmatch(_build_pattern(word, successors), later) for word, later in pairs)

    def _list_values(self) -> dict[str, str]:
        numbers = {"id": self.id, "number": parse_job_number(self.id), "array": self.array}
        return numbers | self.values


def identify_job(environment: Mapping[str, str] = os.environ) -> JobIdentity:
    """Describe the attempt of the batch job in which this process runs."""
    job_id = get_job_id(environment)
    if not job_id:
        return JobIdentity()
    reports = re.fullmatch(
        rf"(.*)\.{re.escape(job_id)}\.attempt-(\d+)", environment.get(REPORTS_ENV, "")
    )
    attempt = int(reports[2]) if reports else 1
    task = environment.get("SLURM_ARRAY_TASK_ID") or environment.get("PBS_ARRAY_INDEX", "")
    scratch = {
        name: value.rstrip(os.sep)
        for name, value in environment.items()
        if _SCRATCH_VARIABLE.search(name) and os.path.isabs(value)
    }
    return JobIdentity(
        id=job_id,
        restart=_describe_restart(environment, job_id, attempt),
        predecessor=environment.get(PREDECESSOR_ENV, ""),
        submission=reports[1] if reports else "",
        attempt=attempt,
        link=1 if reports else _read_link(environment),
        array=parse_job_number(environment.get("SLURM_ARRAY_JOB_ID", job_id)) if task else "",
        task=task,
        values={"host": socket.gethostname().partition(".")[0], **scratch},
    )


def _describe_restart(environment: Mapping[str, str], job_id: str, attempt: int) -> str:
    """Return a text that differs between the starts of one job; "" for its first under SLURM."""
    counts = [environment.get("SLURM_RESTART_COUNT", "0"), str(attempt - 1)]
    # PBS does not tell a job that it is rerun, but it writes the list of nodes anew.
    nodes = Path(environment.get("PBS_NODEFILE", ""))
    if job_id in nodes.parts:  # a list in another place is the script's own, for one launch
        with suppress(OSError):
            counts.append(str(nodes.stat().st_mtime_ns))
    return "" if set(counts) == {"0"} else " ".join(counts)


def _read_link(environment: Mapping[str, str]) -> int:
    """Return the count of a PBS job script that resubmits itself with `qsub -v attempt=N`."""
    count = environment.get("attempt", "")
    # Such a job has no other sign of its predecessor. A task of an array has none at all.
    is_single_job = "PBS_JOBID" in environment and "PBS_ARRAY_INDEX" not in environment
    return int(count) if is_single_job and count.isdecimal() else 1


def _is_short(value: str) -> bool:
    """Return True for a job number that a fold's number may equal by chance. Pure."""
    return value.isdigit() and len(value) < 3


def _bound_start(value: str) -> str:
    """Return a pattern for what may precede a job's value, so that fold1 does not name job 1."""
    return r"(?:(?<![^\W_])|(?<=job))" if _is_short(value) else r"(?<!\d)"


def _build_pattern(word: str, successors: Mapping[str, str]) -> str:
    """Return a pattern for a word in which each of a job's values may have become its successor."""
    longest_first = sorted(successors, key=len, reverse=True)
    values = [rf"{_bound_start(value)}{re.escape(value)}(?!\d)" for value in longest_first]
    pattern = ""
    for index, part in enumerate(re.split(f"({'|'.join([*values, _TEMPORARY_NAME])})", word)):
        if index % 2 == 0:
            pattern += re.escape(part)
        elif part in successors:
            pattern += f"(?:{re.escape(part)}|{re.escape(successors[part])})"
        else:
            pattern += _TEMPORARY_NAME
    return pattern
