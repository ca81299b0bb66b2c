"""The table of all runs in a folder that `hpctrain status` prints. Imports no torch or MPI."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from hpctrain.errors import HpctrainError
from hpctrain.runs.find_runs import find_run_folders
from hpctrain.runs.lock.lease import LEASES_DIR, find_lock_owner
from hpctrain.runs.metrics.jsonl import parse_json_line
from hpctrain.runs.metrics.metrics_file import drop_mistyped_fields
from hpctrain.runs.metrics.reverse_line_reader import read_lines_reversed
from hpctrain.runs.schedulers.base import QueuedJob
from hpctrain.runs.schedulers.registry import detect_scheduler
from hpctrain.runs.status import RunStatus, is_running, read_status
from hpctrain.runs.status_text import format_age
from hpctrain.runs.text_escaping import escape_to_single_line
from hpctrain.runs.text_table import align_columns
from hpctrain.units import UNKNOWN

_COLUMNS = ("state", "step", "loss", "validation", "job", "updated", "run")
"""The column titles. The run's name comes last, so that a long name shifts no other column."""
_RUN_MARKERS = ("status.json", LEASES_DIR)
_STALE_AFTER_S = 600.0
"""The age at which a status counts as stale. A running job rewrites it every few seconds."""
_TAIL_BYTES = 1 << 16
"""The bytes read from the end of each metrics.jsonl; few, so that listing 500 runs is fast."""

_Row = tuple[float, tuple[str, ...]]
"""The Unix time of a run's last update, by which rows are sorted, and its cells."""


def format_run_table(root: Path) -> str:
    """Format the table of training runs that `hpctrain status` prints for a folder.

    It lists the runs below the folder and new runs whose job is still queued, newest first.

    The state "silent" marks a run on another host whose status is stale. Returns "" if the folder
    is itself a run or contains none.
    """
    if any((root / marker).exists() for marker in _RUN_MARKERS):
        return ""
    scheduler = detect_scheduler()
    queue = scheduler.list_user_jobs() if scheduler else []
    runs = find_run_folders(root, *_RUN_MARKERS)
    lines = [line for run in runs if (line := _build_run_table_row(run, queue))]
    lines += _queued_job_rows(root, queue, runs)
    if not lines:
        return ""
    lines.sort(reverse=True)
    rows = [_COLUMNS, *(tuple(map(escape_to_single_line, cells)) for _, cells in lines)]
    return "\n".join(align_columns(rows, "<>>>>><"))


def _build_run_table_row(run: Path, queue: Iterable[QueuedJob]) -> _Row | None:
    """Build one training run's row of the `hpctrain status` table, with its last update time.

    Returns None if the folder does not hold a run.
    """
    try:
        status = read_status(run)
    except HpctrainError:  # a newer hpctrain wrote it
        return (run / "status.json").stat().st_mtime, _cells_without_metrics(run, "newer")
    if status is None:
        owner = find_lock_owner(run)
        if owner is None:
            return None
        return time.time(), _cells_without_metrics(run, "starting", owner.job_id or UNKNOWN, "now")
    jobs = {job.id: job for job in queue if status.job_id == job.id or job.name == run.name}
    state = _infer_run_state(status, jobs.get(status.job_id or ""))
    pending = [job.id for job in jobs.values() if job.state == "waiting" and state != "running"]
    training, held_out = _read_last_losses(run / "metrics.jsonl")
    job = status.job_id or UNKNOWN
    if pending:
        job = f"{pending[0]} waits"
    age = f"{format_age(status.updated_s)} ago"
    return status.updated_s, (state, f"{status.step:,}", training, held_out, job, age, str(run))


def _cells_without_metrics(
    run: Path, state: str, job: str = UNKNOWN, updated: str = UNKNOWN
) -> tuple[str, ...]:
    """Return the `_COLUMNS` of a run whose step and losses are unknown."""
    return state, UNKNOWN, UNKNOWN, UNKNOWN, job, updated, str(run)


def _infer_run_state(status: RunStatus, job: QueuedJob | None) -> str:
    """Work out which state to show for a training run, whose status.json may be out of date.

    If the file says "running", the result is "killed" when the process is gone, and "silent" when
    it cannot be checked and has not updated the file for long.
    """
    alive = is_running(status)
    if status.state != "running" or alive:
        return status.state
    if alive is False or (job and job.state == "waiting"):
        return "killed"
    is_recent = time.time() - status.updated_s < _STALE_AFTER_S
    return "running" if is_recent or job else "silent"


def _read_last_losses(metrics_path: Path) -> tuple[str, str]:
    """Return the last training and validation loss, if they are near the end of metrics.jsonl."""
    losses: dict[str, str] = {}
    with suppress(OSError):  # the run may have been killed before it logged any metrics
        for _, raw in read_lines_reversed(metrics_path, b'"loss"', _TAIL_BYTES):
            line = drop_mistyped_fields(parse_json_line(raw)) or {}
            if line.get("loss") is not None:
                losses.setdefault(line["kind"], f"{line['loss']:.4g}")
            if len(losses) == 2:  # both the training and the validation loss were found
                break
    return losses.get("step", UNKNOWN), losses.get("eval", UNKNOWN)


def _queued_job_rows(root: Path, queue: Sequence[QueuedJob], runs: Sequence[Path]) -> list[_Row]:
    """Return rows of the `hpctrain status` table for batch jobs that have no run folder yet.

    Only jobs that will start a new training run in `root` count; they have a NAME.job folder there.
    """
    started = {run.name for run in runs}
    # A job array's running tasks have rows of their own, so the array itself needs none.
    arrays = {run.parent.name for run in runs}
    jobs = {
        job.name: job
        for job in queue
        if job.name not in started and (job.state == "waiting" or job.name not in arrays)
    }
    return [
        (time.time(), _cells_without_metrics(root / name, job.state, job.id))
        for name, job in jobs.items()
        if (root / f"{name}.job").is_dir()
    ]
