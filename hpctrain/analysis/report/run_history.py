"""Loads a run's metrics as columns, and derives its cumulative time, traffic and totals.

The values come from metrics.jsonl and batch_plan.jsonl, so runs that are in progress, were killed
or have corrupt lines work too. Times cover training only: they exclude evaluations, time in the
queue and lost steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from math import isfinite, nan
from pathlib import Path

import numpy as np

from hpctrain.analysis.report import metrics_reader
from hpctrain.analysis.report.config_diff import Settings, read_settings_per_restart
from hpctrain.analysis.report.metrics_reader import STEP_FIELDS, Series, float_or_nan
from hpctrain.errors import UsageError
from hpctrain.runs.account.run_account import RunAccount, read_account
from hpctrain.runs.file_formats import check_file_format_version
from hpctrain.runs.find_runs import suggest_nearby_runs, unique_run_names
from hpctrain.runs.metrics.jsonl import EVAL_METRICS, Line, read_jsonl
from hpctrain.runs.metrics.run_totals import SUMMED_FIELDS

AXES = {
    "step": "steps",
    "samples": "samples",
    "seconds": "seconds",
    "gigabytes": "GB between nodes",
}
"""The columns that can serve as a chart's x axis, with their labels."""
POSITION_COLUMNS = (*AXES, "epoch")
"""The columns that locate an evaluation within a run."""

Columns = dict[str, np.ndarray]
Pair = tuple[np.ndarray, np.ndarray]


@dataclass(frozen=True)
class RunHistory:
    """The logged metrics, notes and settings of one run, as columns.

    Attributes:
        name: The name of the run folder.
        steps: The step rows by field, (n,) float64; NaN for a missing value. Also the cumulative
            "seconds", "gigabytes", "intra" and "inter" (GB).
        evaluations: The `POSITION_COLUMNS` and all validation metrics.
        sync_metrics: (steps, values) of each [[sync]] statistic, by RULE.NAME.
        recorded: (steps, values) of each metric that a custom loop passed to `record`.
        notes: (step, text) of each note.
        changes: The notes that report changed settings.
        settings: The settings of each attempt that has rows, in order.
        totals: The run's `AXES`, `SUMMED_FIELDS` and "samples_per_s"; NaN if unknown. They equal
            the figures of the run's closing summary.
        plan: (steps done, batch size from then on) for each choice of the batch size.
        account: Where the run's node-hours went.
    """

    name: str
    steps: Columns
    evaluations: Columns
    sync_metrics: dict[str, Pair] = field(default_factory=dict)
    recorded: dict[str, Pair] = field(default_factory=dict)
    notes: list[tuple[int, str]] = field(default_factory=list)
    changes: list[tuple[int, str]] = field(default_factory=list)
    settings: dict[int, Settings] = field(default_factory=dict)
    totals: dict[str, float] = field(default_factory=dict)
    plan: list[tuple[int, float]] = field(default_factory=list)
    account: RunAccount | None = None

    @property
    def best_checkpoint_metric(self) -> str:
        """The metric that selects the run's best checkpoint (`evaluate.keep_best`); "" if none."""
        if not self.settings:
            return ""
        latest = list(self.settings.values())[-1]
        return str(latest.get("evaluate.keep_best", "")).removeprefix("+")

    @property
    def metrics(self) -> list[str]:
        """The names of the run's validation metrics."""
        return [name for name in self.evaluations if name not in POSITION_COLUMNS]

    def with_traffic_between_nodes(self) -> RunHistory:
        """Return this history with "gigabytes" counting only the bytes between nodes.

        Only those are compressed, and the dense sums inside the nodes would hide the saving.
        """
        steps = self.steps
        evaluations = dict(self.evaluations)
        if len(steps["step"]):
            evaluations["gigabytes"] = np.interp(evaluations["step"], steps["step"], steps["inter"])
        return replace(self, steps=steps | {"gigabytes": steps["inter"]}, evaluations=evaluations)

    def training_curves(self) -> Columns:
        """Return the training loss and accuracy, with their positions on the `AXES`.

        A mean that replicas reported late is placed in the middle of the steps that it covers.
        """
        steps = self.steps
        middle = (steps["loss_from_step"] + steps["loss_to_step"]) / 2
        columns = {name: steps[name] for name in ("loss", "accuracy")}
        for axis in AXES:
            earlier = np.interp(middle, np.append(0, steps["step"]), np.append(0, steps[axis]))
            columns[axis] = np.where(np.isfinite(middle), earlier, steps[axis])
        return columns

    def best_metric_value(self, metric: str, *, smallest: bool) -> float:
        """Return a metric's minimum or maximum over the run; NaN if it has no finite value."""
        _, values = self._metric_series(metric)
        values = values[np.isfinite(values)]
        if not len(values):
            return nan
        return float(values.min() if smallest else values.max())

    def cost_to_reach(self, metric: str, target: float) -> dict[str, float] | None:
        """Return the step, samples, time and traffic at which a metric first met `target`.

        Args:
            metric: A validation or custom metric; see `lower_is_better`.
            target: The value to reach.

        Returns:
            The value on each of the `AXES`, or None if the target was never reached.
        """
        columns, values = self._metric_series(metric)
        hits = values <= target if lower_is_better(metric) else values >= target
        if not hits.any():
            return None
        first = int(np.argmax(hits))
        return {axis: float(columns[axis][first]) for axis in AXES}

    def _metric_series(self, metric: str) -> tuple[Columns, np.ndarray]:
        """Return the columns that say when a metric was logged, and the metric's values.

        Those columns hold the step, samples, seconds and gigabytes sent.
        """
        name = metric.removeprefix("-")
        if name in self.evaluations:
            return self.evaluations, self.evaluations[name]
        return self.steps, self.custom_metric_column(name)

    def custom_metric_column(self, name: str) -> np.ndarray:
        """Return a user-defined metric's value at each logged step, NaN where it is missing."""
        column = np.full(len(self.steps["step"]), nan)
        if name in self.recorded:
            at, values = self.recorded[name]
            # Without the last step in the search, any later value lands in the last row.
            column[np.searchsorted(self.steps["step"][:-1], at)] = values
        return column

    def nominal_batch_sizes(self) -> np.ndarray:
        """Return the intended batch size at each logged step, ignoring partial batches.

        A custom training loop without `batch=` does not log intended sizes, so there a smaller
        batch that ends an epoch counts as the size before it.
        """
        steps = self.steps
        actual = self.steps["batch_global"]
        if self.plan:
            after, sizes = np.array(self.plan).T
            # Each step takes the size that was chosen last before it.
            planned = sizes[(np.searchsorted(after, steps["step"]) - 1).clip(0)]
            return np.where(steps["step"] > after[0], planned, actual)
        is_fixed = {settings.get("batch.kind") for settings in self.settings.values()} == {"fixed"}
        ends_epoch = (steps["epoch"] % 1 == 0) & (steps["epoch"] > 0)
        may_be_short = is_fixed | ends_epoch
        planned = np.array(actual)
        for row in np.flatnonzero(may_be_short[1:]) + 1:
            planned[row] = np.fmax(actual[row], planned[row - 1])
        return planned

    def setting_change_positions(self, axis: str) -> list[float]:
        """Return where on a chart's x axis, such as steps, the run's hyperparameters changed."""
        if not len(self.steps["step"]):
            return []
        at = [step for step, _ in self.changes]
        return [float(x) for x in np.interp(at, self.steps["step"], self.steps[axis])]


