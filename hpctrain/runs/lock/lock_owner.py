"""Identifies the owner of a run folder's lock: process, machine and job.

Imports no torch or MPI.
"""

from __future__ import annotations

import errno
import json
import os
import socket
import uuid
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from pathlib import Path

from hpctrain.runs.size_limited_read import read_with_size_limit
from hpctrain.runs.status import get_process_identity, get_process_start_ticks

PREDECESSOR_ENV = "HPCTRAIN_SUCCEEDS"
"""The environment variable in which job scripts pass the id of the job that this one continues."""

FILE_GONE_ERRNOS = (errno.ENOENT, errno.ESTALE, errno.ENOTDIR)
"""The errno values that a file server returns for a file that another node has removed."""


@dataclass(frozen=True)
class LockOwner:
    """Identifies a process (host, pid, batch job) that locks a training output folder.

    It may hold the lock, have held it, or be requesting it. The fields are owner.json's keys.
    """

    token: str
    """A random id that is unique to this launch."""
    host: str
    machine: str
    """The boot id and PID namespace. Process ids are comparable only where these are equal."""
    pid: int
    pid_start: int | None
    """The process's start time in clock ticks since boot."""
    job_id: str | None
    restart: int
    """The number of times that SLURM has requeued the job."""
    folder: str = ""
    """The run folder that the process writes to, or "" if it is not recorded."""

    @classmethod
    def for_current_process(
        cls, environment: Mapping[str, str] = os.environ, folder: str = ""
    ) -> LockOwner:
        """Describe the current process as a lock owner, with a new random token."""
        restart = environment.get("SLURM_RESTART_COUNT", "")
        process = get_process_identity(environment)
        process["restart"] = int(restart) if restart.isdigit() else 0
        return cls(uuid.uuid4().hex, machine=_get_machine_id(), folder=folder, **process)

    @classmethod
    def from_file(cls, path: Path) -> LockOwner | None:
        """Read a lock owner from a JSON file, or return None if the file does not exist.

        A file that a power failure left empty or damaged gives `UNKNOWN_OWNER`.

        Raises:
            OSError: The file cannot be read.
        """
        try:
            content = json.loads(read_with_size_limit(path))
            return cls(**{f.name: content[f.name] for f in fields(cls) if f.name in content})
        except OSError as error:
            if error.errno in FILE_GONE_ERRNOS:
                return None
            raise
        except (ValueError, KeyError, TypeError):
            return UNKNOWN_OWNER

    def to_json(self) -> str:
        """Serialize the lock owner as the content of owner.json."""
        return json.dumps(asdict(self), indent=1) + "\n"

    def __str__(self) -> str:
        if not self.pid:
            return f"a process on {self.host}"
        job = f", job {self.job_id}" if self.job_id else ""
        return f"process {self.pid} on {self.host}{job}"

    def is_alive(self) -> bool | None:
        """Return whether the process that took the lock is alive; None if this host cannot tell."""
        if not self.machine or self.pid_start is None:
            return None
        if (self.host, self.machine) != (socket.gethostname(), _get_machine_id()):
            return None
        return get_process_start_ticks(self.pid) == self.pid_start

    def is_continued_by_job(
        self, other: LockOwner, environment: Mapping[str, str] = os.environ
    ) -> bool:
        """Return True if `other` is a restart or follow-up of the batch job that took the lock.

        `other` is the current process, which may then take over without waiting for expiry.

        PBS does not count reruns. But two launches within one PBS job share its first node, where
        the owner's process can be checked; so the same job id on another machine means a rerun.
        """
        if self.job_id is None:
            return False
        if environment.get(PREDECESSOR_ENV) == self.job_id:
            return True
        is_pbs_rerun = "PBS_JOBID" in environment and self.is_alive() is None
        return other.job_id == self.job_id and (other.restart > self.restart or is_pbs_rerun)


UNKNOWN_OWNER = LockOwner(
    token="", host="an unknown host", machine="", pid=0, pid_start=None, job_id=None, restart=0
)
"""The placeholder for an owner whose owner.json is missing or damaged."""


def _get_machine_id() -> str:
    """Return this machine's boot id and PID namespace as one string, or "" if unavailable."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return ""
