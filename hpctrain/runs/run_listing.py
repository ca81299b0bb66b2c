"""The table of all runs in a folder that `hpctrain status` prints. Imports no torch or MPI."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from hpctrain.errors import HpctrainError
from hpctrain.runs.discovery import runs_below
from hpctrain.runs.lock.lease import CLAIMS, holder_of
from hpctrain.runs.metrics.jsonl import parse
from hpctrain.runs.metrics.metrics_file import checked
from hpctrain.runs.metrics.reverse_reader import newest_first
from hpctrain.runs.schedulers.base import InQueue
from hpctrain.runs.schedulers.registry import here
from hpctrain.runs.status import Status, is_running, read_status
from hpctrain.runs.status_text import age_text
from hpctrain.runs.text_escaping import one_line
from hpctrain.units import UNKNOWN

HEADS = ("state", "step", "loss", "held-out", "job", "updated", "run")
"""The column titles. The run's name comes last, so that a long name shifts no other column."""
_SIGNS = ("status.json", CLAIMS)
_SILENT_S = 600.0
"""The age at which a status counts as stale. A running job rewrites it every few seconds."""
_LOOKED_AT_BYTES = 1 << 16
"""The bytes read from the end of each metrics.jsonl; few, so that listing 500 runs is fast."""

_Line = tuple[float, tuple[str, ...]]


def listing(root: Path) -> str:
    """Format a table of the runs below a folder and of queued new runs, newest first. Local.

    The state "silent" marks a run on another host whose status is stale. Returns "" if the folder
    is itself a run or contains none.
    """
    if any((root / marker).exists() for marker in _SIGNS):
        return ""
    scheduler = here()
    queue = scheduler.mine() if scheduler else []
    runs = runs_below(root, *_SIGNS)
    lines = [line for run in runs if (line := _line(run, queue))]
    lines += _not_begun(root, queue, runs)
    if not lines:
        return ""
    rows = [HEADS, *(tuple(map(one_line, cells)) for _, cells in sorted(lines, reverse=True))]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(_aligned(cells, widths) for cells in rows)


def _aligned(cells: Sequence[str], widths: Sequence[int]) -> str:
    state, *numbers, run = cells
    aligned = (text.rjust(width) for text, width in zip(numbers, widths[1:], strict=False))
    return "  ".join([state.ljust(widths[0]), *aligned, run])


def _line(run: Path, queue: Iterable[InQueue]) -> _Line | None:
    """Return the time of a run's last update and its table cells, or None if it is not a run."""
    try:
        status = read_status(run)
    except HpctrainError:  # a newer hpctrain wrote it
        return (run / "status.json").stat().st_mtime, ("newer", *[UNKNOWN] * 5, str(run))
    if status is None:
        owner = holder_of(run)
        starting = ("starting", *[UNKNOWN] * 3, (owner.job_id or UNKNOWN) if owner else "", "now")
        return (time.time(), (*starting, str(run))) if owner else None
    jobs = {job.id: job for job in queue if status.job_id == job.id or job.name == run.name}
    state = _state(status, jobs.get(status.job_id or ""))
    pending = [job.id for job in jobs.values() if job.state == "waiting" and state != "running"]
    training, held_out = _losses(run / "metrics.jsonl")
    job = f"{pending[0]} waits" if pending else status.job_id or UNKNOWN
    age = f"{age_text(status.updated_s)} ago"
    return status.updated_s, (state, f"{status.step:,}", training, held_out, job, age, str(run))


def _state(status: Status, job: InQueue | None) -> str:
    """Return the state to display, which is "killed" or "silent" if "running" is out of date."""
    alive = is_running(status)
    if status.state != "running" or alive:
        return status.state
    if alive is False or (job and job.state == "waiting"):
        return "killed"
    is_recent = time.time() - status.updated_s < _SILENT_S
    return "running" if is_recent or job else "silent"


def _losses(metrics_path: Path) -> tuple[str, str]:
    """Return the last training and validation loss, if they are near the end of metrics.jsonl."""
    losses: dict[str, str] = {}
    try:
        for _, raw in newest_first(metrics_path, b'"loss"', _LOOKED_AT_BYTES):
            line = checked(parse(raw)) or {}
            if line.get("loss") is not None:
                losses.setdefault(line["kind"], f"{line['loss']:.4g}")
            if len(losses) == 2:
                break
    except OSError:
        pass  # killed before its first line
    return losses.get("step", UNKNOWN), losses.get("eval", UNKNOWN)


def _not_begun(root: Path, queue: Sequence[InQueue], runs: Sequence[Path]) -> list[_Line]:
    """Return rows for queued jobs that will start a new run here (they have a NAME.job folder)."""
    started = {run.name for run in runs}
    waiting = {
        job.name: job.id for job in queue if job.state == "waiting" and job.name not in started
    }
    return [
        (time.time(), ("waiting", *[UNKNOWN] * 3, job_id, UNKNOWN, str(root / name)))
        for name, job_id in waiting.items()
        if (root / f"{name}.job").is_dir()
    ]
