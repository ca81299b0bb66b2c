"""Diagnose a stall from the ranks' heartbeats: which ranks wait, and for which others.

This is the part of the stall watchdog that needs no threads and no communication.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from hpctrain.transport.topology import format_ranks
from hpctrain.units import join_truncated

MAX_MISSED_BEATS = 4
"""Number of heartbeat intervals without a heartbeat after which a rank is unresponsive."""
_MAX_LINES = 6
"""The most lines on missing ranks in a report."""
_MAX_HOSTS = 3


@dataclass(frozen=True)
class RankProgressStatus:
    """A rank's current training step, phase and line of code, used to diagnose a hung job.

    Every rank sends it to rank 0 in a periodic heartbeat message.
    """

    step: int
    """The training step, or -1 before the first one."""
    phase: str
    """Phase of the step, such as "exchange", or a startup activity, such as "reading the data"."""
    bucket: int
    """Index of the gradient bucket being waited for, or -1."""
    idle_s: float
    """Seconds since the rank's main thread last made progress."""
    waits: bool
    """True if the main thread is inside a communication call."""
    at: str
    """File, line and function that the main thread is executing."""
    wait_s: float = 0.0
    """Seconds that a script's rank has spent in its present collective of hpctrain, if any."""
    has_ended: bool = False
    """True if the rank has reached the end of its script."""
    lifeless_s: float = 0.0
    """Seconds without activity, once they reach half of the stall limit; 0 after the last step."""

    @property
    def phase_and_step_text(self) -> str:
        """Where the rank is in training, as text for messages: "in compute of step 7"."""
        if self.step < 0:
            return f"in the start ({self.phase})" if self.phase else "in the start"
        return f"in {self.phase} of step {self.step}"


@dataclass(frozen=True)
class LastHeartbeat:
    """The latest progress message that rank 0 received from a rank, and how long ago it came."""

    status: RankProgressStatus | None
    """The status, or None if the rank has not sent one yet."""
    age_s: float
    """Seconds since the heartbeat was received."""

    @property
    def seconds_since_progress(self) -> float:
        """Seconds since the rank last made known progress in training.

        This is the idle time that it reported, plus the age of that report.
        """
        return self.age_s + (self.status.idle_s if self.status is not None else 0.0)


@dataclass(frozen=True)
class StallReport:
    """Report of a hung training job: a message that names the stuck ranks, and the duration."""

    message: str
    duration_s: float
    """Seconds for which the run has made no progress."""
    key: tuple[object, ...]
    """Identity of the stall: it stays equal while the same ranks are stuck at the same points."""


