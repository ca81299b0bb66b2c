"""A run's record as columns, with what follows from them: seconds, bytes, places to compare at.

The numbers come from metrics.jsonl and batch_plan.jsonl, so a run that goes on, was killed or has
damaged lines has a history too. Times are of training alone: evaluations, waits in the queue and
lost steps are not in them.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from math import isfinite, nan
from pathlib import Path

import numpy as np

from hpctrain.analysis.report.config_diff import Settings, settings_of
from hpctrain.analysis.report.metrics_reader import STEP_FIELDS, Series, number, read_record
from hpctrain.errors import UsageError
from hpctrain.runs.discovery import names_of, nearby
from hpctrain.runs.file_formats import require_known
from hpctrain.runs.metrics.jsonl import MEASURED, Line, read
from hpctrain.runs.metrics.run_totals import SUMMED

PARTS = ("compute", "exchange", "sync", "input")
AXES = {"step": "steps", "samples": "samples", "seconds": "seconds", "gigabytes": "GB sent"}
"""Column -> what a run can be looked at against."""
PLACES = (*AXES, "epoch")
"""Columns that say where an evaluation was made."""

Columns = dict[str, np.ndarray]
Pair = tuple[np.ndarray, np.ndarray]


@dataclass(frozen=True)
class History:
    """What one run recorded.

    Attributes:
        name: Of its folder.
        steps: By field, (n,) float64; NaN where a line lacks it. Also "seconds", "gigabytes",
            "intra" and "inter" (GB), each the sum up to there.
        evaluations: The `PLACES`, and every number that evaluations gave.
        meetings: RULE.NAME -> (steps, values) of the [[sync]] rules.
        recorded: What a script gave to `record`, by name: (steps, values).
        notes: (step, text).
        changes: Those notes that tell from which step on settings are others.
        settings: Of each attempt that has lines, in order; see `settings_of`.
        totals: Of the whole run: the `AXES`, the `SUMMED` fields, and "samples_per_s"; NaN if
            unknown. They equal the figures of the run's closing summary.
        plan: (steps done, batch size from there on) of the batch policy's decisions.
    """

    name: str
    steps: Columns
    evaluations: Columns
    meetings: dict[str, Pair] = field(default_factory=dict)
    recorded: dict[str, Pair] = field(default_factory=dict)
    notes: list[tuple[int, str]] = field(default_factory=list)
    changes: list[tuple[int, str]] = field(default_factory=list)
    settings: dict[int, Settings] = field(default_factory=dict)
    totals: dict[str, float] = field(default_factory=dict)
    plan: list[tuple[int, float]] = field(default_factory=list)

    @property
    def keep_best(self) -> str:
        """`evaluate.keep_best` of its configuration, or ""."""
        last = list(self.settings.values())[-1:]
        return str(last[0].get("evaluate.keep_best", "")) if last else ""

    @property
    def metrics(self) -> list[str]:
        """The numbers that its evaluations gave."""
        return [name for name in self.evaluations if name not in PLACES]

    def extreme(self, metric: str, *, smallest: bool) -> float:
        """The smallest or largest value of a number; NaN without one. `metric` may be missing."""
        values = self._numbers(metric)[1]
        values = values[np.isfinite(values)]
        if not len(values):
            return nan
        return float(values.min() if smallest else values.max())

    def reached(self, metric: str, target: float) -> dict[str, float] | None:
        """Where a number first was at `target`, on each axis; None where it never was.

        Args:
            metric: Of evaluations, or recorded by a script; see `least_is_best`.
            target: The value.
        """
        columns, values = self._numbers(metric)
        there = values <= target if least_is_best(metric) else values >= target
        if not there.any():
            return None
        first = int(np.argmax(there))
        return {axis: float(columns[axis][first]) for axis in AXES}

    def _numbers(self, metric: str) -> tuple[Columns, np.ndarray]:
        """Columns with the places, and the values there."""
        name = metric.removeprefix("-")
        if name in self.evaluations:
            return self.evaluations, self.evaluations[name]
        return self.steps, self.recorded_column(name)

    def recorded_column(self, name: str) -> np.ndarray:
        """Return a recorded metric as a column of `steps`, NaN where a line lacks it. Local."""
        column = np.full(len(self.steps["step"]), nan)
        if name in self.recorded:
            at, values = self.recorded[name]
            column[np.searchsorted(self.steps["step"][:-1], at)] = values
        return column

    def planned_batch(self) -> np.ndarray:
        """Return the batch size of each step line, ignoring the short last step of an epoch. Local.

        A script has no plan: there a smaller batch that ends an epoch counts as the one before.
        """
        steps, taken = self.steps, self.steps["batch_global"]
        if self.plan:
            after, sizes = np.array(self.plan).T
            planned = sizes[(np.searchsorted(after, steps["step"]) - 1).clip(0)]
            return np.where(steps["step"] > after[0], planned, taken)
        is_fixed = {settings.get("batch.kind") for settings in self.settings.values()} == {"fixed"}
        may_be_short = is_fixed | (steps["epoch"] % 1 == 0) & (steps["epoch"] > 0)
        planned = np.array(taken)
        for row in np.flatnonzero(may_be_short[1:]) + 1:
            planned[row] = np.fmax(taken[row], planned[row - 1])
        return planned

    def changed_at(self, axis: str) -> list[float]:
        """Where settings changed, on one of the `AXES`."""
        if not len(self.steps["step"]):
            return []
        at = [step for step, _ in self.changes]
        return [float(x) for x in np.interp(at, self.steps["step"], self.steps[axis])]

    def shares(self) -> dict[str, float]:
        """Where the time went: parts of a step, and what is left, as fractions of 1."""
        total, parts = self.totals["step_s"], [self.totals[f"{part}_s"] for part in PARTS]
        if not total > 0 or not any(map(isfinite, parts)):  # a custom loop has the whole alone
            return {}
        found = dict(zip(PARTS, (np.nan_to_num(parts) / total).tolist(), strict=True))
        return found | {"other": max(0.0, 1.0 - sum(found.values()))}


def load_history(run: Path) -> History:
    """Read the record of a run folder. Local.

    Raises:
        UsageError: there is no record; names runs nearby.
        NewerFormat: a newer hpctrain wrote it.
    """
    record = run / "metrics.jsonl"
    if not record.is_file():
        raise UsageError(f"{run}: no run with a record; {nearby(run)}")
    require_known(record, record.name)
    found = read_record(record)
    whole = np.concatenate(found.steps)
    steps = {name: whole[:, place] for place, name in enumerate(STEP_FIELDS)}
    sums = _running_sums(steps, found.totals)
    steps |= _axes(sums)
    return History(
        run.resolve().name,
        steps,
        _evaluations(found.evaluations, steps),
        _as_arrays(found.meetings),
        _as_arrays(found.metrics),
        found.notes,
        found.changes,
        settings_of(run, _attempts(steps["attempt"])),
        _totals(steps | sums, found.totals),
        _read_plan(run / "batch_plan.jsonl"),
    )


def load_histories(runs: Sequence[Path]) -> list[History]:
    """Those of several runs, by names that tell them apart. Local.

    Raises:
        UsageError, NewerFormat: as `load_history`.
    """
    named = zip(runs, names_of(runs), strict=True)
    return [replace(load_history(run), name=name) for run, name in named]


def last_known(values: np.ndarray) -> float:
    """Return the last finite value; NaN without one. Local."""
    values = values[np.isfinite(values)]
    return float(values[-1]) if len(values) else nan


def _as_arrays(series: Series) -> dict[str, Pair]:
    return {name: (np.array(at), np.array(values)) for name, (at, values) in series.items()}


def _read_plan(path: Path) -> list[tuple[int, float]]:
    with suppress(OSError):  # a script has none
        plan = [(line.get("step", 0), number(line.get("batch_global"))) for line in read(path)]
        return [(step, size) for step, size in plan if isfinite(size) and isfinite(number(step))]
    return []


def _attempts(told: np.ndarray) -> list[int]:
    """Those that have lines; a run without any has one all the same."""
    return [int(one) for one in np.unique(told[np.isfinite(told)])] or [1]


def _new_steps(step: np.ndarray) -> np.ndarray:
    """(n,) how many steps each line stands for."""
    return np.diff(step, prepend=0.0).clip(min=0.0)


def _running_sums(steps: Columns, totals: Sequence[Line]) -> Columns:
    """Return each `SUMMED` field added up to each step line.

    A line's means lag behind its step, so the lines of each attempt are scaled to its exact totals.
    """
    weights = _new_steps(steps["step"])
    means = {name: steps[name] for name in SUMMED}
    if not np.isfinite(means["step_s"]).any():  # an older script has only the time of each line
        gone = np.diff(steps["time_s"], prepend=nan)
        same = np.diff(steps["attempt"], prepend=nan) == 0
        means["step_s"] = np.where(same, gone, nan) / np.maximum(weights, 1.0)
    sums = {}
    for name in SUMMED:
        added, start, before = means[name] * weights, 0, 0.0
        for line in totals:
            stop = int(np.searchsorted(steps["step"], line["step"], side="right"))
            if stop > start and isfinite(total := number(line.get(name))):
                estimate = np.nan_to_num(added[start:stop])
                if not estimate.any():
                    estimate[-1] = 1.0
                added[start:stop] = estimate / estimate.sum() * (total - before)
                start, before = stop, total
        sums[name] = _sum_up_to(added)
    return sums


def _axes(sums: Columns) -> Columns:
    intra, inter = (sums[f"bytes_sent_{scope}"] / 1e9 for scope in ("intra", "inter"))
    return {"seconds": sums["step_s"], "intra": intra, "inter": inter, "gigabytes": intra + inter}


def _totals(sums: Columns, lines: Sequence[Line]) -> dict[str, float]:
    """Return `History.totals`: those of the last attempt's end, unless step lines follow it."""
    totals = {name: last_known(sums[name]) for name in ("step", "samples", *SUMMED)}
    last = lines[-1] if lines else {}
    if last and not totals["step"] > last["step"]:
        totals = {name: number(last.get(name)) for name in totals}
    seconds, timed = totals["step_s"], totals["samples"] - (last.get("after_samples") or 0)
    return totals | {
        "seconds": seconds,
        "gigabytes": (totals["bytes_sent_intra"] + totals["bytes_sent_inter"]) / 1e9,
        "samples_per_s": timed / seconds if seconds > 0 else nan,
    }


