"""Breaks down the time of each attempt, from the records of rank 0 and of the job script.

    job starts   process starts   first step        last progress   the job script has decided
        |---------- start-up ---------|-- steps, stalls, ... --|-- noticing a failure --|

After an attempt that has not failed, the last span counts as time outside steps.
"""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from pydantic import TypeAdapter

from hpctrain.runs.account.attempt_times import AttemptTimes, CheckpointTime
from hpctrain.runs.account.job_records import LaunchEnd, read_launch_ends
from hpctrain.runs.checkpoint.manifest import find_newest_step
from hpctrain.runs.lock.lease import find_lock_owner
from hpctrain.runs.node_hours import JobNodeUsage, read_attempt_files

PARTS = {
    "counted_steps": "steps that counted",
    "repeated_steps": "repeated steps",
    "startup": "start-up",
    "noticing_failures": "noticing failures",
    "checkpoints": "checkpoint stalls",
    "outside_steps": "outside steps",
}
"""The parts of an attempt's time, with their labels."""


@dataclass
class Attempt:
    """One launch of a run. Moments are Unix times, and durations are not multiplied by nodes."""

    job: str
    nodes: int
    """The nodes that trained."""
    spare_nodes: int
    began_s: float
    started_up_s: float
    kept_until_s: float
    """The steps after this moment were lost."""
    progress_s: float
    """The last progress of rank 0."""
    ended_s: float
    end: str
    """The reason why the attempt has ended, or "running"."""
    has_failed: bool
    is_end_known: bool
    """False if the attempt died without a recorded end, so that `ended_s` is its last heartbeat."""
    first_step: int | None = None
    last_step: int | None = None
    queue_s: float | None = 0.0
    """The time that the job waited in the queue; None if that was not measured."""
    seconds: dict[str, float] = field(default_factory=dict)
    """The duration of each of the `PARTS`."""
    step_parts: dict[str, float] = field(default_factory=dict)


@dataclass
class _Record:
    """Everything that was recorded of one attempt."""

    claim: int
    """The number of the attempt's lease on the run folder."""
    usage: JobNodeUsage
    times: AttemptTimes | None = None
    launch_end: LaunchEnd | None = None
    is_running: bool = False

    def shares_allocation(self, other: JobNodeUsage) -> bool:
        """Compare the job id and the start time, because a requeued job keeps its id."""
        return (self.usage.job, self.usage.began_s) == (other.job, other.began_s)


def read_attempts(run: Path) -> tuple[list[Attempt], list[JobNodeUsage]]:
    """Return a run's attempts, oldest first.

    The second result is the node usage of the attempts that recorded no breakdown of their time.

    Raises:
        NewerFormatError: A newer hpctrain wrote one of the records.
    """
    records, undivided = _read_records(run)
    attempts = [_divide_attempt(record) for record in records]
    for index in range(1, len(records)):
        _join_attempts(records[index - 1], attempts[index - 1], records[index], attempts[index])

    # An attempt's steps count up to the earliest step from which any later attempt has resumed.
    kept_step = math.inf
    if attempts and attempts[-1].has_failed:
        kept_step = find_newest_step(run / "checkpoints")
    for record, attempt in zip(reversed(records), reversed(attempts), strict=True):
        if record.times:
            _divide_steps(attempt, record.times, kept_step)
            kept_step = min(kept_step, record.times.first_step)
    return attempts, undivided


def _read_records(run: Path) -> tuple[list[_Record], list[JobNodeUsage]]:
    adapter = TypeAdapter(AttemptTimes)
    by_claim = {}
    for claim, (usage, times) in read_attempt_files(run).items():
        by_claim[claim] = _Record(claim, usage)
        with suppress(ValueError):  # the times may be missing or damaged
            by_claim[claim].times = adapter.validate_python(times)
    records = [record for record in by_claim.values() if record.times]
    undivided = [record.usage for record in by_claim.values() if not record.times]

    for end in read_launch_ends(run):
        record = by_claim.get(end.claim)
        if record and record.launch_end is None and record.shares_allocation(end.usage):
            record.launch_end = end
        else:
            # This launch ended before it could lock the run folder.
            records.append(_Record(end.claim, end.usage, launch_end=end))
    # A launch that never locked the folder carries the previous attempt's lease number; the stable
    # sort keeps it after that attempt.
    records.sort(key=lambda record: record.claim)
    if records and records[-1].launch_end is None:
        records[-1].is_running = find_lock_owner(run) is not None
    return records, undivided