def diagnose_stall(
    heartbeats: Sequence[LastHeartbeat],
    *,
    hosts: Sequence[str],
    bucket_names: Sequence[str],
    warn_s: float,
    heartbeat_s: float,
    asynchronous: bool = False,
) -> StallReport | None:
    """Detect from the ranks' progress messages whether the job hangs, and who holds it up.

    The report names the ranks that wait, and the missing ranks that they wait for.

    A rank is missing if it is unresponsive, is not inside a communication call, or waits in an
    earlier step or bucket than others.

    Returns:
        None while some rank has made progress within `warn_s`. In `asynchronous` training, every
        rank that is not waiting for others must have made progress, but only from the first step
        on: before it, a rank may be idle while another one prepares something, such as a file.
    """
    silent = [beat.age_s > MAX_MISSED_BEATS * heartbeat_s for beat in heartbeats]
    waits = {
        rank: beat.status
        for rank, beat in enumerate(heartbeats)
        if beat.status is not None and beat.status.waits and not silent[rank]
    }
    idle_s = [beat.seconds_since_progress for beat in heartbeats]
    stalled_s = min(idle_s)
    if asynchronous and any(beat.status and beat.status.step >= 0 for beat in heartbeats):
        busy = [seconds for rank, seconds in enumerate(idle_s) if rank not in waits]
        stalled_s = max([stalled_s, *busy])
    if stalled_s < warn_s:
        return None
    stalled = [rank for rank, seconds in enumerate(idle_s) if seconds >= warn_s]
    positions = [(waits[rank].step, waits[rank].bucket) for rank in stalled if rank in waits]
    furthest = max(positions, default=None)
    waiting: dict[tuple[str, int], list[int]] = defaultdict(list)
    missing: list[int] = []
    for rank in stalled:
        status = waits.get(rank)
        if status is not None and (status.step, status.bucket) == furthest:
            waiting[status.phase_and_step_text, status.bucket].append(rank)
        else:
            missing.append(rank)

    lines = [f"no progress for {stalled_s:.0f} s"]
    if len(stalled) < len(heartbeats):
        lines[0] += f" on {len(stalled)} of {len(heartbeats)} ranks"
    for (where, bucket), ranks in waiting.items():
        since_s = max(idle_s[rank] for rank in ranks)
        position = where + _format_bucket_label(bucket, bucket_names)
        lines.append(f"  waiting: {format_ranks(ranks)} {position} for {since_s:.0f} s")
    if missing and waiting:
        lines[0] += f": {len(stalled) - len(missing)} rank(s) wait for {len(missing)}"
    lines += [f"  {line}" for line in _describe_missing(missing, heartbeats, silent, hosts)]
    if not missing:
        lines.append("  no rank is missing: the network or the communication library has stalled")
    elif not waiting and len(heartbeats) > 1:
        lines.append("  no rank is seen waiting for another")
    key = (tuple(missing), tuple((status, tuple(ranks)) for status, ranks in waiting.items()))
    return StallReport("\n".join(lines), stalled_s, key)


def _describe_missing(
    missing: Sequence[int],
    heartbeats: Sequence[LastHeartbeat],
    silent: Sequence[bool],
    hosts: Sequence[str],
) -> Iterator[str]:
    """Yield one line for all missing ranks at the same place.

    Unresponsive ranks come first, and then the smallest groups, which are the likeliest cause.
    """
    groups: dict[tuple[object, ...], list[int]] = defaultdict(list)
    for rank in missing:
        status = heartbeats[rank].status
        place: tuple[str, ...] = ()
        if status:
            line = "" if silent[rank] else status.at
            place = (status.phase_and_step_text, line)
        groups[place].append(rank)
    ordered = sorted(groups.values(), key=lambda ranks: (not silent[ranks[0]], len(ranks)))
    prefix = "missing: " if len(hosts) > 1 else ""
    # If not all groups fit, the last line sums up the rest.
    n_shown = _MAX_LINES if len(ordered) <= _MAX_LINES else _MAX_LINES - 1
    for ranks in ordered[:n_shown]:
        names = list(dict.fromkeys(hosts[rank] for rank in ranks))
        state = _describe_state([heartbeats[rank] for rank in ranks], silent[ranks[0]])
        yield f"{prefix}{format_ranks(ranks)} ({join_truncated(names, _MAX_HOSTS)}) {state}"
    if others := ordered[n_shown:]:
        yield f"{prefix}{sum(map(len, others))} more ranks at {len(others)} other places"


def _describe_state(beats: Sequence[LastHeartbeat], silent: bool) -> str:
    """Describe the common position of these ranks, and the longest time spent there."""
    status = beats[0].status
    age_s = max(beat.age_s for beat in beats)
    has, does = ("has", "does") if len(beats) == 1 else ("have", "do")
    if status is None:
        return f"{has} not answered since the start, {age_s:.0f} s ago"
    where = status.phase_and_step_text
    if silent:
        return f"{does} not answer since {age_s:.0f} s; last seen {where}"
    idle_s = max(beat.seconds_since_progress for beat in beats)
    return f"{where} for {idle_s:.0f} s, at {status.at}"


def _format_bucket_label(bucket: int, names: Sequence[str]) -> str:
    return f", bucket {bucket} ({names[bucket]})" if 0 <= bucket < len(names) else ""
