"""A run and its jobs, as a person at a login node follows and stops them. No torch, no MPI."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path

from hpctrain.errors import UsageError
from hpctrain.runs import status_text
from hpctrain.runs.metrics.jsonl import parse
from hpctrain.runs.metrics.metrics_file import checked
from hpctrain.runs.metrics.reverse_reader import newest_first
from hpctrain.runs.schedulers.base import Scheduler
from hpctrain.runs.schedulers.commands import glance
from hpctrain.runs.schedulers.registry import SCHEDULERS, here
from hpctrain.runs.status import Status, is_running, read_status
from hpctrain.runs.text_escaping import one_line

_BARS = "▁▂▃▄▅▆▇█"
_LOOKED_AT = 2_000
"""Lines of the record: a glance must not take longer on a long run."""


def frame(run: Path, *, width: int = 60) -> tuple[str, bool]:
    """What there is to see now, and whether more may come. Local; changes nothing.

    Args:
        run: The run folder.
        width: Of the curve, in characters.

    Raises:
        UsageError: there is no run, and no job of that name waits; names those nearby.
    """
    found = read_status(run)
    queued = _queued(run, found)
    try:
        lines = [status_text.status(run)]
    except UsageError:
        if not queued:
            raise
        return _not_begun(run, queued), True
    again = "the same command" if status_text.is_script(run) else "--resume auto"
    losses, remark = _recent(run / "metrics.jsonl")
    if curve := sparkline(losses, width):
        lines.append(f"\nloss  {curve}  {losses[0]:.4g} to {losses[-1]:.4g}")
    if remark:
        lines.append(f"last remark: {remark}")
    if queued:
        lines.append(f"queue: {queued}")
    alive = found is None or is_running(found)
    if alive is None and queued == "":
        lines.append(f"queue: its job is gone, and the run with it; {again} goes on")
        alive = False
    return "\n".join(lines), alive is not False or bool(queued)


def unless_waiting(run: Path, look: Callable[[], str]) -> str:
    """What `look` says of a run, or that its job has not begun yet. Local.

    Raises:
        UsageError: `look` finds no run, and no job of that name waits.
    """
    try:
        return look()
    except UsageError:
        queued = None if read_status(run) else _queued(run, None)
        if not queued:
            raise
        return _not_begun(run, queued)


def _not_begun(run: Path, queued: str) -> str:
    return f"run    {one_line(run)}\nstate  its job has not begun yet\nqueue: {queued}"


def stop(run: Path) -> str:
    """Ask a run to save and stop, and cancel a job that waits to train it; in words. Local.

    Raises:
        UsageError: there is nothing to stop, or it cannot be told whether a waiting job is this
            run's; names the command that cancels that.
    """
    (scheduler, cluster), name = _scheduler_of(run), job_name(run)
    gone = []
    if scheduler and name:
        jobs = [job for job in scheduler.waiting(name, cluster) if job.trains(run)]
        cancelled = (glance(*scheduler.cancel(job.id, job.cluster)) for job in jobs)
        gone = [job.id for job, said in zip(jobs, cancelled, strict=True) if said is not None]
    said = [f"{run}: its job {job_id} waited in the queue and is cancelled" for job_id in gone]
    found = read_status(run)
    if gone and (not found or found.job_id in gone):
        return "\n".join(said)
    try:
        return "\n".join([*said, status_text.stop(run)])
    except UsageError as error:
        if said:
            return "\n".join(said)
        queued = None if found and found.state == "complete" else _queued(run, found)
        if not queued or not scheduler:
            raise
        cancel = " ".join(scheduler.cancel(queued.split()[0], cluster))
        if not found:
            raise UsageError(
                f"{run}: its job has not begun yet; `{cancel}` takes it out of the queue"
            ) from None
        raise UsageError(f"{error}. But a job waits to train it: `{cancel}` ends that") from None


def sparkline(values: Sequence[float], width: int) -> str:
    """The means of at most `width` parts as bars; "" for fewer than two values. Local, pure."""
    if len(values) < 2:
        return ""
    count = min(width, len(values))
    cuts = [len(values) * part // count for part in range(count + 1)]
    means = [sum(values[a:b]) / (b - a) for a, b in zip(cuts, cuts[1:], strict=False)]
    low, high = min(means), max(means)
    scale = (len(_BARS) - 1) / (high - low) if high > low else 0.0
    return "".join(_BARS[round((mean - low) * scale)] for mean in means)


def job_name(run: Path) -> str:
    """What `hpctrain submit` called the jobs of a run; "" where it did not submit them. Local.

    Their scripts lie in NAME.job: beside the run, whose name may end in a seed, or in ./runs.
    """
    found = _job_folder(run)
    return found.stem if found else ""


def _job_folder(run: Path) -> Path | None:
    folders = [path for place in (run.parent, Path("runs")) for path in place.glob("*.job")]
    fitting = [path for path in folders if f"{run.name}-".startswith(f"{path.stem}-")]
    return max(fitting, key=lambda path: len(path.stem), default=None)


def _scheduler_of(run: Path) -> tuple[Scheduler | None, str]:
    """Return the scheduler and the cluster of the run's newest job script, else this machine's."""
    folder = _job_folder(run)
    scripts = sorted(folder.glob("job-*.sh")) if folder else []
    try:
        lines = scripts[-1].read_text(errors="replace").splitlines() if scripts else []
    except OSError:  # a colleague's, who may have put passwords into it
        lines = []
    directives = "\n".join(line for line in lines if line.startswith(("#SBATCH", "#PBS")))
    # A login node may have the commands of both; `here` then prefers SLURM.
    scheduler = SCHEDULERS["pbs"] if directives.startswith("#PBS") else here()
    return scheduler, scheduler.cluster(directives) if scheduler else ""


def _queued(run: Path, found: Status | None) -> str | None:
    """What the scheduler says of the job that trains a run or will; see `Scheduler.queued`."""
    (scheduler, cluster), name = _scheduler_of(run), job_name(run)
    if not scheduler:
        return None
    job_id = found.job_id if found else None
    queued = scheduler.queued(job_id, cluster=cluster) if job_id else None
    if queued or not name or (found and found.state == "complete"):
        return queued
    # A job that continues this one, or has not begun it, is known by its name alone.
    return scheduler.queued(name=name, cluster=cluster) or queued


def _recent(record: Path) -> tuple[list[float], str]:
    """The last losses, oldest first, and the last remark."""
    losses: deque[float] = deque()
    remark = ""
    try:
        for number, (_, raw) in enumerate(newest_first(record)):
            line = checked(parse(raw)) or {}
            if line.get("kind") == "step" and line.get("loss") is not None:
                losses.appendleft(line["loss"])
            elif line.get("kind") == "note" and not remark:
                remark = one_line(line.get("text"))
            if number > _LOOKED_AT:
                break
    except OSError:
        pass  # the first line is still to come
    return list(losses), remark
