"""Divides the time before a job's limit among the wait for quiet, the last save and the requeue."""

from __future__ import annotations

from hpctrain.control.stop_request import walltime_safety_margin_s
from hpctrain.launch.own_checkpoints.integrity import QUIET_S

_MAX_SHARE = 0.75
"""The share of a short attempt that may go to its stop, so that it still trains."""


def get_requeue_s(lead_s: float) -> float:
    """Return the time that the job script needs before the limit. Local, pure."""
    return min(max(lead_s / 4, 5), 30)


def choose_save_s(lead_s: float, total_s: float) -> float:
    """Return the `save_s` with which the deadline rule puts the wait ahead of the lead.

    `total_s` is the attempt's whole time. `control/stop_request.py` has the rule. Local, pure.
    """
    needed_s = lead_s + get_requeue_s(lead_s)
    if needed_s > _MAX_SHARE * total_s:
        return lead_s / 2
    wait_s = min(lead_s / 2, max(total_s / 2 - needed_s, 2 * QUIET_S))
    margin_s = min(needed_s + wait_s, _MAX_SHARE * total_s)
    if margin_s > total_s / 2:
        return margin_s  # beyond half of the time, the rule reserves only one save
    reserve_s = walltime_safety_margin_s(0, 0, total_s)
    return max(margin_s - reserve_s, lead_s) / 2


def choose_quiet_end_s(lead_s: float, now_s: float, end_s: float) -> float:
    """Return how long to wait for quiet, if the program must have ended at `end_s`. Local, pure."""
    lead_start_s = end_s - lead_s
    # If no time is left for both, a running save matters more than the whole lead.
    return min(now_s + lead_s / 2, lead_start_s if lead_start_s >= now_s + QUIET_S else end_s)