def load_run_history(run: Path) -> RunHistory:
    """Load a run folder's metrics and settings.

    Raises:
        UsageError: The folder has no metrics.jsonl; the message lists nearby runs.
        NewerFormatError: A newer hpctrain wrote it.
    """
    path = run / "metrics.jsonl"
    if not path.is_file():
        raise UsageError(f"{run}: no run with a metrics.jsonl; {suggest_nearby_runs(run)}")
    check_file_format_version(path, path.name)
    parsed = metrics_reader.read_metrics_file(path)
    rows = np.concatenate(parsed.steps)
    steps = {name: rows[:, column] for column, name in enumerate(STEP_FIELDS)}
    sums = _cumulative_time_and_bytes(steps, parsed.totals)
    steps |= _time_and_traffic_columns(sums)
    return RunHistory(
        run.resolve().name,
        steps,
        _evaluation_columns(parsed.evaluations, steps),
        _series_to_arrays(parsed.sync_metrics),
        _series_to_arrays(parsed.metrics),
        parsed.notes,
        parsed.changes,
        read_settings_per_restart(run, _list_restart_numbers(steps["attempt"])),
        _compute_run_totals(steps | sums, parsed.totals),
        _read_batch_size_log(run / "batch_plan.jsonl"),
        read_account(run),
    )


def load_run_histories(runs: Sequence[Path]) -> list[RunHistory]:
    """Load the metrics of several run folders, and give the runs distinct names.

    Raises:
        UsageError, NewerFormat: as `load_run_history`.
    """
    named = zip(runs, unique_run_names(runs), strict=True)
    return [replace(load_run_history(run), name=name) for run, name in named]


def last_finite(values: np.ndarray) -> float:
    """Return the last finite value; NaN without one."""
    values = values[np.isfinite(values)]
    return float(values[-1]) if len(values) else nan


def _series_to_arrays(series: Series) -> dict[str, Pair]:
    return {name: (np.array(at), np.array(values)) for name, (at, values) in series.items()}


def _read_batch_size_log(path: Path) -> list[tuple[int, float]]:
    with suppress(OSError):  # a custom training loop writes this file only with `batch=`
        rows = read_jsonl(path)
        plan = [(row.get("step", 0), float_or_nan(row.get("batch_global"))) for row in rows]
        return [(at, size) for at, size in plan if isfinite(size) and isfinite(float_or_nan(at))]
    return []


def _list_restart_numbers(column: np.ndarray) -> list[int]:
    """Return the numbers of the job starts (first start and resumes) that logged steps, or [1]."""
    return [int(number) for number in np.unique(column[np.isfinite(column)])] or [1]