def _sum_up_to(values: np.ndarray) -> np.ndarray:
    """(n,) NaN where nothing at all is known."""
    known = np.isfinite(values)
    return np.cumsum(np.where(known, values, 0.0)) if known.any() else np.full(len(values), nan)


def _evaluations(lines: list[Line], steps: Columns) -> Columns:
    at = np.array([number(line.get("step")) for line in lines])
    found: Columns = {"step": at}
    for axis in PLACES[1:]:
        told = np.array([number(line.get(axis)) for line in lines])
        if len(steps["step"]):
            told = np.where(np.isfinite(told), told, np.interp(at, steps["step"], steps[axis]))
        found[axis] = told
    named = [{name: line.get(name) for name in MEASURED} for line in lines]
    for numbers, line in zip(named, lines, strict=True):
        numbers |= line.get("metrics") or {}
    for name in dict.fromkeys(name for numbers in named for name in numbers):
        values = np.array([number(numbers.get(name)) for numbers in named])
        if np.isfinite(values).any():
            found[f"metrics.{name}" if name in PLACES else str(name)] = values
    return found


def least_is_best(metric: str) -> bool:
    """Whether less is better: of "-f1", as `evaluate.keep_best` writes it, and of losses. Local."""
    return metric.startswith("-") or metric in ("loss", "rmse")


def common_target(histories: Sequence[History], metric: str) -> float:
    """The best value of a number that all runs reached which have it; NaN for fewer than two."""
    least = least_is_best(metric)
    bests = [history.extreme(metric, smallest=least) for history in histories]
    known = [best for best in bests if isfinite(best)]
    return (max(known) if least else min(known)) if len(known) > 1 else nan
