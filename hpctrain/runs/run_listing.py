"""`hpctrain status` without a run: all runs of a folder, a line each. No torch, no MPI."""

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
"""The name is last: a long one then moves no column."""
_SIGNS = ("status.json", CLAIMS)
_SILENT_S = 600.0
"""A run that goes on writes its status every few seconds."""
_LOOKED_AT_BYTES = 1 << 16
"""Of a record: 500 runs must not take long."""

_Line = tuple[float, tuple[str, ...]]


def listing(place: Path) -> str:
    """All runs below a folder, and jobs that will begin one; the newest first. Local.

    "silent" is a run of another host that has long given no sign of life. "" for a folder that is a
    run itself, or has none.
    """
    if any((place / sign).exists() for sign in _SIGNS):
        return ""
    scheduler = here()
    queue = scheduler.mine() if scheduler else []
    runs = runs_below(place, *_SIGNS)
    lines = [line for run in runs if (line := _line(run, queue))]
    lines += _not_begun(place, queue, runs)
    if not lines:
        return ""
    rows = [HEADS, *(tuple(map(one_line, cells)) for _, cells in sorted(lines, reverse=True))]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(_aligned(cells, widths) for cells in rows)


def _aligned(cells: Sequence[str], widths: Sequence[int]) -> str:
    state, *numbers, run = cells
    told = (text.rjust(width) for text, width in zip(numbers, widths[1:], strict=False))
    return "  ".join([state.ljust(widths[0]), *told, run])


def _line(run: Path, queue: Iterable[InQueue]) -> _Line | None:
    """When a run was last heard of, and its cells; None for what is no run."""
    try:
        found = read_status(run)
    except HpctrainError:  # of a newer hpctrain
        return (run / "status.json").stat().st_mtime, ("newer", *[UNKNOWN] * 5, str(run))
    if found is None:
        holder = holder_of(run)
        told = ("starting", *[UNKNOWN] * 3, (holder.job_id or UNKNOWN) if holder else "", "now")
        return (time.time(), (*told, str(run))) if holder else None
    jobs = {job.id: job for job in queue if found.job_id == job.id or job.name == run.name}
    state = _state(found, jobs.get(found.job_id or ""))
    waits = (
        [job.id for job in jobs.values() if job.state == "waiting"] if state != "running" else []
    )
    training, held_out = _losses(run / "metrics.jsonl")
    job = f"{waits[0]} waits" if waits else found.job_id or UNKNOWN
    cells = (
        state,
        f"{found.step:,}",
        training,
        held_out,
        job,
        f"{age_text(found.updated_s)} ago",
        str(run),
    )
    return found.updated_s, cells


def _state(found: Status, job: InQueue | None) -> str:
    alive = is_running(found)
    if found.state != "running" or alive:
        return found.state
    if alive is False or (job and job.state == "waiting"):
        return "killed"
    heard = time.time() - found.updated_s < _SILENT_S
    return "running" if heard or job else "silent"


def _losses(record: Path) -> tuple[str, str]:
    """Of the last step and of the last evaluation, where they are near the end."""
    found: dict[str, str] = {}
    try:
        for _, raw in newest_first(record, b'"loss"', _LOOKED_AT_BYTES):
            line = checked(parse(raw)) or {}
            if line.get("loss") is not None:
                found.setdefault(line["kind"], f"{line['loss']:.4g}")
            if len(found) == 2:
                break
    except OSError:
        pass  # killed before its first line
    return found.get("step", UNKNOWN), found.get("eval", UNKNOWN)


def _not_begun(place: Path, queue: Sequence[InQueue], runs: Sequence[Path]) -> list[_Line]:
    """Jobs that wait to begin a run here: `hpctrain submit` left NAME.job."""
    begun = {run.name for run in runs}
    waiting = {
        job.name: job.id for job in queue if job.state == "waiting" and job.name not in begun
    }
    return [
        (time.time(), ("waiting", *[UNKNOWN] * 3, job_id, UNKNOWN, str(place / name)))
        for name, job_id in waiting.items()
        if (place / f"{name}.job").is_dir()
    ]