def _steps_per_row(step: np.ndarray) -> np.ndarray:
    """Return the number of training steps that each logged row covers; shape (n,)."""
    return np.diff(step, prepend=0.0).clip(min=0.0)


def _cumulative_time_and_bytes(steps: Columns, totals: Sequence[Line]) -> Columns:
    """Return the running totals of time and bytes sent (`SUMMED_FIELDS`) at every logged step.

    A row's means lag behind its step, so each attempt's rows are scaled to its exact totals.
    """
    weights = _steps_per_row(steps["step"])
    means = {name: steps[name] for name in SUMMED_FIELDS}
    if not np.isfinite(means["step_s"]).any():
        # No row has a step time, so derive it from the timestamps.
        elapsed = np.diff(steps["time_s"], prepend=nan)
        is_same_attempt = np.diff(steps["attempt"], prepend=nan) == 0
        means["step_s"] = np.where(is_same_attempt, elapsed, nan) / np.maximum(weights, 1.0)
    sums = {}
    for name in SUMMED_FIELDS:
        added = means[name] * weights
        start = 0
        before = 0.0
        for line in totals:
            stop = int(np.searchsorted(steps["step"], line["step"], side="right"))
            total = float_or_nan(line.get(name))
            if stop > start and isfinite(total):
                estimate = np.nan_to_num(added[start:stop])
                if not estimate.any():
                    estimate[-1] = 1.0  # the last row then gets the whole amount
                added[start:stop] = estimate / estimate.sum() * (total - before)
                start = stop
                before = total
        sums[name] = _nan_cumsum(added)
    return sums


def _time_and_traffic_columns(sums: Columns) -> Columns:
    intra, inter = (sums[f"bytes_sent_{scope}"] / 1e9 for scope in ("intra", "inter"))
    return {"seconds": sums["step_s"], "intra": intra, "inter": inter, "gigabytes": intra + inter}


def _compute_run_totals(sums: Columns, lines: Sequence[Line]) -> dict[str, float]:
    """Return a run's total steps, samples, time and bytes sent, and its throughput.

    They come from the summary that the last job logged at its end, or from later step rows if there
    are any.
    """
    totals = {name: last_finite(sums[name]) for name in ("step", "samples", *SUMMED_FIELDS)}
    last = lines[-1] if lines else {}
    if last and not totals["step"] > last["step"]:  # unlike <=, this is true for NaN
        totals = {name: float_or_nan(last.get(name)) for name in totals}
    seconds = totals["step_s"]
    # The first "after_samples" samples are not covered by the total time.
    timed = totals["samples"] - (last.get("after_samples") or 0)
    return totals | {
        "seconds": seconds,
        "gigabytes": (totals["bytes_sent_intra"] + totals["bytes_sent_inter"]) / 1e9,
        "samples_per_s": timed / seconds if seconds > 0 else nan,
    }


def _nan_cumsum(values: np.ndarray) -> np.ndarray:
    """Return the cumulative sum with NaN counted as 0; all NaN if no value is finite."""
    known = np.isfinite(values)
    return np.cumsum(np.where(known, values, 0.0)) if known.any() else np.full(len(values), nan)


def _evaluation_columns(lines: list[Line], steps: Columns) -> Columns:
    """Convert the logged validation results to one array per metric.

    The samples, time, traffic and epoch of an evaluation are interpolated from the step rows if
    they were not logged.
    """
    at = np.array([float_or_nan(line.get("step")) for line in lines])
    columns: Columns = {"step": at}
    for axis in POSITION_COLUMNS[1:]:  # all but "step"
        logged = np.array([float_or_nan(line.get(axis)) for line in lines])
        if len(steps["step"]):
            interpolated = np.interp(at, steps["step"], steps[axis])
            logged = np.where(np.isfinite(logged), logged, interpolated)
        columns[axis] = logged
    named = [{name: line.get(name) for name in EVAL_METRICS} for line in lines]
    for numbers, line in zip(named, lines, strict=True):
        numbers |= line.get("metrics") or {}
    for name in dict.fromkeys(name for numbers in named for name in numbers):
        values = np.array([float_or_nan(numbers.get(name)) for numbers in named])
        if np.isfinite(values).any():
            columns[f"metrics.{name}" if name in POSITION_COLUMNS else str(name)] = values
    return columns


def lower_is_better(metric: str) -> bool:
    """Return True for metrics to minimize: loss, rmse, and names with a leading "-"."""
    return metric.startswith(("-", "rmse_", "persistence_rmse_")) or metric in ("loss", "rmse")


def best_metric_reached_by_all(histories: Sequence[RunHistory], metric: str) -> float:
    """Return the best value of a metric that every run reached, as a target to compare them by.

    Runs without the metric are ignored; returns NaN if fewer than two have it.
    """
    least = lower_is_better(metric)
    bests = [history.best_metric_value(metric, smallest=least) for history in histories]
    known = [best for best in bests if isfinite(best)]
    if len(known) < 2:
        return nan
    return max(known) if least else min(known)
