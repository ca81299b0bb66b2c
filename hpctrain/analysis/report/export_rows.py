"""Exports run metrics as flat rows, for `hpctrain.read` and for CSV and JSON reports."""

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

from hpctrain.analysis.report.config_diff import differing_config_keys
from hpctrain.analysis.report.run_history import Columns, RunHistory, load_run_histories
from hpctrain.config.toml_write import format_toml_value
from hpctrain.errors import UsageError
from hpctrain.runs.account.run_account import RunAccount
from hpctrain.runs.find_runs import expand_run_folder_patterns
from hpctrain.runs.metrics.jsonl import EVAL_METRICS
from hpctrain.runs.text_escaping import escape_csv_cell

RowUnit = Literal["evaluation", "step", "run"]
Row = dict[str, Any]
_INT_COLUMNS = ("step", "samples", "batch_global")
_AXIS_COLUMNS = ("epoch", "samples", "seconds", "gigabytes")


def read(
    runs: str | os.PathLike[str] | Iterable[str | os.PathLike[str]], *, each: RowUnit = "evaluation"
) -> list[Row]:
    """Return the metrics of one or more runs as rows for pandas or plain Python.

        rows = pandas.DataFrame(hpctrain.read("runs/*"))
        rows.set_index("step").groupby("run").held_out_loss.plot(legend=True)

    You can read runs that are still in progress. Each row is a dictionary, and all rows have the
    same keys. Unknown values are set to None.

    The key "run" identifies the run that a row belongs to. The keys "step", "epoch" and "samples"
    give the training progress. The key "seconds" holds the training time, and "gigabytes" holds the
    amount of data sent. The keys "lr" and "batch_global" hold the learning rate and the global
    batch size. The keys "training_loss" and "held_out_loss" hold the training loss and the
    validation loss. Accuracy and RMSE have keys that follow the same naming pattern as the loss.
    Each custom metric also has its own key.

    If a setting differs between the runs, the rows include that setting as an additional key. A
    setting can be a configuration key, such as "lr.base", or a script option, such as `--lr`. If a
    setting changed during a run, each row shows the value that was in effect at the row's step.

    Args:
        runs: A run folder, a folder of runs, a pattern such as "runs/*", or a list of such paths.
        each: Pass "evaluation" to get one row per evaluation, or "step" to get one row per logged
            step. For a custom training loop, `read` treats a step as an evaluation if all custom
            metrics were logged at that step. If a run has no evaluations, `read` returns one row
            per logged step. The training loss and the custom training metrics are averaged over the
            steps since the previous row. Pass "run" to get one row per run, which holds the account
            of its node-hours in place of metrics.

    Raises:
        UsageError: A requested run does not exist. The error message lists other runs that you may
            have meant.
        NewerFormatError: One of the runs was written by a newer version of hpctrain.
    """
    each = parse_row_granularity(each)
    paths = [runs] if isinstance(runs, str | os.PathLike) else runs
    folders, _ = expand_run_folder_patterns(paths)
    return build_metric_rows(load_run_histories(folders), each)


def parse_row_granularity(text: str) -> RowUnit:
    """Check the option that selects one row per "evaluation", "step" or "run". Pure.

    Raises:
        UsageError: It is another word.
    """
    if text in get_args(RowUnit):
        return cast(RowUnit, text)
    raise UsageError(
        f'each = "{text}" is not a kind of row; write {" or ".join(get_args(RowUnit))}'
    )


def build_metric_rows(histories: Sequence[RunHistory], each: RowUnit) -> list[Row]:
    """Convert the logged metrics of runs to table rows, one per evaluation or step. Pure.

    All rows are dictionaries with the same keys.
    """
    if each == "run":
        return [_build_account_row(run.name, run.account) for run in histories if run.account]
    configs = [config for history in histories for config in history.settings.values()]
    keys = differing_config_keys(configs)
    rows = [row for history in histories for row in _build_rows_for_run(history, keys, each)]
    known = {name for row in rows for name, value in row.items() if value is not None}
    # Keep the columns in their order, without those that are empty in every row.
    names = [name for name in dict.fromkeys(name for row in rows for name in row) if name in known]
    return [{name: row.get(name) for name in names} for row in rows]


