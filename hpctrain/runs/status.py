"""Reads status.json (a run's state and progress) and checks whether its process is alive.

Imports no torch or MPI.
"""

from __future__ import annotations

import json
import os
import re
import socket
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from datetime import datetime, timezone
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpctrain.errors import check_format_version
from hpctrain.runs.size_limited_read import read_with_size_limit

if TYPE_CHECKING:
    from pydantic import TypeAdapter

FORMAT = 1
_JOB_ID_VARIABLES = ("SLURM_ARRAY_JOB_ID", "SLURM_JOB_ID", "PBS_JOBID")


@dataclass(frozen=True)
class RunStatus:
    """The content of status.json: a run's state, progress and process. The fields are its keys."""

    state: str
    """One of running, stopped (early on request, with a valid checkpoint), complete or failed."""
    step: int
    samples: int
    epoch: float
    attempt: int
    """The number of times that this run has been launched."""
    exit_code: int | None
    """The exit code, or None while the run is running."""
    pid: int
    """The process id of rank 0 on `host`."""
    pid_start: int | None
    """The process's start time in clock ticks since boot, which detects a reused process id."""
    host: str
    job_id: str | None
    """SLURM_JOB_ID or PBS_JOBID."""
    updated_s: float
    """The Unix time at which the status was written."""
    rank: int = 0
    """The rank that ended the run."""
    format: int | None = FORMAT
    """The format version, or None if the file states none."""
    own_checkpoint: str | None = None
    """With `--checkpoints`, the path of the program's newest checkpoint, or "" if it has none."""

    def to_json(self) -> str:
        """Serialize the status as JSON, adding the update time as an ISO 8601 string."""
        updated = datetime.fromtimestamp(self.updated_s, timezone.utc).isoformat(timespec="seconds")
        content = {**asdict(self), "updated": updated}
        if self.own_checkpoint is None:
            del content["own_checkpoint"]
        return json.dumps(content, indent=1) + "\n"


@cache
def _status_adapter() -> TypeAdapter[RunStatus]:
    # pydantic is slow to import, and `hpctrain run` and job scripts rarely need it.
    from pydantic import TypeAdapter

    return TypeAdapter(RunStatus)


def read_status(path: Path) -> RunStatus | None:
    """Read a run folder's status.json; return None if it is missing or damaged.

    Raises:
        NewerFormatError: A newer hpctrain wrote it.
    """
    file = path / "status.json"
    try:
        content = {"format": None, **json.loads(read_with_size_limit(file))}
    except (OSError, ValueError, TypeError, RecursionError):
        return None
    check_format_version(content["format"], FORMAT, file)
    return None if describe_status_errors(content) else _status_adapter().validate_python(content)


def describe_status_errors(content: Mapping[str, Any]) -> str:
    """Describe the missing or wrongly typed fields of a status.json; "" if it is valid."""
    from pydantic import ValidationError

    try:
        _status_adapter().validate_python({"format": None, **content})
    except ValidationError as error:
        problems = [f"{e['loc'][0]}: {e['msg']}" for e in error.errors() if e["type"] != "missing"]
        return "; ".join(problems) or "fields are missing"
    return ""


def is_running(status: RunStatus) -> bool | None:
    """Return whether the run's process is alive, or None if this host cannot check that."""
    if status.state != "running":
        return False
    if status.host != socket.gethostname() or not Path("/proc/self/stat").exists():
        return None
    # Only another process counts, and its start time tells whether the id has been reused.
    return status.pid != os.getpid() and get_process_start_ticks(status.pid) == status.pid_start


def get_process_identity(environment: Mapping[str, str] = os.environ) -> dict[str, Any]:
    """Return the status.json fields that identify this process: pid, start, host and job."""
    return {
        "pid": os.getpid(),
        "pid_start": get_process_start_ticks(os.getpid()),
        "host": socket.gethostname(),
        "job_id": get_job_id(environment),
    }


def get_job_id(environment: Mapping[str, str] = os.environ) -> str | None:
    """Return the id of the SLURM or PBS job that this process runs in, or None."""
    return environment.get("SLURM_JOB_ID") or environment.get("PBS_JOBID")


def get_job_number() -> str:
    """Return the number of this process's job or job array; "" outside a job."""
    job_ids = filter(None, map(os.environ.get, _JOB_ID_VARIABLES))
    return parse_job_number(next(job_ids, ""))


def parse_job_number(job_id: str) -> str:
    """Return the part of an id that all tasks of an array share: 12 for 12[3].server. Pure."""
    return re.sub(r"\D.*", "", job_id)


def get_process_start_ticks(pid: int) -> int | None:
    """Return a process's start time in clock ticks since boot, or None if it has exited."""
    try:
        fields_after_name = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
        state = fields_after_name[0]
        if state in ("Z", "X"):  # a zombie, or dead
            return None
        return int(fields_after_name[19])  # `starttime` in proc(5)
    except (OSError, ValueError, IndexError):
        return None
