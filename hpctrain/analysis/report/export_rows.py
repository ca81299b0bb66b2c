"""Runs as plain rows, for a figure: `hpctrain.read`, and the files of `hpctrain report`."""

from __future__ import annotations

import csv
import json
import os
from collections.abc import Iterable, Sequence
from functools import reduce
from io import StringIO
from math import isfinite
from typing import Any, Literal, cast, get_args

import numpy as np

from hpctrain.analysis.report.config_diff import differing
from hpctrain.analysis.report.run_history import Columns, History, load_histories
from hpctrain.config.toml_write import toml_value
from hpctrain.errors import UsageError
from hpctrain.runs.discovery import recorded_runs
from hpctrain.runs.metrics.jsonl import MEASURED
from hpctrain.runs.text_escaping import spreadsheet_text

Each = Literal["evaluation", "step"]
Row = dict[str, Any]
_WHOLE = ("step", "samples", "batch_global")
_PLACES = ("epoch", "samples", "seconds", "gigabytes")


def read(
    runs: str | os.PathLike[str] | Iterable[str | os.PathLike[str]], *, each: Each = "evaluation"
) -> list[Row]:
    """What runs recorded, as rows for pandas or plain Python. Local; runs may still be under way.

        rows = pandas.DataFrame(hpctrain.read("runs/*"))
        rows.set_index("step").groupby("run").held_out_loss.plot(legend=True)

    All rows have the same keys, and None where a run does not know a value: "run", the settings in
    which these runs differ (such as "lr.base"; of a script its options, such as "--lr"), "step",
    "epoch", "samples", "seconds" of training, "gigabytes" sent, "lr", "batch_global",
    "training_loss", "held_out_loss", the same of accuracy and rmse, and numbers of one's own.
    Settings that changed on the way are those of the row's step.

    Args:
        runs: A run folder, a folder of runs, a pattern such as "runs/*", or several of them.
        each: What has a row: "evaluation", or "step" for all that was recorded. Of a loop of one's
            own an evaluation is a step at which all numbers of one's own were recorded. A run
            without any has a row for each recorded step. The training loss of a row is the mean
            since the row before, as are numbers that a loop recorded.

    Raises:
        UsageError: there is no such run; names runs nearby.
        NewerFormat: a newer hpctrain wrote one.
    """
    each = known_each(each)
    given = [runs] if isinstance(runs, str | os.PathLike) else runs
    return rows_of(load_histories(recorded_runs(given)[0]), each)


def known_each(text: str) -> Each:
    """What may have a row. Local, pure.

    Raises:
        UsageError: another word; names those that there are.
    """
    for one in get_args(Each):
        if text == one:
            return cast(Each, one)
    raise UsageError(f'each = "{text}": write {" or ".join(get_args(Each))}')


def rows_of(histories: Sequence[History], each: Each) -> list[Row]:
    """See `read`. Local, pure."""
    keys = differing([told for history in histories for told in history.settings.values()])
    rows = [row for history in histories for row in _rows(history, keys, each)]
    known = {name for row in rows for name, value in row.items() if value is not None}
    names = [name for name in dict.fromkeys(name for row in rows for name in row) if name in known]
    return [{name: row.get(name) for name in names} for row in rows]


def as_csv(rows: Sequence[Row]) -> str:
    """Return the rows under a header line; unknown is empty, and text is never a formula. Local."""
    text = StringIO()
    writer = csv.writer(text, lineterminator="\n")
    for cells in (rows[0] if rows else (), *(row.values() for row in rows)):
        writer.writerow(spreadsheet_text(c) if isinstance(c, str) else c for c in cells)
    return text.getvalue()


def as_json(rows: Sequence[Row]) -> str:
    """A list with an object for each row, one a line; unknown is null. Local, pure."""
    return "[\n" + ",\n".join(json.dumps(row) for row in rows) + "\n]\n"


def _rows(history: History, keys: Sequence[str], each: Each) -> list[Row]:
    steps, evaluations = history.steps, history.evaluations
    at = np.unique(evaluations["step"])
    if history.recorded and not len(at):
        of_each = (at[np.isfinite(values)] for at, values in history.recorded.values())
        at = np.unique(reduce(np.intersect1d, of_each))
    if each == "step" or not len(at):
        at = np.union1d(at, steps["step"])
    if not len(at):
        return []
    columns: Columns = {"step": at} | {name: np.full(len(at), np.nan) for name in _PLACES}
    if len(steps["step"]):
        last = np.searchsorted(steps["step"], at, side="right").clip(1) - 1
        columns |= {name: np.interp(at, steps["step"], steps[name]) for name in _PLACES}
        columns |= {name: steps[name][last] for name in ("lr", "batch_global")}
        of_row = np.searchsorted(at, steps["step"])
        for name in ("loss", "accuracy"):
            columns[f"training_{name}"] = _means(steps[name], of_row, len(at))
    else:
        last = np.zeros(len(at), int)
    where = np.searchsorted(at, evaluations["step"])
    for name in _PLACES:
        known = np.isfinite(evaluations[name])
        columns[name][where[known]] = evaluations[name][known]
    for name in history.metrics:
        column = np.full(len(at), np.nan)
        column[where] = evaluations[name]
        columns[f"held_out_{name}" if name in MEASURED else name] = column
    for name, (recorded_at, values) in history.recorded.items():
        taken = name in columns or name in ("run", *keys)
        means = _means(values, np.searchsorted(at, recorded_at), len(at))
        columns[f"metrics.{name}" if taken else name] = means
    attempts = steps["attempt"][last] if len(steps["step"]) else last + 1
    told = [history.settings.get(int(one) if isfinite(one) else 1, {}) for one in attempts]
    lists = {name: _values(name, column) for name, column in columns.items()}
    return [
        {"run": history.name}
        | {key: _plain(told[row].get(key)) for key in keys}
        | {name: values[row] for name, values in lists.items()}
        for row in range(len(at))
    ]


def _means(values: np.ndarray, of_row: np.ndarray, n_rows: int) -> np.ndarray:
    """(n_rows,) the mean of the known values of each row; NaN without one. `of_row` may exceed."""
    known = np.isfinite(values) & (of_row < n_rows)
    sums = np.bincount(of_row[known], values[known], n_rows)
    counts = np.bincount(of_row[known], minlength=n_rows)
    return np.where(counts > 0, sums / np.maximum(counts, 1), np.nan)


def _values(name: str, column: np.ndarray) -> list[Any]:
    kind = int if name in _WHOLE else float
    return [kind(value) if isfinite(value) else None for value in column.tolist()]


def _plain(value: object) -> object:
    """Lists as text: pandas groups by no lists."""
    return toml_value(value) if isinstance(value, list | dict) else value
