"""Builds the table that compares runs, for the terminal and for the HTML report."""

from __future__ import annotations

import re
import shutil
import textwrap
from collections.abc import Mapping, Sequence
from itertools import groupby
from math import isfinite, nan

import numpy as np

from hpctrain.analysis.report.config_diff import differing_config_keys, format_setting
from hpctrain.analysis.report.run_history import (
    RunHistory,
    best_metric_reached_by_all,
    last_finite,
    lower_is_better,
)
from hpctrain.errors import UsageError
from hpctrain.runs.metrics.metrics_file import format_metric
from hpctrain.runs.text_escaping import escape_to_single_line
from hpctrain.runs.text_table import align_columns
from hpctrain.units import UNKNOWN, format_bytes, format_duration, join_truncated

_AFTER_KEY_DOT = re.compile(r"(?<=\.)(?=[a-z])")


def format_number(value: float) -> str:
    """Format a number with four significant digits, or in full if it is an integer. Pure."""
    if not isfinite(value):
        return UNKNOWN
    return f"{value:,.0f}" if value == round(value) and abs(value) < 1e12 else f"{value:,.4g}"


def format_metric_value(name: str, value: float) -> str:
    """Format a metric value for a table, with accuracy as a percentage. Pure."""
    is_percent = name == "accuracy" and isfinite(value)
    return format_metric(name, value) if is_percent else format_number(value)


def format_name_list(names: Sequence[str], limit: int = 20) -> str:
    """Join the first `limit` names with commas, and append how many more there are."""
    return join_truncated([escape_to_single_line(name) for name in names], limit)


def choose_comparison_metric(histories: Sequence[RunHistory], by: str = "") -> str:
    """Return the metric by which runs are compared. Pure.

    That is `by`; else the `evaluate.keep_best` that all runs share; else accuracy if all have one;
    else the loss.

    Raises:
        UsageError: No run has the metric `by`; the message lists the available ones.
    """
    best = {history.best_checkpoint_metric for history in histories}
    if by:
        names = list(dict.fromkeys(name for h in histories for name in (*h.metrics, *h.recorded)))
        if by.removeprefix("-") not in names:
            available = format_name_list(names) or "no validation or custom metrics"
            raise UsageError(f"--by {by}: there is no such metric; these runs have {available}")
        return by
    has_best = (h.best_checkpoint_metric.removeprefix("-") in h.metrics for h in histories)
    if len(best) == 1 and all(has_best):
        return best.pop()
    return "accuracy" if all("accuracy" in h.metrics for h in histories) else "loss"


def build_comparison_table(
    histories: Sequence[RunHistory], by: str = "", *, settings: bool = True
) -> tuple[list[str], list[list[str]]]:
    """Build a table that compares training runs, and return its headings and one row per run.

    A row has the run's name, last and best metrics, totals and the settings that differ.

    With several runs, it adds each one's cost to reach the best value that all reached. Pure.

    Args:
        histories: The runs.
        by: The metric to compare by, such as "-f1" if lower is better; "" for the default.
        settings: Include the differing settings.

    Raises:
        UsageError: No run has the metric `by`.
    """
    parts = [_best_metric_columns(histories), _run_totals_columns(histories)]
    metric = choose_comparison_metric(histories, by)
    if isfinite(target := best_metric_reached_by_all(histories, metric)):
        parts.append(_cost_columns(histories, metric, target))
    if settings:
        parts.append(settings_diff_columns(histories))
    heads = ["run", *(head for part in parts for head in part)]
    columns = [[history.name for history in histories]]
    for part in parts:
        columns.extend(part.values())
    rows = [[escape_to_single_line(cell) for cell in row] for row in zip(*columns, strict=True)]
    return [escape_to_single_line(head) for head in heads], rows


TableColumns = dict[str, list[str]]
"""Table columns: one cell per run, by heading."""


def settings_diff_columns(histories: Sequence[RunHistory]) -> TableColumns:
    """Return a table column for each setting in which the compared runs differ.

    A cell reads "0.1 -> 0.01" if the value changed during that run.
    """
    configs = [list(history.settings.values()) for history in histories]
    keys = differing_config_keys([cfg for attempts in configs for cfg in attempts])
    columns: TableColumns = {key: [] for key in keys}
    for key in keys:
        for attempts in configs:
            values = [format_setting(config.get(key)) for config in attempts]
            without_repeats = [value for value, _ in groupby(values)]
            columns[key].append(" -> ".join(without_repeats) or UNKNOWN)
    return columns


def _run_totals_columns(histories: Sequence[RunHistory]) -> TableColumns:
    last = [history.totals for history in histories]
    rates = [totals["samples_per_s"] for totals in last]
    return {
        "training": [format_duration(total["seconds"]) for total in last],
        "waiting": [_format_waiting_share(total) for total in last],
        "steps": [format_number(total["step"]) for total in last],
        "between nodes": [format_bytes(total["bytes_sent_inter"]) for total in last],
        "inside nodes": [format_bytes(total["bytes_sent_intra"]) for total in last],
        "samples": [format_number(total["samples"]) for total in last],
        "samples/s": [format_number(round(rate)) if isfinite(rate) else UNKNOWN for rate in rates],
    }


def _format_waiting_share(totals: Mapping[str, float]) -> str:
    """Format the share of the steps' time that went to exchanging gradients and synchronizing."""
    waits_s = [totals[name] for name in ("exchange_s", "sync_s") if isfinite(totals[name])]
    if not waits_s or not totals["seconds"] > 0:
        return UNKNOWN
    return f"{100 * sum(waits_s) / totals['seconds']:.0f} %"


