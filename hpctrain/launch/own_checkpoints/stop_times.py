"""Schedules the stop of a program before the job's time limit.

A stop has three parts: waiting for a pause between saves ("quiet"), the time that the program gets
to save after its signal (the "lead", `--signal-lead`), and requeueing the job.
"""

from __future__ import annotations

from hpctrain.control.stop_request import walltime_safety_margin_s
from hpctrain.launch.own_checkpoints.integrity import QUIET_S

_MIN_REQUEUE_S = 5
_MAX_REQUEUE_S = 30
_MAX_SHARE = 0.75
"""The largest share of a short attempt that stopping may take; the rest is for training."""


def get_requeue_s(lead_s: float) -> float:
    """Return the time that the job script needs before the limit. Pure."""
    return min(max(lead_s / 4, _MIN_REQUEUE_S), _MAX_REQUEUE_S)


def choose_save_s(lead_s: float, total_s: float) -> float:
    """Return the `save_s` that makes a stop begin early enough. Pure.

    A stop waits for a pause between saves, gives the program `lead_s`, and requeues the job.
    `walltime_safety_margin_s` leaves twice `save_s` and a reserve for that, and is inverted here.
    `total_s` is the attempt's whole time.
    """
    needed_s = lead_s + get_requeue_s(lead_s)
    if needed_s > _MAX_SHARE * total_s:
        return lead_s / 2  # the attempt is too short for all three parts, so reserve only the lead
    # Wait for quiet as long as the whole stop fits into half of the attempt, and at least for two
    # quiet periods, but never for more than half of the lead.
    wait_s = min(lead_s / 2, max(total_s / 2 - needed_s, 2 * QUIET_S))
    margin_s = min(needed_s + wait_s, _MAX_SHARE * total_s)
    if margin_s > total_s / 2:
        # Above half of the total time, `walltime_safety_margin_s` reserves `save_s` only once.
        return margin_s
    reserve_s = walltime_safety_margin_s(save_s=0, poll_s=0, total_s=total_s)
    return max(margin_s - reserve_s, lead_s) / 2


def choose_quiet_end_s(lead_s: float, now_s: float, end_s: float) -> float:
    """Return when to stop waiting for quiet, if the program must end by `end_s`. Pure."""
    lead_start_s = end_s - lead_s
    latest_s = lead_start_s
    if lead_start_s < now_s + QUIET_S:
        # There is no time for both the wait and the full lead. Shorten the lead rather than
        # interrupt a running save.
        latest_s = end_s
    return min(now_s + lead_s / 2, latest_s)
