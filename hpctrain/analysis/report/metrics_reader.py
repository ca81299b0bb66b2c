"""A record of up to a million lines as arrays: parts of a long one are parsed side by side."""

from __future__ import annotations

import multiprocessing
import os
import threading
from array import array
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from math import nan
from operator import itemgetter
from pathlib import Path

import numpy as np

from hpctrain.runs.bounded_read import read_lines
from hpctrain.runs.metrics.jsonl import Line, parse
from hpctrain.runs.metrics.metrics_file import checked

STEP_FIELDS = (
    "step", "samples", "epoch", "attempt", "time_s", "loss", "accuracy", "lr", "batch_global",
    "step_s", "compute_s", "exchange_s", "sync_s", "input_s", "bytes_sent_intra",
    "bytes_sent_inter", "density", "samples_per_s", "bs_bound", "bs_low", "bs_high",
)  # fmt: skip
_FIELDS_OF = itemgetter(*STEP_FIELDS)
_AT_ONCE = 10_000
_PART_BYTES = 64 << 20
"""Below twice that another process costs more than it brings."""
_MOST_PROCESSES = 4
"""A login node has other people."""


Series = dict[str, tuple["array[float]", "array[float]"]]


@dataclass
class Recorded:
    """What lines say.

    Attributes:
        steps: Of the step lines, pieces (n, len(STEP_FIELDS)) float64; NaN where one lacks a field.
        meetings: RULE.NAME -> steps and values.
        metrics: What a script gave to `record`: name -> steps and values.
        evaluations: Their lines.
        totals: The lines with which attempts ended.
        notes: (step, text).
        changes: Those notes that tell of changed settings.
    """

    steps: list[np.ndarray] = field(default_factory=list)
    meetings: Series = field(default_factory=dict)
    metrics: Series = field(default_factory=dict)
    evaluations: list[Line] = field(default_factory=list)
    totals: list[Line] = field(default_factory=list)
    notes: list[tuple[int, str]] = field(default_factory=list)
    changes: list[tuple[int, str]] = field(default_factory=list)

    def extend(self, later: Recorded) -> None:
        """Take in the part of the record that follows. Local."""
        self.steps += later.steps
        self.evaluations += later.evaluations
        self.totals += later.totals
        self.notes += later.notes
        self.changes += later.changes
        for mine, others in ((self.meetings, later.meetings), (self.metrics, later.metrics)):
            for name, (steps, values) in others.items():
                known = mine.setdefault(name, (array("d"), array("d")))
                known[0].extend(steps)
                known[1].extend(values)


def read_record(path: Path) -> Recorded:
    """All whole lines of a record. Local.

    Raises:
        OSError: the file cannot be read.
    """
    size = path.stat().st_size
    count = min(size // _PART_BYTES, len(os.sched_getaffinity(0)), _MOST_PROCESSES)
    if count < 2:
        return _read_part(path, 0, size)
    cuts = [size * number // count for number in range(count + 1)]
    with helpers(count) as pool:
        parts = list(pool.map(_read_part, [path] * count, cuts[:-1], cuts[1:]))
    for later in parts[1:]:
        parts[0].extend(later)
    return parts[0]


def helpers(count: int) -> ProcessPoolExecutor:
    """So many processes for parts of the work, which end with this one, however it ends. Local."""
    clean = multiprocessing.get_context("spawn")
    return ProcessPoolExecutor(count, mp_context=clean, initializer=_end_with_parent)


def _end_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent

    def wait() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=wait, daemon=True).start()


def number(value: object) -> float:
    """NaN for what is none. Local, pure."""
    return float(value) if isinstance(value, int | float) and abs(value) < 1e300 else nan


def _read_part(path: Path, start: int, stop: int) -> Recorded:
    """The lines that begin in [start, stop)."""
    found, rows = Recorded(), []
    with open(path, "rb") as file:
        file.seek(max(start - 1, 0))
        lines = read_lines(file)
        at = start - 1 + len(next(lines, b"")) if start else 0
        for raw in lines:
            if at >= stop:
                break
            at += len(raw)
            line = parse(raw)
            kind = None if line is None else line.get("kind")
            if line is None:
                continue
            if kind == "step":
                rows.append(_fields_of(line))
                if len(rows) == _AT_ONCE:
                    found.steps.append(_packed(rows))
                    rows = []
                _add(found.meetings, line, "sync")
                _add(found.metrics, line, "metrics")
            elif (line := checked(line)) is None:
                continue
            elif kind == "eval":
                found.evaluations.append(line)
            elif kind == "totals":
                found.totals.append(line)
            elif kind == "note":
                note = int(line.get("step") or 0), str(line.get("text"))
                found.notes.append(note)
                if line.get("settings"):
                    found.changes.append(note)
    found.steps.append(_packed(rows))
    return found


def _add(series: Series, line: Line, name: str) -> None:
    told = line.get(name)
    for key, value in told.items() if isinstance(told, dict) else ():
        steps, values = series.setdefault(key, (array("d"), array("d")))
        steps.append(number(line.get("step")))
        values.append(number(value))


def _fields_of(line: Line) -> tuple[object, ...]:
    try:
        values: tuple[object, ...] = _FIELDS_OF(line)
    except KeyError:  # a loop of one's own records less
        return tuple(line.get(name) for name in STEP_FIELDS)
    return values


def _packed(rows: list[tuple[object, ...]]) -> np.ndarray:
    shape = (len(rows), len(STEP_FIELDS))
    try:
        return np.array(rows, float).reshape(shape)  # None becomes NaN
    except (TypeError, ValueError, OverflowError):
        return np.array([[number(value) for value in row] for row in rows]).reshape(shape)
