"""Parses a metrics.jsonl of up to a million lines into arrays, in parallel if it is large."""

from __future__ import annotations

import multiprocessing
import os
from array import array
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from math import nan
from operator import itemgetter
from pathlib import Path

import numpy as np

from hpctrain.host.exit_handlers import exit_with_parent
from hpctrain.redaction import redact_text
from hpctrain.runs.metrics.jsonl import Line, parse_json_line
from hpctrain.runs.metrics.metrics_file import drop_mistyped_fields
from hpctrain.runs.size_limited_read import read_lines

STEP_FIELDS = (
    "step", "samples", "epoch", "attempt", "time_s", "loss", "accuracy", "lr", "batch_global",
    "step_s", "compute_s", "exchange_s", "sync_s", "input_s", "bytes_sent_intra",
    "bytes_sent_inter", "density", "samples_per_s", "bs_bound", "bs_low", "bs_high",
    "batch_suggested", "loss_from_step", "loss_to_step",
)  # fmt: skip
_FIELDS_OF = itemgetter(*STEP_FIELDS)
_ROWS_PER_ARRAY = 10_000
_PART_BYTES = 64 << 20
"""Minimum bytes per process; below that, starting a process costs more than it saves."""
_MAX_PROCESSES = 4
"""Upper limit on parser processes, because login nodes are shared."""


Series = dict[str, tuple["array[float]", "array[float]"]]


@dataclass
class ParsedMetrics:
    """The parsed contents of a metrics.jsonl, grouped by kind of row.

    Attributes:
        steps: The step rows, in chunks (n, len(STEP_FIELDS)) float64; NaN for a missing field.
        sync_metrics: (steps, values) of each [[sync]] statistic, by RULE.NAME.
        metrics: (steps, values) of each metric that a custom loop passed to `record`.
        evaluations: The evaluation rows.
        totals: The rows written at the end of each attempt.
        notes: (step, text) of each note.
        changes: The notes that report changed settings.
    """

    steps: list[np.ndarray] = field(default_factory=list)
    sync_metrics: Series = field(default_factory=dict)
    metrics: Series = field(default_factory=dict)
    evaluations: list[Line] = field(default_factory=list)
    totals: list[Line] = field(default_factory=list)
    notes: list[tuple[int, str]] = field(default_factory=list)
    changes: list[tuple[int, str]] = field(default_factory=list)

    def extend(self, later: ParsedMetrics) -> None:
        """Append the metrics parsed from the next part of the file."""
        self.steps += later.steps
        self.evaluations += later.evaluations
        self.totals += later.totals
        self.notes += later.notes
        self.changes += later.changes
        pairs = (self.sync_metrics, later.sync_metrics), (self.metrics, later.metrics)
        for ours, theirs in pairs:
            for name, (steps, values) in theirs.items():
                known_steps, known_values = ours.setdefault(name, (array("d"), array("d")))
                known_steps.extend(steps)
                known_values.extend(values)


def read_metrics_file(path: Path) -> ParsedMetrics:
    """Parse all complete lines of a metrics.jsonl, using several processes if it is large.

    Raises:
        OSError: the file cannot be read.
    """
    size = path.stat().st_size
    count = min(size // _PART_BYTES, len(os.sched_getaffinity(0)), _MAX_PROCESSES)
    if count < 2:
        return _parse_metrics_chunk(path, 0, size)
    cuts = [size * number // count for number in range(count + 1)]
    with make_process_pool(count) as pool:
        parts = list(pool.map(_parse_metrics_chunk, [path] * count, cuts[:-1], cuts[1:]))
    for later in parts[1:]:
        parts[0].extend(later)
    return parts[0]


def make_process_pool(count: int) -> ProcessPoolExecutor:
    """Return a pool of spawned processes that exit whenever this process does."""
    context = multiprocessing.get_context("spawn")
    return ProcessPoolExecutor(count, mp_context=context, initializer=exit_with_parent)


def float_or_nan(value: object) -> float:
    """Convert a JSON value to float, or to NaN if it is not a usable number. Pure."""
    # The bound excludes inf, and integers that are too large for a float.
    return float(value) if isinstance(value, int | float) and abs(value) < 1e300 else nan


def _parse_metrics_chunk(path: Path, start: int, stop: int) -> ParsedMetrics:
    """Parse the metrics rows that begin in the byte range [start, stop)."""
    parsed = ParsedMetrics()
    rows = []
    with open(path, "rb") as file:
        file.seek(max(start - 1, 0))
        lines = read_lines(file)
        offset = 0
        if start:  # skip the rest of the line that began in the previous chunk
            offset = start - 1 + len(next(lines, b""))
        for raw in lines:
            if offset >= stop:
                break
            offset += len(raw)
            if (line := parse_json_line(raw)) is None:
                continue
            kind = line.get("kind")
            if kind == "step":
                rows.append(_extract_step_fields(line))
                if len(rows) == _ROWS_PER_ARRAY:
                    parsed.steps.append(_rows_to_array(rows))
                    rows = []
                _append_metric_values(parsed.sync_metrics, line, "sync")
                _append_metric_values(parsed.metrics, line, "metrics")
            elif (line := drop_mistyped_fields(line)) is None:
                continue
            elif kind == "eval":
                parsed.evaluations.append(line)
            elif kind == "totals":
                parsed.totals.append(line)
            elif kind == "note":
                note = int(line.get("step") or 0), redact_text(str(line.get("text")))
                parsed.notes.append(note)
                if line.get("settings"):
                    parsed.changes.append(note)
    parsed.steps.append(_rows_to_array(rows))
    return parsed


def _append_metric_values(series: Series, line: Line, name: str) -> None:
    """Append each metric in a log row's nested dict `name` to that metric's (steps, values)."""
    entries = line.get(name)
    if not isinstance(entries, dict):
        return
    for key, value in entries.items():
        steps, values = series.setdefault(key, (array("d"), array("d")))
        steps.append(float_or_nan(line.get("step")))
        values.append(float_or_nan(value))


def _extract_step_fields(line: Line) -> tuple[object, ...]:
    try:
        return tuple(_FIELDS_OF(line))
    except KeyError:  # a custom training loop logs fewer fields
        return tuple(line.get(name) for name in STEP_FIELDS)


def _rows_to_array(rows: list[tuple[object, ...]]) -> np.ndarray:
    shape = (len(rows), len(STEP_FIELDS))
    try:
        return np.array(rows, float).reshape(shape)  # None becomes NaN
    except (TypeError, ValueError, OverflowError):
        return np.array([[float_or_nan(value) for value in row] for row in rows]).reshape(shape)
