"""Formats a run's account, which is the breakdown of its node-hours by activity.

The text appears in `hpctrain status`, in the summary at the end of training and in the report.
"""

from __future__ import annotations

from hpctrain.migrations.run_files import describe_earlier_times
from hpctrain.runs.account.attempts import PARTS
from hpctrain.runs.account.run_account import LABELS, RunAccount
from hpctrain.units import format_duration, format_node_hours

_MIN_UNEXPLAINED = 0.0005
"""Unexplained time below this share is left out, because it would be printed as 0.0%."""


def format_account(account: RunAccount) -> list[str]:
    """Return the lines of an account; none if the run has recorded no time. Pure."""
    lines = []
    if account.node_hours > 0:
        lines.append(format_headline(account))
    if account.trained_share is not None:
        for label, share, time in build_part_rows(account).values():
            lines.append(f"  {label:<18}  {share:>6}  {time:>8}".rstrip())
    return lines + list_remarks(account)


def format_headline(account: RunAccount) -> str:
    """Return a line with the run's node-hours and the share spent on training. Pure.

    The run must have at least one attempt.
    """
    count = len(account.attempts)
    attempts = "1 attempt" if count == 1 else f"{count} attempts"
    allocated = format_node_hours(3600 * account.node_hours)
    if account.trained_share is None:
        return f"{allocated} in {attempts}"
    return f"{account.trained_share:.0%} of {allocated} trained, in {attempts}"


def build_part_rows(account: RunAccount) -> dict[str, tuple[str, str, str]]:
    """Return the label, the share of the node-hours and the wall time of each part. Pure.

    Parts that took no time are left out.
    """
    rows = {}
    for name, node_hours in account.parts.items():
        share = node_hours / account.node_hours
        if share <= 0 or (name == "unexplained" and share < _MIN_UNEXPLAINED):
            continue
        time = ""
        if name in PARTS:
            time = format_duration(sum(attempt.seconds[name] for attempt in account.attempts))
        rows[name] = LABELS[name], f"{share:.1%}", time
    return rows


def list_remarks(account: RunAccount) -> list[str]:
    """Return the sentences that follow the parts, including what was not measured. Pure."""
    remarks = [
        _describe_steps(account),
        _describe_queue(account),
        _describe_unknown_ends(account),
        describe_earlier_times(account.earlier_releases),
        account.largest_loss,
    ]
    return [remark for remark in remarks if remark]


def _describe_steps(account: RunAccount) -> str:
    if not account.parts["counted_steps"] and not account.parts["repeated_steps"]:
        return ""
    texts = []
    for name, share in account.step_shares.items():
        texts.append(f"{name} not measured" if share is None else f"{name} {share:.0%}")
    return f"Within steps: {', '.join(texts)}."


def _describe_queue(account: RunAccount) -> str:
    n_unknown = sum(attempt.queue_s is None for attempt in account.attempts)
    texts = []
    if account.queue_s:
        texts.append(format_duration(account.queue_s))
    if n_unknown:
        texts.append(f"not measured before {n_unknown} attempt(s)")
    return f"Waiting in the queue: {'; '.join(texts)}." if texts else ""


def _describe_unknown_ends(account: RunAccount) -> str:
    count = sum(not attempt.is_end_known for attempt in account.attempts)
    if not count:
        return ""
    return f"The time after the last heartbeat of {count} failed attempt(s) was not measured."
