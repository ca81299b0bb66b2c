"""Divides the time before a job's limit among the wait for quiet, the last save and the requeue."""

from __future__ import annotations

from hpctrain.control.stop_request import walltime_safety_margin_s
from hpctrain.launch.own_checkpoints.integrity import QUIET_S

_MIN_REQUEUE_S = 5
_MAX_REQUEUE_S = 30
_MAX_SHARE = 0.75
"""The share of a short attempt that may go to its stop, so that it still trains."""


def get_requeue_s(lead_s: float) -> float:
    """Return the time that the job script needs before the limit. Local, pure."""
    return min(max(lead_s / 4, _MIN_REQUEUE_S), _MAX_REQUEUE_S)


def choose_save_s(lead_s: float, total_s: float) -> float:
    """Return the `save_s` that makes a stop begin early enough. Local, pure.

    A stop waits for a pause between saves, gives the program `lead_s`, and requeues the job.
    `walltime_safety_margin_s` leaves twice `save_s` and a reserve for that, and is inverted here.
    `total_s` is the attempt's whole time.
    """
    needed_s = lead_s + get_requeue_s(lead_s)
    if needed_s > _MAX_SHARE * total_s:
        return lead_s / 2  # too short an attempt for all three: leave only the lead
    # Wait for quiet as long as the whole stop fits into half of the attempt, and at least for two
    # quiet periods, but never for more than half of the lead.
    wait_s = min(lead_s / 2, max(total_s / 2 - needed_s, 2 * QUIET_S))
    margin_s = min(needed_s + wait_s, _MAX_SHARE * total_s)
    if margin_s > total_s / 2:
        return margin_s  # beyond half of the time, the rule reserves only one save
    reserve_s = walltime_safety_margin_s(save_s=0, poll_s=0, total_s=total_s)
    return max(margin_s - reserve_s, lead_s) / 2


def choose_quiet_end_s(lead_s: float, now_s: float, end_s: float) -> float:
    """Return how long to wait for quiet, if the program must have ended at `end_s`. Local, pure."""
    lead_start_s = end_s - lead_s
    latest_s = lead_start_s
    if lead_start_s < now_s + QUIET_S:
        # No time is left for both, and a running save matters more than the whole lead.
        latest_s = end_s
    return min(now_s + lead_s / 2, latest_s)
