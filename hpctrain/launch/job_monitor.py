"""Monitors and stops a run and its batch jobs from a login node, without loading torch or MPI."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path

from hpctrain.errors import UsageError
from hpctrain.runs import status_text
from hpctrain.runs.metrics.jsonl import parse_json_line
from hpctrain.runs.metrics.metrics_file import drop_mistyped_fields
from hpctrain.runs.metrics.reverse_line_reader import read_lines_reversed
from hpctrain.runs.nested_runs import find_current_training
from hpctrain.runs.schedulers.base import Scheduler
from hpctrain.runs.schedulers.commands import try_query_scheduler
from hpctrain.runs.schedulers.registry import SCHEDULERS, detect_scheduler
from hpctrain.runs.status import RunStatus, is_running, read_status
from hpctrain.runs.text_escaping import escape_to_single_line

_SPARKLINE_BARS = "▁▂▃▄▅▆▇█"
_MAX_SCANNED_ROWS = 2_000
"""Number of recent metrics rows to read, so that a refresh takes no longer on a long run."""


def render_live_status_screen(run: Path, *, width: int = 60) -> tuple[str, bool]:
    """Render a training run's status, loss curve and queue state as text, for `hpctrain watch`.

    It also returns whether the run or its batch job is still active.

    Args:
        run: The run folder, which is only read.
        width: Width of the loss sparkline, in characters.

    Raises:
        UsageError: There is neither such a run nor a pending job for it; lists similar runs.
    """
    status = read_status(run)
    queue_state = _query_queue_state(run, status)
    try:
        lines = [status_text.format_status(run)]
    except UsageError:
        if not queue_state:
            raise
        return _format_pending_job(run, queue_state), True
    resume_hint = "the same command" if status_text.is_custom_loop_run(run) else "--resume auto"
    losses, last_message = _read_recent_losses(run / "metrics.jsonl")
    if curve := format_sparkline(losses, width):
        lines.append(f"\nloss  {curve}  {losses[0]:.4g} to {losses[-1]:.4g}")
    if last_message:
        lines.append(f"last message: {last_message}")
    if queue_state:
        lines.append(f"queue: {queue_state}")
    alive = status is None or is_running(status)
    if alive is None and queue_state == "":
        lines.append(f"queue: its job is gone, so the run has died; {resume_hint} resumes it")
        alive = False
    may_be_alive = alive is not False  # None means that it is unknown
    return "\n".join(lines), may_be_alive or bool(queue_state)


def describe_run_or_pending_job(run: Path, describe: Callable[[], str]) -> str:
    """Return a text about a training run, or its batch job's queue state if it has not started.

    `describe` produces the text for a run that exists.

    Raises:
        UsageError: `describe` finds no run, and no job for it is pending.
    """
    try:
        return describe()
    except UsageError:
        queue_state = None if read_status(run) else _query_queue_state(run, None)
        if not queue_state:
            raise
        return _format_pending_job(run, queue_state)


def _format_pending_job(run: Path, queue_state: str) -> str:
    folder = escape_to_single_line(run)
    return f"run    {folder}\nstate  its job has not begun yet\nqueue: {queue_state}"


def stop_run(run: Path, *, force: bool = False) -> str:
    """Request a checkpoint and stop of a run, cancel its pending jobs, and return a message.

    With `force`, the run ends at once, without the checkpoint.

    Raises:
        UsageError: There is nothing to stop, or a pending job may or may not belong to this run;
            the message then gives the command that cancels it.
    """
    scheduler, cluster = _find_scheduler(run)
    name = find_job_name(run)
    canceled = []
    if scheduler and name:
        pending = scheduler.list_pending_jobs(name, cluster)
        jobs = [job for job in pending if job.writes_to_run_folder(run)]
        for job in jobs:
            if try_query_scheduler(*scheduler.cancel_command(job.id, job.cluster)) is not None:
                canceled.append(job.id)
    messages = [f"{run}: its job {id_} waited in the queue and is canceled" for id_ in canceled]
    current = find_current_training(run)
    status = read_status(current)
    if canceled and (not status or status.job_id in canceled):
        return "\n".join(messages)
    try:
        return "\n".join([*messages, status_text.request_stop(current, force=force)])
    except UsageError as error:
        if messages:
            return "\n".join(messages)
        complete = status and status.state == "complete"
        queue_state = None if complete else _query_queue_state(run, status)
        if not queue_state or not scheduler:
            raise
        job_id = queue_state.split()[0]
        cancel = " ".join(scheduler.cancel_command(job_id, cluster))
        if not status:
            remedy = f"`{cancel}` takes it out of the queue"
            raise UsageError(f"{run}: its job has not begun yet; {remedy}") from None
        raise UsageError(
            f"{error}. But a queued job will resume it: `{cancel}` cancels that job"
        ) from None


def format_sparkline(values: Sequence[float], width: int) -> str:
    """Draw values as a sparkline of at most `width` bucket means; "" for fewer than two.

    Pure.
    """
    if len(values) < 2:
        return ""
    count = min(width, len(values))
    edges = [len(values) * part // count for part in range(count + 1)]
    means = [sum(values[a:b]) / (b - a) for a, b in zip(edges, edges[1:], strict=False)]
    low, high = min(means), max(means)
    scale = (len(_SPARKLINE_BARS) - 1) / (high - low) if high > low else 0.0
    return "".join(_SPARKLINE_BARS[round((mean - low) * scale)] for mean in means)


def find_job_name(run: Path) -> str:
    """Return the job name that `hpctrain submit` used for a run, or "" if it did not submit it.

    The name comes from the job folder NAME.job, which is next to the run folder or in ./runs. The
    run folder's name may have a suffix, such as a seed.
    """
    folder = _find_job_folder(run)
    return folder.stem if folder else ""


def _find_job_folder(run: Path) -> Path | None:
    """Find the folder NAME.job that holds a training run's batch scripts and job logs.

    Of several, it returns the one whose NAME is the longest prefix of the run folder's name.
    """
    folders = [path for parent in (run.parent, Path("runs")) for path in parent.glob("*.job")]
    # The run is called NAME, or NAME-SUFFIX.
    matches = [path for path in folders if f"{run.name}-".startswith(f"{path.stem}-")]
    return max(matches, key=lambda path: len(path.stem), default=None)


def _find_scheduler(run: Path) -> tuple[Scheduler | None, str]:
    """Return the batch scheduler (SLURM or PBS) and the cluster that a run was submitted to.

    Both are read from the run's newest job script. Without one, this machine's scheduler is used.
    """
    folder = _find_job_folder(run)
    scripts = sorted(folder.glob("job-*.sh")) if folder else []
    try:
        lines = scripts[-1].read_text(errors="replace").splitlines() if scripts else []
    except OSError:  # another user's script, which is private if it may hold passwords
        lines = []
    directives = "\n".join(line for line in lines if line.startswith(("#SBATCH", "#PBS")))
    # A login node may have the commands of both schedulers; the detection then prefers SLURM.
    scheduler = SCHEDULERS["pbs"] if directives.startswith("#PBS") else detect_scheduler()
    cluster = scheduler.parse_cluster_name(directives) if scheduler else ""
    return scheduler, cluster


def _query_queue_state(run: Path, status: RunStatus | None) -> str | None:
    """Query the scheduler for the state of the run's current job, or else of its next job.

    Returns "" if no such job is in the queue, and None if the scheduler cannot be queried.
    """
    scheduler, cluster = _find_scheduler(run)
    name = find_job_name(run)
    if not scheduler:
        return None
    job_id = status.job_id if status else None
    queue_state = scheduler.describe_job(job_id, cluster=cluster) if job_id else None
    if queue_state or not name or (status and status.state == "complete"):
        return queue_state
    # A follow-up job, or one that is still pending, can only be found by its name.
    return scheduler.describe_job(name=name, cluster=cluster) or queue_state


def _read_recent_losses(metrics_path: Path) -> tuple[list[float], str]:
    """Read the most recent losses, oldest first, and the last message from a metrics file."""
    losses: deque[float] = deque()
    last_message = ""
    try:
        for index, (_, raw) in enumerate(read_lines_reversed(metrics_path)):
            row = drop_mistyped_fields(parse_json_line(raw)) or {}
            if row.get("kind") == "step" and row.get("loss") is not None:
                losses.appendleft(row["loss"])
            elif row.get("kind") == "note" and not last_message:
                last_message = escape_to_single_line(row.get("text"))
            if index > _MAX_SCANNED_ROWS:
                break
    except OSError:
        pass  # the metrics file does not exist yet
    return list(losses), last_message
