"""Sums a run's attempts into one account of its node-hours, and names its largest overhead."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from hpctrain.runs.account.attempts import PARTS, Attempt, read_attempts
from hpctrain.runs.account.job_records import read_launch_ends
from hpctrain.runs.account.unaccounted_times import read_unaccounted_times
from hpctrain.runs.status import read_status
from hpctrain.runs.status_text import is_custom_loop_run

LABELS = PARTS | {"spare_nodes": "idle spare nodes", "unexplained": "unexplained"}
STEP_PARTS = ("input", "communication", "computing")
_HOUR_S = 3600
_MIN_OVERHEAD = 0.05
"""An overhead of at most this share of the node-hours gets no advice."""
_ADVICE = {
    "repeated_steps": "save more often, with {every}",
    "startup": "every attempt pays it",
    "noticing_failures": "a shorter {abort} ends a hung attempt sooner",
    "checkpoints": "save less often, with {every}",
    "outside_steps": "{evaluate}",
    "spare_nodes": (
        "use --min-nodes in place of --spare, unless the run needs a fixed number of ranks "
        "(ZeRO, FSDP1, partitioned data)"
    ),
    "input": "load more batches ahead, with {workers}",
    "communication": 'send fewer bits, with exchange.wire_dtype = "auto", or use rarer [[sync]]',
}
_CONFIGURED_SETTINGS = {
    "every": "checkpoint.every_s",
    "abort": "watchdog.abort_s",
    "evaluate": "evaluate less often, with evaluate.every_epochs",
    "workers": "data.workers or data.prefetch",
}
_SCRIPT_SETTINGS = {
    "every": "every=",
    "abort": "abort_s=",
    "evaluate": "evaluate and log less often in your loop",
    "workers": "the DataLoader's num_workers",
}


@dataclass(frozen=True)
class RunAccount:
    """Where the node-hours of a run went. The fields are the keys of `hpctrain status --json`."""

    node_hours: float
    """The allocation of the `attempts`, including spare nodes."""
    trained_share: float | None
    """The share of the node-hours in steps whose results were kept; None if no steps were measured.
    """
    parts: dict[str, float]
    """The node-hours of each of the `LABELS`."""
    step_shares: dict[str, float | None]
    """The share of each of the `STEP_PARTS` in the time of steps; None if it was not measured."""
    queue_s: float
    """The measured time in the queue."""
    largest_loss: str
    """A sentence that names the largest overhead and its remedy; "" if it is small."""
    attempts: list[Attempt]
    earlier_releases: dict[str, float]
    """The times of the attempts that recorded no breakdown. No other field includes them."""


def read_account(run: Path, *, reads_metrics: bool = True) -> RunAccount:
    """Return the account of a run, which may still be running.

    Args:
        run: The run folder.
        reads_metrics: False to leave out the times that only metrics.jsonl has, which is slow.

    Raises:
        NewerFormatError: A newer hpctrain wrote one of the records.
    """
    attempts, undivided = read_attempts(run)
    parts = dict.fromkeys(LABELS, 0.0)
    node_hours = 0.0
    for attempt in attempts:
        hours = (attempt.ended_s - attempt.began_s) / _HOUR_S
        node_hours += hours * (attempt.nodes + attempt.spare_nodes)
        parts["spare_nodes"] += hours * attempt.spare_nodes
        for name, seconds in attempt.seconds.items():
            parts[name] += seconds * attempt.nodes / _HOUR_S
    parts["unexplained"] = max(node_hours - sum(parts.values()), 0.0)

    step_shares = _find_step_shares(attempts)
    status = read_status(run)
    # The steps of a program that writes its own checkpoints are not measured.
    is_measured = node_hours > 0 and (status is None or status.own_checkpoint is None)
    largest_loss = _describe_largest_overhead(run, attempts, node_hours, parts, step_shares)
    unaccounted = read_unaccounted_times(run, attempts, undivided, reads_metrics=reads_metrics)
    return RunAccount(
        node_hours=node_hours,
        trained_share=parts["counted_steps"] / node_hours if is_measured else None,
        parts=parts,
        step_shares=step_shares,
        queue_s=sum(attempt.queue_s or 0.0 for attempt in attempts),
        largest_loss=largest_loss if is_measured else "",
        attempts=attempts,
        earlier_releases=unaccounted,
    )


def _find_step_shares(attempts: Sequence[Attempt]) -> dict[str, float | None]:
    part_s: dict[str, float] = defaultdict(float)
    total_s: dict[str, float] = defaultdict(float)
    for attempt in attempts:
        for name, seconds in attempt.step_parts.items():
            part_s[name] += attempt.nodes * seconds
            total_s[name] += attempt.nodes * attempt.step_parts.get("total", 0.0)
    return {name: part_s[name] / total_s[name] if total_s[name] else None for name in STEP_PARTS}


def _describe_largest_overhead(
    run: Path,
    attempts: Sequence[Attempt],
    node_hours: float,
    parts: dict[str, float],
    step_shares: dict[str, float | None],
) -> str:
    overheads = {name: hours for name, hours in parts.items() if name in _ADVICE}
    labels = LABELS | {"outside_steps": "time outside steps"}
    for name in ("input", "communication"):
        overheads[name] = (step_shares[name] or 0.0) * parts["counted_steps"]
        labels[name] = f"waiting for {name}"
    name = max(overheads, key=overheads.__getitem__)
    if node_hours <= 0 or overheads[name] <= _MIN_OVERHEAD * node_hours:
        return ""
    settings = _SCRIPT_SETTINGS if is_custom_loop_run(run) else _CONFIGURED_SETTINGS
    advice = _ADVICE[name].format_map(settings)
    if name == "communication" and all(attempt.nodes == 1 for attempt in attempts):
        advice = "on one node, ranks mostly wait for each other, and compression does not help"
    if name == "startup" and any(end.hit_time_limit for end in read_launch_ends(run)):
        advice += ", so give a long run a longer --time"
    return f"The largest overhead is {labels[name]} ({overheads[name] / node_hours:.0%}): {advice}."
