"""What hpctrain asks of any scheduler. To add one: docs/add-a-method.md."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, Protocol

Continue = Literal["requeue", "chain", "exit"]
"""After a stop: put the same job back into the queue, submit a new one, or leave it."""
Family = Literal["openmpi", "mpich"]
"""Of an MPI library: libmpi.so.40 or libmpi.so.12."""
Queued = Literal["waiting", "running"]


@dataclass(frozen=True)
class Waiting:
    """A job of one's own that has not begun."""

    id: str
    script: Path
    """As it was submitted."""
    folder: Path
    """Where that was."""
    cluster: str = ""

    def trains(self, run: Path) -> bool:
        """Whether its script says so; one of an array has no folder of its own there. Local."""
        try:
            lines = (self.folder / self.script).read_text(errors="replace").splitlines()
            folders = [shlex.split(line, comments=True) for line in lines if line[:4] == "out="]
        except (OSError, ValueError):
            return False
        own = [self.folder / words[0].removeprefix("out=") for words in folders]
        return [path.resolve() for path in own] == [run.resolve()]


@dataclass(frozen=True)
class InQueue:
    """A job of one's own."""

    id: str
    name: str
    state: Queued


class Scheduler(Protocol):
    """One scheduler. `cluster` names one of several behind it; "" is the site's own."""

    commands: tuple[str, ...]
    """Where one of them is on PATH, this scheduler is."""
    endings: tuple[Continue, ...]
    """What a job may do after a stop, the usual first."""

    def verdict(self, script: str) -> str | None:
        """Return the scheduler's opinion of a script, without submitting it. Local.

        The result is a warning if the scheduler does not answer, and None if it cannot be asked.

        Raises:
            BackendError: it refuses; with its words.
        """

    def submit(self, script: Path) -> tuple[str, str]:
        """Take a script; the job's id and cluster. Local.

        Raises:
            BackendError: its command is missing or refuses.
        """

    def doubt(self, job_id: str, cluster: str) -> str | None:
        """What it says of a job that it took and cannot run, and what to do; else None. Local."""

    def queued(self, job_id: str = "", *, name: str = "", cluster: str = "") -> str | None:
        """What it says of a job: its id, state, when it may start, why it waits. Local.

        "" where it is no longer queued, None without an answer. Where the id is not known, of one's
        own jobs the last one of that name.
        """

    def state(self, name: str, cluster: str) -> Queued | None:
        """Of one's own jobs of that name; None: none is queued. Local.

        Raises:
            BackendError: it does not answer.
        """

    def mine(self) -> list[InQueue]:
        """All jobs of one's own on the site's own cluster; none without an answer. Local."""

    def waiting(self, name: str, cluster: str) -> list[Waiting]:
        """One's own jobs of that name that have not begun. Local."""

    def left_s(self, job_id: str) -> float:
        """Seconds that a running job still has. Local.

        Raises:
            BackendError: it does not answer, or knows no end; with its words.
        """

    def cancel(self, job_id: str, cluster: str) -> list[str]:
        """Words that take a job out of the queue. Local, pure."""

    def cluster(self, script: str) -> str:
        """The cluster that the directives in a text name; "" for none. Local, pure."""

    def launcher(self, mpi: Family | None, environment: Mapping[str, str]) -> dict[str, object]:
        """For `hpctrain site new`: keys of a profile that start ranks of this MPI. Local.

        Args:
            mpi: Its family; None where it does not say.
            environment: Of a login shell with the modules that a run needs.

        Raises:
            BackendError: a command that must be asked does not answer.
        """

    def profile(self, environment: Mapping[str, str]) -> tuple[dict[str, object], Iterable[str]]:
        """For `hpctrain site new`: more keys, and what a person wants to know. Local.

        Raises:
            BackendError: it does not answer.
        """
