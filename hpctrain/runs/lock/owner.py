"""Who has a run folder: a process, its machine and its job. No torch, no MPI."""

from __future__ import annotations

import errno
import json
import os
import socket
import uuid
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from pathlib import Path

from hpctrain.runs.bounded_read import read_small
from hpctrain.runs.status import job_id, start_of

SUCCEEDS = "HPCTRAIN_SUCCEEDS"
"""Variable with the id of the job that this one continues; job scripts set it."""

GONE = (errno.ENOENT, errno.ESTALE, errno.ENOTDIR)
"""What a file server says of a file that another node removed."""


@dataclass(frozen=True)
class Holder:
    """A process that has, had or wants a run folder."""

    token: str
    """Unlike that of any other start."""
    host: str
    machine: str
    """Boot and process space: where it is equal, process numbers mean the same."""
    pid: int
    pid_start: int | None
    """Its start in clock ticks since boot."""
    job_id: str | None
    restart: int
    """How often SLURM has put the job back into the queue."""
    folder: str = ""
    """Where it writes; "": a release that did not say so."""

    @classmethod
    def this(cls, environment: Mapping[str, str] = os.environ, folder: str = "") -> Holder:
        """This process. Local."""
        restart = environment.get("SLURM_RESTART_COUNT", "")
        return cls(
            token=uuid.uuid4().hex,
            host=socket.gethostname(),
            machine=_machine(),
            pid=os.getpid(),
            pid_start=start_of(os.getpid()),
            job_id=job_id(environment),
            restart=int(restart) if restart.isdigit() else 0,
            folder=folder,
        )

    @classmethod
    def read(cls, path: Path) -> Holder | None:
        """Who wrote a file with `to_json`; None if there is no such file. Local.

        A file that a power cut left empty or damaged names nobody: a holder of whom nothing is
        known.

        Raises:
            OSError: it cannot be read.
        """
        try:
            content = json.loads(read_small(path))
            return cls(**{f.name: content[f.name] for f in fields(cls) if f.name in content})
        except OSError as error:
            if error.errno in GONE:
                return None
            raise
        except (ValueError, KeyError, TypeError):
            return UNKNOWN

    def to_json(self) -> str:
        """Local."""
        return json.dumps(asdict(self), indent=1) + "\n"

    def __str__(self) -> str:
        if not self.pid:
            return f"a process on {self.host}"
        job = f", job {self.job_id}" if self.job_id else ""
        return f"process {self.pid} on {self.host}{job}"

    def alive(self) -> bool | None:
        """Whether its process lives; None if that cannot be seen from here. Local."""
        if not self.machine or self.pid_start is None:
            return None
        if (self.host, self.machine) != (socket.gethostname(), _machine()):
            return None
        return start_of(self.pid) == self.pid_start

    def continued_by(self, other: Holder, environment: Mapping[str, str] = os.environ) -> bool:
        """Whether `other`, this process, is the same job started again, or its successor. Local.

        PBS does not count reruns. Two starts inside one of its jobs have the same first node, where
        it is seen that the other lives.
        """
        if self.job_id is None:
            return False
        if environment.get(SUCCEEDS) == self.job_id:
            return True
        rerun = other.restart > self.restart or (
            "PBS_JOBID" in environment and self.alive() is None
        )
        return other.job_id == self.job_id and rerun


UNKNOWN = Holder("", "an unknown host", "", 0, None, None, 0)
"""Of whom a file that is gone or damaged cannot tell."""


def _machine() -> str:
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return ""
