"""status.json: where a run stands, and whether its process is alive. No torch, no MPI."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from hpctrain.errors import require_format
from hpctrain.runs.bounded_read import read_small

FORMAT = 1


@dataclass(frozen=True)
class Status:
    """Content of status.json."""

    state: str
    """running, stopped (early, on request; checkpoint good), complete, or failed."""
    step: int
    samples: int
    epoch: float
    attempt: int
    """How many times this run was started."""
    exit_code: int | None
    """None while running."""
    pid: int
    """Process of rank 0 on `host`."""
    pid_start: int | None
    """Its start in clock ticks since boot: tells it from a later process of the same number."""
    host: str
    job_id: str | None
    """SLURM_JOB_ID or PBS_JOBID."""
    updated_s: float
    """When this was written, in seconds since the epoch."""
    rank: int = 0
    """The one that ended the run."""
    format: int | None = FORMAT
    """None: by a release whose runs made no claims (lease.py)."""

    def to_json(self) -> str:
        """Local. With the time in words as well."""
        updated = datetime.fromtimestamp(self.updated_s, timezone.utc).isoformat(timespec="seconds")
        return json.dumps({**asdict(self), "updated": updated}, indent=1) + "\n"


_STATUS = TypeAdapter(Status)


def read_status(path: Path) -> Status | None:
    """Status of the run folder `path`, None if it has none that can be read. Local.

    Raises:
        NewerFormat: a newer hpctrain wrote it.
    """
    file = path / "status.json"
    try:
        content = json.loads(read_small(file))
        found = {"format": None, **content}
    except (OSError, ValueError, TypeError, RecursionError):
        return None
    require_format(found["format"], FORMAT, file)
    return None if misfits(found) else _STATUS.validate_python(found)


def misfits(content: Mapping[str, Any]) -> str:
    """Which fields of a status.json are missing or of another type; "" where none is. Local."""
    try:
        _STATUS.validate_python({"format": None, **content})
    except ValidationError as error:
        told = [f"{e['loc'][0]}: {e['msg']}" for e in error.errors() if e["type"] != "missing"]
        return "; ".join(told) or "fields are missing"
    return ""


def is_running(status: Status) -> bool | None:
    """Whether the run's process is alive; None if that cannot be seen from this host. Local."""
    if status.state != "running":
        return False
    if status.host != socket.gethostname():
        return None
    if not Path("/proc/self/stat").exists():
        return None
    return status.pid != os.getpid() and start_of(status.pid) == status.pid_start


def this_process() -> dict[str, Any]:
    """The fields of `Status` that name this process. Local."""
    return {
        "pid": os.getpid(),
        "pid_start": start_of(os.getpid()),
        "host": socket.gethostname(),
        "job_id": job_id(),
    }


def job_id(environment: Mapping[str, str] = os.environ) -> str | None:
    """The scheduler's name of this job, None outside of one. Local."""
    return environment.get("SLURM_JOB_ID") or environment.get("PBS_JOBID")


def start_of(pid: int) -> int | None:
    """When a process began, in clock ticks since boot; None if it is no more. Local."""
    try:
        state, *rest = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
        return None if state in "ZX" else int(rest[18])
    except (OSError, ValueError, IndexError):
        return None