def _divide_attempt(record: _Record) -> Attempt:
    """Break down an attempt's time outside its steps, as if it were its job's first attempt."""
    usage = record.usage
    launch_end = record.launch_end
    times = record.times
    if times is None:
        assert launch_end is not None
        times = AttemptTimes(launch_end.active_nodes, began_s=usage.seen_s, progress_s=usage.seen_s)
    began_s = times.began_s if times.follows_training else min(usage.began_s, times.began_s)
    seconds = dict.fromkeys(PARTS, 0.0)
    seconds["startup"] = times.began_s - began_s + times.seconds.get("startup", 0.0)
    seconds["checkpoints"] = times.seconds.get("checkpoints", 0.0)
    seconds["outside_steps"] = times.seconds.get("outside_steps", 0.0)

    has_failed = not times.outcome and not record.is_running
    ended_s = max(usage.seen_s, times.progress_s)
    end = times.outcome or "failed or was killed"
    if record.is_running:
        # The current phase is recorded only when it ends, so count up to the last progress.
        ended_s = times.progress_s
        end = times.outcome or "running"
    elif launch_end:
        ended_s = max(ended_s, launch_end.usage.seen_s)
        end = times.outcome or launch_end.reason or end
    last_part = "noticing_failures" if has_failed else "outside_steps"
    seconds[last_part] += ended_s - times.progress_s

    attempt = Attempt(
        job=usage.job,
        nodes=times.nodes,
        spare_nodes=max(usage.nodes - times.nodes, 0),
        began_s=began_s,
        started_up_s=began_s + seconds["startup"],
        kept_until_s=times.progress_s,
        progress_s=times.progress_s,
        ended_s=ended_s,
        end=end,
        has_failed=has_failed,
        is_end_known=not has_failed or launch_end is not None,
        seconds=seconds,
        step_parts=times.step_parts,
    )
    if usage.job and not times.follows_training:
        if times.submitted_s is None:
            attempt.queue_s = None
        else:
            attempt.queue_s = max(began_s - times.submitted_s, 0.0)
    return attempt


def _join_attempts(before: _Record, earlier: Attempt, after: _Record, later: Attempt) -> None:
    """Account for the time between two consecutive attempts, and update both in place.

    `before` is the record of the attempt `earlier`, and `after` is the record of `later`.
    """
    if not before.shares_allocation(after.usage):
        was_requeued = before.launch_end is not None and before.launch_end.requeues
        is_submitted_anew = later.queue_s is not None and later.job != earlier.job
        if was_requeued and not is_submitted_anew:
            later.queue_s = max(later.began_s - earlier.ended_s, 0.0)
        elif later.job and later.job == earlier.job:
            later.queue_s = None  # nobody recorded when the scheduler took the nodes back
        return

    later.queue_s = 0.0
    if after.times and after.times.follows_training:
        return
    if before.launch_end is None and after.times:
        # The job script recorded nothing, so the next process marks the end of this attempt.
        gap_s = max(after.times.began_s - earlier.ended_s, 0.0)
        earlier.ended_s += gap_s
        earlier.is_end_known = True
        if earlier.has_failed:
            earlier.seconds["noticing_failures"] += gap_s
    later.began_s = min(earlier.ended_s, later.started_up_s)
    later.seconds["startup"] = later.started_up_s - later.began_s


def _divide_steps(attempt: Attempt, times: AttemptTimes, kept_step: float) -> None:
    """Divide an attempt's steps into those up to `kept_step`, and those that were lost."""
    attempt.first_step = times.first_step
    attempt.last_step = times.last_step
    steps_s = times.seconds.get("steps", 0.0)
    if kept_step >= times.last_step:
        attempt.seconds["counted_steps"] = steps_s
        return
    start = CheckpointTime(times.first_step, steps_s=0.0, time_s=attempt.started_up_s)
    end = CheckpointTime(times.last_step, steps_s, times.progress_s)
    moments = [start, *times.checkpoints, end]
    # Find the last moment up to `kept_step` and the first one from it on; moments sort by step.
    # Normally both are the same checkpoint. If it was not recorded, the steps between these two
    # stay unexplained.
    kept = max((moment for moment in moments if moment.step <= kept_step), default=start)
    lost = min(moment for moment in moments if moment.step >= kept_step and moment >= kept)
    attempt.seconds["counted_steps"] = kept.steps_s
    attempt.seconds["repeated_steps"] = steps_s - lost.steps_s
    attempt.kept_until_s = kept.time_s
