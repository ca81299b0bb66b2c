"""Reads what is known about the attempts that recorded no breakdown of their time."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hpctrain.migrations.run_files import convert_metric_times
from hpctrain.runs.account.attempts import Attempt
from hpctrain.runs.metrics.jsonl import parse_json_line
from hpctrain.runs.metrics.metrics_file import drop_mistyped_fields
from hpctrain.runs.metrics.reverse_line_reader import read_lines_reversed
from hpctrain.runs.metrics.run_totals import read_time_and_bytes_totals
from hpctrain.runs.node_hours import JobNodeUsage, sum_node_seconds
from hpctrain.runs.status_text import read_last_step


def read_unaccounted_times(
    run: Path, later: Sequence[Attempt], undivided: Sequence[JobNodeUsage], *, reads_metrics: bool
) -> dict[str, float]:
    """Return the recorded times, under "node_hours" and the keys of `convert_metric_times`.

    Args:
        run: The run folder.
        later: The attempts that recorded a breakdown of their time.
        undivided: The allocations of the other attempts.
        reads_metrics: False to return only the node-hours.
    """
    times = {"node_hours": sum_node_seconds(undivided) / 3600}
    first_steps = [attempt.first_step for attempt in later if attempt.first_step is not None]
    last_step = min(first_steps) if first_steps else read_last_step(run)
    if reads_metrics and last_step:
        metrics = run / "metrics.jsonl"
        before_s = later[0].began_s if later else math.inf
        totals = read_time_and_bytes_totals(metrics, last_step)
        times |= convert_metric_times(totals, lambda name: _sum_field(metrics, name, before_s))
    return {name: value for name, value in times.items() if value}


def _sum_field(metrics: Path, name: str, before_s: float) -> float:
    total = 0.0
    with suppress(OSError):  # the run folder may have no metrics file
        for _, raw in read_lines_reversed(metrics, f'"{name}"'.encode()):
            line = drop_mistyped_fields(parse_json_line(raw)) or {}
            if (line.get("time_s") or 0.0) < before_s:
                total += line.get(name) or 0.0
    return total
