"""Stores a job's failure counts and progress across restarts, requeues and follow-up jobs."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from hpctrain.errors import check_format_version
from hpctrain.migrations.run_files import upgrade_job_history
from hpctrain.runs.checkpoint.atomic_io import write_atomic

_FORMAT = 3


@dataclass(frozen=True)
class History:
    """The earlier attempts since a person submitted the job script."""

    attempt: int = 0
    """The number of the latest attempt that has begun."""
    code: str = ""
    """The archive of the frozen code that all attempts run, if any."""
    failures: int = 0
    """The number of failures since the last new checkpoint."""
    progress: int = 0
    """The highest `Attempt.progress` so far."""
    free_attempts: int = 0
    """The attempts that by default do not count toward the limit, because they made progress."""
    idle_time_limits: int = 0
    """The number of time limits since the last progress."""
    needs_all_nodes: bool = False
    """True once the run is known not to resume on fewer nodes."""
    steps_to_pass: dict[str, int] = field(default_factory=dict)
    """For each retried error, the step that a checkpoint must exceed before it is retried again."""
    exceptions: list[str] = field(default_factory=list)
    """The errors that were retried, each with its step."""
    node_failures: dict[str, int] = field(default_factory=dict)
    """How often each node has failed."""
    suspects: list[str] = field(default_factory=list)
    """The nodes on which a GPU's kernel has failed, which the program may have caused."""
    positions: dict[str, list[int]] = field(default_factory=dict)
    """`OwnProgress.positions`, for a program with its own checkpoints."""


def read_history(path: Path) -> History | None:
    """Read a job's history, or return None if it has none.

    Raises:
        OSError: The file system has failed.
    """
    try:
        content = json.loads(path.read_bytes())
    except FileNotFoundError:
        return None
    check_format_version(content.pop("format"), _FORMAT, path)
    return History(**upgrade_job_history(content))


def write_history(path: Path, history: History) -> None:
    """Write a job's history atomically."""
    content = {"format": _FORMAT, **asdict(history)}
    path.parent.mkdir(parents=True, exist_ok=True)  # --dry-run prints a script without a folder
    write_atomic(path, json.dumps(content, indent=1).encode())