def _falls_with_loss(histories: Sequence[RunHistory], name: str) -> bool:
    """Return True if a validation metric mostly moves with the loss, as an error does."""
    agreement = 0.0
    for history in histories:
        if {name, "loss"} <= history.evaluations.keys():
            changes = np.diff(history.evaluations[name]) * np.diff(history.evaluations["loss"])
            agreement += np.nansum(np.sign(changes))
    return agreement > 0


def _best_metric_columns(histories: Sequence[RunHistory]) -> TableColumns:
    """Return table columns with each run's last and best validation metrics, and its own ones."""
    metrics = list(dict.fromkeys(name for history in histories for name in history.metrics))
    # The metrics whose better direction is known; a leading "-" means that lower is better.
    ranked = ["-loss", "-rmse", "accuracy", *(h.best_checkpoint_metric for h in histories)]
    columns = {}
    for name in metrics:
        smallest = f"-{name}" in ranked or (lower_is_better(name) and name not in ranked)
        is_direction_known = smallest or name in ranked
        head = f"best {name}"
        if not is_direction_known:
            smallest = _falls_with_loss(histories, name)
            head = f"lowest {name}" if smallest else f"highest {name}"
        last = [last_finite(h.evaluations.get(name, np.empty(0))) for h in histories]
        columns[f"last {name}"] = [format_metric_value(name, value) for value in last]
        bests = (history.best_metric_value(name, smallest=smallest) for history in histories)
        columns[head] = [format_metric_value(name, value) for value in bests]
    if not metrics:  # only without validation metrics
        for name in ["loss", "accuracy"]:
            last = [last_finite(h.steps[name]) for h in histories]
            if any(map(isfinite, last)):
                columns[f"last {name}"] = [format_metric_value(name, value) for value in last]
    for name in dict.fromkeys(name for history in histories for name in history.recorded):
        last = [last_finite(h.recorded[name][1]) if name in h.recorded else nan for h in histories]
        head = f"last training {name}" if name in metrics else f"last {name}"
        columns[head] = [format_metric_value(name, value) for value in last]
    return columns


def _cost_columns(histories: Sequence[RunHistory], metric: str, target: float) -> TableColumns:
    """Return table columns with the steps, time and bytes each run took to reach a metric value."""
    name = metric.removeprefix("-")
    costs = [h.with_traffic_between_nodes().cost_to_reach(metric, target) or {} for h in histories]
    to = f"to {name} {format_metric_value(name, target)}"
    return {
        f"steps {to}": [format_number(cost.get("step", nan)) for cost in costs],
        f"time {to}": [format_duration(cost.get("seconds", nan)) for cost in costs],
        f"between nodes {to}": [format_bytes(1e9 * cost.get("gigabytes", nan)) for cost in costs],
    }


def format_text_table(heads: list[str], rows: list[list[str]], width: int | None = None) -> str:
    """Format the comparison table for a terminal, transposed if that takes fewer lines.

    Args:
        heads: The column headings.
        rows: One row of cells per run.
        width: The line width in characters; None: that of the terminal.
    """
    width = width or shutil.get_terminal_size().columns
    runs_as_columns = _wrap_table_columns([heads, *rows], width)
    if "" not in runs_as_columns:  # an empty line separates blocks, so this table is a single one
        return "\n".join(runs_as_columns)
    columns = dict(zip(heads, zip(*rows, strict=True), strict=True))
    same = {head: cells[0] for head, cells in columns.items() if len(set(cells)) == 1}
    common = [f"{head} {cell}" for head, cell in same.items() if cell != UNKNOWN]
    titled = [_column_with_heading(h, cells) for h, cells in columns.items() if h not in same]
    height = max(map(len, titled))
    padded = [[""] * (height - len(column)) + column for column in titled]
    runs_as_rows = _wrap_table_columns(padded, width)
    if common:
        runs_as_rows += ["", *textwrap.wrap(f"all runs: {', '.join(common)}", width)]
    return "\n".join(runs_as_columns if len(runs_as_columns) <= len(runs_as_rows) else runs_as_rows)


def _column_with_heading(head: str, cells: Sequence[str]) -> list[str]:
    """Return a column's cells under its heading, which is wrapped to the column's width."""
    # A line may break at a space, or after a dot in a key: "lr.base" gives "lr." and "base".
    tokens = [part for word in head.split() for part in _AFTER_KEY_DOT.split(word)]
    width = max(map(len, [*tokens, *cells]))
    lines = [""]
    for token in tokens:
        starts_word = bool(lines[-1]) and not lines[-1].endswith(".")
        between = " " if starts_word else ""
        if len(lines[-1] + between + token) <= width:
            lines[-1] += between + token
        else:
            lines.append(token)
    return [*lines, *cells]


def _wrap_table_columns(columns: Sequence[Sequence[str]], width: int) -> list[str]:
    """Lay out columns in blocks that fit `width`, repeating the first column in each block."""
    first, *others = columns
    lines: list[str] = []
    while others:
        count = 1
        while count < len(others) and _table_width([first, *others[: count + 1]]) <= width:
            count += 1
        shown = align_columns(list(zip(first, *others[:count], strict=True)), "<" + ">" * count)
        if lines:
            lines.append("")
        lines += [line for line in shown if line]
        others = others[count:]
    return lines


def _table_width(columns: Sequence[Sequence[str]]) -> int:
    return len("  ".join(max(column, key=len) for column in columns))