def rows_to_csv(rows: Sequence[Row]) -> str:
    """Format rows as CSV with a header; None is empty, and formulas are escaped."""
    text = StringIO()
    writer = csv.writer(text, lineterminator="\n")
    header = list(rows[0]) if rows else []
    for cells in (header, *(row.values() for row in rows)):
        writer.writerow(escape_csv_cell(c) if isinstance(c, str) else c for c in cells)
    return text.getvalue()


def rows_to_json(rows: Sequence[Row]) -> str:
    """Format rows as a JSON array with one object per line. Pure."""
    return "[\n" + ",\n".join(json.dumps(row) for row in rows) + "\n]\n"


def _build_account_row(name: str, account: RunAccount) -> Row:
    return {
        "run": name,
        "attempts": len(account.attempts),
        "node_hours": account.node_hours,
        "trained_share": account.trained_share,
        **{f"{part}_node_hours": hours for part, hours in account.parts.items()},
        **{f"{part}_share": share for part, share in account.step_shares.items()},
        "queue_s": account.queue_s,
    }


def _build_rows_for_run(history: RunHistory, keys: Sequence[str], each: RowUnit) -> list[Row]:
    """Convert one run's logged metrics to table rows, one per evaluation or per logged step."""
    steps = history.steps
    evaluations = history.evaluations
    row_steps = np.unique(evaluations["step"])
    if history.recorded and not len(row_steps):
        logged = (when[np.isfinite(values)] for when, values in history.recorded.values())
        row_steps = np.unique(reduce(np.intersect1d, logged))
    if each == "step" or not len(row_steps):
        row_steps = np.union1d(row_steps, steps["step"])
    if not len(row_steps):
        return []
    columns: Columns = {"step": row_steps} | {
        name: np.full(len(row_steps), np.nan) for name in _AXIS_COLUMNS
    }
    if len(steps["step"]):
        # For each row, this is the last logged step up to it, or else the first logged step.
        last = np.searchsorted(steps["step"], row_steps, side="right").clip(1) - 1
        columns |= {
            name: np.interp(row_steps, steps["step"], steps[name]) for name in _AXIS_COLUMNS
        }
        columns |= {name: steps[name][last] for name in ("lr", "batch_global")}
        # A loss that was logged late belongs to the last step that it covers.
        row_of = np.searchsorted(row_steps, np.fmin(steps["step"], steps["loss_to_step"]))
        for name in ("loss", "accuracy"):
            columns[f"training_{name}"] = _mean_per_row(steps[name], row_of, len(row_steps))
        attempts = steps["attempt"][last]
    else:
        attempts = np.ones(len(row_steps))
    eval_rows = np.searchsorted(row_steps, evaluations["step"])
    for name in _AXIS_COLUMNS:
        known = np.isfinite(evaluations[name])
        columns[name][eval_rows[known]] = evaluations[name][known]
    for name in history.metrics:
        column = np.full(len(row_steps), np.nan)
        column[eval_rows] = evaluations[name]
        columns[f"held_out_{name}" if name in EVAL_METRICS else name] = column
    for name, (recorded_at, values) in history.recorded.items():
        clashes = name in columns or name in ("run", *keys)
        means = _mean_per_row(values, np.searchsorted(row_steps, recorded_at), len(row_steps))
        columns[f"metrics.{name}" if clashes else name] = means
    configs = [history.settings.get(int(n) if isfinite(n) else 1, {}) for n in attempts]
    lists = {name: _column_to_list(name, column) for name, column in columns.items()}
    return [
        {"run": history.name}
        | {key: _stringify_containers(configs[row].get(key)) for key in keys}
        | {name: values[row] for name, values in lists.items()}
        for row in range(len(row_steps))
    ]


def _mean_per_row(values: np.ndarray, row_of: np.ndarray, n_rows: int) -> np.ndarray:
    """Average the finite `values` by their table row `row_of`; shape (n_rows,), NaN for none.

    Values whose row index is n_rows or more are ignored.
    """
    known = np.isfinite(values) & (row_of < n_rows)
    sums = np.bincount(row_of[known], values[known], n_rows)
    counts = np.bincount(row_of[known], minlength=n_rows)
    return np.where(counts > 0, sums / np.maximum(counts, 1), np.nan)


def _column_to_list(name: str, column: np.ndarray) -> list[Any]:
    kind = int if name in _INT_COLUMNS else float
    return [kind(value) if isfinite(value) else None for value in column.tolist()]


def _stringify_containers(value: object) -> object:
    """Format lists and dicts as TOML text, because pandas cannot group by them."""
    return format_toml_value(value) if isinstance(value, list | dict) else value
