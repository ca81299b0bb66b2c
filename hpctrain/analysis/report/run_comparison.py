"""The table that compares runs, for the terminal and for the page."""

from __future__ import annotations

import re
import shutil
import textwrap
from collections.abc import Sequence
from itertools import groupby
from math import isfinite, nan

from hpctrain.analysis.report.config_diff import differing, shown_setting
from hpctrain.analysis.report.run_history import History, common_target, last_known
from hpctrain.errors import UsageError
from hpctrain.runs.metrics.metrics_file import shown
from hpctrain.runs.text_escaping import one_line
from hpctrain.units import UNKNOWN, size_text, time_text


def figure(value: float) -> str:
    """Four digits, or all of a whole number. Local, pure."""
    if not isfinite(value):
        return UNKNOWN
    return f"{value:,.0f}" if value == round(value) and abs(value) < 1e12 else f"{value:,.4g}"


def measured(name: str, value: float) -> str:
    """A number of evaluations: an accuracy in per cent. Local, pure."""
    return shown(name, value) if name == "accuracy" and isfinite(value) else figure(value)


def listed(names: Sequence[str], most: int = 20) -> str:
    """Return the first names, and how many follow. Local."""
    more = f" and {len(names) - most:,} more" if len(names) > most else ""
    return ", ".join(map(one_line, names[:most])) + more


def target_metric(histories: Sequence[History], by: str = "") -> str:
    """What the runs are compared by: `by`, else what all of them keep the best of, else accuracy.

    Where not all have an accuracy it is the loss. Local, pure.

    Raises:
        UsageError: no run has numbers called `by`; names those that there are.
    """
    kept = {history.keep_best for history in histories}
    if by:
        names = list(dict.fromkeys(name for h in histories for name in (*h.metrics, *h.recorded)))
        if by.removeprefix("-") not in names:
            raise UsageError(f"--by {by}: these runs have {listed(names) or 'no such numbers'}")
        return by
    if len(kept) == 1 and all(
        one.removeprefix("-") in h.metrics for one in kept for h in histories
    ):
        return kept.pop()
    return "accuracy" if all("accuracy" in h.metrics for h in histories) else "loss"


def compare(
    histories: Sequence[History], by: str = "", *, settings: bool = True
) -> tuple[list[str], list[list[str]]]:
    """Return headings and a row for each run: its name, results, totals, and settings that differ.

    With several runs also what each took to the best value that all of them reached. Local, pure.

    Args:
        histories: The runs.
        by: The number whose value that is, "-f1" where less is better; "": see `target_metric`.
        settings: Whether the settings are included.

    Raises:
        UsageError: as `target_metric`.
    """
    parts = [_results(histories), _totals(histories)]
    metric = target_metric(histories, by)
    if isfinite(target := common_target(histories, metric)):
        parts.append(_costs(histories, metric, target))
    if settings:
        parts.append(differing_settings(histories))
    heads = ["run", *(head for part in parts for head in part)]
    columns = [[history.name for history in histories], *(c for p in parts for c in p.values())]
    rows = [[one_line(cell) for cell in row] for row in zip(*columns, strict=True)]
    return [one_line(head) for head in heads], rows


Part = dict[str, list[str]]
"""Heading -> what stands there for each run."""


def differing_settings(histories: Sequence[History]) -> Part:
    """Return the settings that differ; "0.1 -> 0.01" where a run changed one. Local."""
    told = [list(history.settings.values()) for history in histories]
    keys = differing([one for attempts in told for one in attempts])
    return {
        key: [
            " -> ".join(value for value, _ in groupby(shown_setting(one.get(key)) for one in run))
            or UNKNOWN
            for run in told
        ]
        for key in keys
    }


def _totals(histories: Sequence[History]) -> Part:
    last = [history.totals for history in histories]
    rates = [totals["samples_per_s"] for totals in last]
    return {
        "steps": [figure(one["step"]) for one in last],
        "samples": [figure(one["samples"]) for one in last],
        "training": [time_text(one["seconds"]) for one in last],
        "samples/s": [figure(round(rate)) if isfinite(rate) else UNKNOWN for rate in rates],
        "sent": [size_text(1e9 * one["gigabytes"]) for one in last],
    }


def _results(histories: Sequence[History]) -> Part:
    """The best of what evaluations gave, and the last of what scripts recorded."""
    metrics = list(dict.fromkeys(name for history in histories for name in history.metrics))
    wanted = ["-loss", "-rmse", "accuracy", *(history.keep_best for history in histories)]
    found = {}
    for name in metrics:
        least = f"-{name}" in wanted
        head = f"{'best' if least or name in wanted else 'highest'} {name}"
        found[head] = [measured(name, h.extreme(name, smallest=least)) for h in histories]
    for name in [] if metrics else ["loss", "accuracy"]:  # else of the held-out set
        last = [last_known(h.steps[name]) for h in histories]
        if any(map(isfinite, last)):
            found[f"last {name}"] = [measured(name, value) for value in last]
    for name in dict.fromkeys(name for history in histories for name in history.recorded):
        last = [last_known(h.recorded[name][1]) if name in h.recorded else nan for h in histories]
        found[f"last {name}"] = [measured(name, value) for value in last]
    return found


def _costs(histories: Sequence[History], metric: str, target: float) -> Part:
    """What each run took to a value."""
    name = metric.removeprefix("-")
    there = [history.reached(metric, target) or {} for history in histories]
    to = f"to {name} {measured(name, target)}"
    return {
        f"steps {to}": [figure(one.get("step", nan)) for one in there],
        f"time {to}": [time_text(one.get("seconds", nan)) for one in there],
        f"sent {to}": [size_text(1e9 * one.get("gigabytes", nan)) for one in there],
    }


def as_text(heads: list[str], rows: list[list[str]], width: int | None = None) -> str:
    """The table in lines that fit: a column for each run, or a line where that is shorter. Local.

    Args:
        heads: Of `compare`.
        rows: Of `compare`.
        width: In characters; None: that of the terminal.
    """
    width = width or shutil.get_terminal_size().columns
    by_run = _blocks([heads, *rows], width)
    if "" not in by_run:
        return "\n".join(by_run)
    columns = dict(zip(heads, zip(*rows, strict=True), strict=True))
    same = {head: cells[0] for head, cells in columns.items() if len(set(cells)) == 1}
    told = [f"{head} {cell}" for head, cell in same.items() if cell != UNKNOWN]
    titled = [_titled(head, cells) for head, cells in columns.items() if head not in same]
    most = max(map(len, titled))
    by_line = _blocks([[""] * (most - len(column)) + column for column in titled], width)
    if told:
        by_line += ["", *textwrap.wrap(f"all runs: {', '.join(told)}", width)]
    return "\n".join(by_run if len(by_run) <= len(by_line) else by_line)


def _titled(head: str, cells: Sequence[str]) -> list[str]:
    """A column below its heading, which takes several lines where the cells are short."""
    words = re.sub(r"\.(?=[a-z])", ". ", head).split()
    width = max(map(len, [*words, *cells]))
    lines = [""]
    for word in words:
        between = "" if lines[-1].endswith(".") or not lines[-1] else " "
        if len(lines[-1] + between + word) <= width:
            lines[-1] += between + word
        else:
            lines.append(word)
    return [*lines, *cells]


def _blocks(columns: Sequence[Sequence[str]], width: int) -> list[str]:
    """Lines with as many columns as fit, the first one always; below a blank line the others."""
    first, *others = [[c.rjust(max(map(len, column))) for c in column] for column in columns]
    first = [cell.strip().ljust(len(cell)) for cell in first]
    lines: list[str] = []
    while others:
        count = 1
        while count < len(others) and _wide([first, *others[: count + 1]]) <= width:
            count += 1
        shown = ["  ".join(row).rstrip() for row in zip(first, *others[:count], strict=True)]
        lines += [*([""] if lines else []), *(line for line in shown if line)]
        others = others[count:]
    return lines


def _wide(columns: Sequence[Sequence[str]]) -> int:
    return sum(len(column[0]) + 2 for column in columns) - 2
