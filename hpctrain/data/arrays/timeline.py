"""Puts the rows of a forecast's files in the order of time, and finds where time is interrupted."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise

import numpy as np

from hpctrain.data.arrays.time_axis import Times, TimeStep, is_one_step
from hpctrain.errors import DataError

_MIN_HOLE_STEPS = 1.7
"""A longer step is a hole. Two months can be as short as 1.9 times a long one."""
_MAX_IRREGULAR_SHARE = 0.1
_N_EXAMPLES = 25


@dataclass
class Timeline:
    """The rows of a variable, in the order in which they are used."""

    times: Times
    """The time of each row, which is NaN where it is unknown."""
    order: np.ndarray | None = None
    """The stored row of each row, counted over all files. None if the rows were not sorted."""
    member_starts: list[int] = field(default_factory=list)
    """The first row of each ensemble member after the first."""
    interruptions: list[int] = field(default_factory=list)
    """The rows that do not follow their predecessor by one time step."""
    is_regular: bool = False
    warnings: dict[str, str] = field(default_factory=dict)
    """Messages by their subject."""

    def measure_step(self) -> TimeStep | None:
        """Return the usual time step, if the times show one."""
        values, units, calendar = self.times
        length = _usual_step(np.diff(values))
        examples = np.unique(values[:_N_EXAMPLES])
        if np.isnan(length) or len(examples) < 2 or not np.isfinite(examples).all():
            return None
        return TimeStep(length, units, calendar, self.is_regular, tuple(examples.tolist()))


def join_times(parts: Sequence[Times | None], rows: Sequence[int]) -> Times:
    """Join the times of files with so many `rows`, in the units of the first."""
    first = next((part for part in parts if part), None)
    if first is None:
        return Times(np.broadcast_to(np.nan, sum(rows)))  # takes no memory
    values = [
        part.convert(first.units) if part else np.full(count, np.nan)
        for part, count in zip(parts, rows, strict=True)
    ]
    return first._replace(values=np.concatenate(values))


def keep_stored_order(times: Times, files: Sequence[str], rows: Sequence[int]) -> Timeline:
    """Return a timeline that is interrupted only where a file does not continue the one before."""
    starts = np.cumsum(rows)[:-1].tolist()
    timeline = Timeline(times, interruptions=_find_breaks(times.values, starts))
    if timeline.interruptions:
        file = files[1 + starts.index(timeline.interruptions[0])]
        timeline.warnings["interruptions"] = (
            "the time coordinate is missing or does not continue at the start of "
            f"{len(timeline.interruptions):,} file(s), first in {file}. No pair of data.lead spans "
            "these places, and validation takes the last pairs in the order of the file names"
        )
    return timeline


def sort_by_time(
    times: Times, files: Sequence[str], rows: Sequence[int], *, allows_overlap: bool
) -> Timeline:
    """Sort the rows of each ensemble member by time, and find its holes.

    Rows keep their order if a time is unknown, occurs twice in one file, or falls and is no date.

    Raises:
        DataError: Two files overlap in part.
    """
    if not np.isfinite(times.values).all():
        return keep_stored_order(times, files, rows)
    file_N = np.repeat(np.arange(len(files), dtype=np.int32), rows)
    instant_N = _number_instants(times.values, file_N)
    instants = [np.sort(part) for part in np.split(instant_N, np.cumsum(rows)[:-1])]
    for file, own in zip(files, instants, strict=True):
        if len(repeated := own[1:][own[1:] == own[:-1]]):
            timeline = keep_stored_order(times, files, rows)
            time = times.format(int(np.argmax(instant_N == repeated[0])))
            timeline.warnings["irregular"] = (
                f"{file} holds the time {time} more than once, so its rows are paired in their "
                "stored order. Remove the repeated rows, or save each series in its own file"
            )
            return timeline
    falls = np.diff(times.values) < 0
    runs_backward = falls[np.diff(file_N) == 0].any() or (falls.any() and falls.all())
    if runs_backward and not times.has_dates:  # an age, such as "ka BP", falls as time passes
        timeline = keep_stored_order(times, files, rows)
        row = int(falls.argmax())
        timeline.warnings["direction"] = (
            f"the time falls from {times.format(row)} to {times.format(row + 1)} and is no date, "
            "so the rows keep their stored order. Sort them if the forecast should run otherwise"
        )
        return timeline
    overlap = _find_overlap(instants, times.values)
    if overlap and not allows_overlap and not _are_simulations(times, rows, instants):
        if _share_only_ends(instants):  # no pair repeats
            return keep_stored_order(times, files, rows)
        first, second = (_describe_span(files[n], times, file_N == n) for n in overlap)
        raise DataError(
            f"{first} and {second} overlap in part, so validation could repeat training pairs. "
            "Remove the overlap. If they are separate series, set data.align = false"
        )
    members = list(range(len(files))) if overlap else _number_members(instants)
    member_N = np.array(members, np.int32)[file_N]
    order = np.lexsort((instant_N, member_N))
    timeline = Timeline(times._replace(values=times.values[order]), order)
    timeline.member_starts = _find_changes(member_N[order])
    _find_interruptions(timeline, files, file_N[order])
    return timeline


def _number_instants(values: np.ndarray, file_N: np.ndarray) -> np.ndarray:
    """Number the distinct times in ascending order, ignoring the rounding of converted units."""
    steps = np.abs(np.diff(values))[np.diff(file_N) == 0]
    tolerance = 0.01 * steps.min() if len(steps) else 1e-12 * np.abs(values).max()
    distinct, inverse = np.unique(values, return_inverse=True)
    numbers: np.ndarray = np.cumsum(np.diff(distinct, prepend=distinct[0]) > tolerance)[inverse]
    return numbers


def _find_overlap(instants: list[np.ndarray], values: np.ndarray) -> tuple[int, int] | None:
    """Return two files whose periods overlap although their times are not identical."""
    distinct = {own.tobytes(): file for file, own in enumerate(instants)}
    files = sorted(distinct.values(), key=lambda file: instants[file][0])
    overlaps = [(a, b) for a, b in pairwise(files) if instants[b][0] <= instants[a][-1]]
    if not overlaps:
        return None
    # Files may take turns in one series, as one for each hour of the day does.
    shares_times = np.bincount(np.concatenate([instants[file] for file in files])).max() > 1
    steps = np.diff(np.unique(values))
    is_one_series = not shares_times and is_one_step(steps, _usual_step(steps)).mean() > 0.9
    return None if is_one_series else overlaps[0]


def _share_only_ends(instants: list[np.ndarray]) -> bool:
    """Return True if a file repeats at most the last time of another, as a restarted solver's."""
    periods = sorted((own[0], own[-1]) for own in instants)
    return all(start >= end for (_, end), (start, _) in pairwise(periods))


def _are_simulations(times: Times, rows: Sequence[int], instants: list[np.ndarray]) -> bool:
    """Return True if overlapping files start together, and are not cut from a single series."""
    if not times.has_dates and all(own[0] == 0 for own in instants):
        return True
    # With adaptive steps, even the first times differ, but by less than a step.
    parts = [np.sort(part) for part in np.split(times.values, np.cumsum(rows)[:-1])]
    firsts = [part[0] for part in parts]
    step = _usual_step(np.concatenate([np.diff(part) for part in parts]))
    if times.has_dates:
        repeats_rows = bool((np.diff(np.sort(times.values)) < 1e-6 * step).any())
    else:
        repeats_rows = bool(np.isin(firsts, np.concatenate([part[1:] for part in parts])).any())
    return bool(np.ptp(firsts) < 0.99 * step) and not repeats_rows


def _number_members(instants: list[np.ndarray]) -> list[int]:
    """Return each file's ensemble member. The nth file of each period belongs to member n."""
    seen: Counter[int] = Counter()
    members = []
    for own in instants:
        members.append(seen[own[0]])
        seen[own[0]] += 1
    size = max(seen.values())
    # That is only safe if no file is missing, and the names go by member or by period.
    is_complete = min(seen.values()) == size
    is_systematic = members in (sorted(members), [*range(size)] * len(seen))
    if is_complete and is_systematic:
        return members
    # Members of unequal length still show if each of them begins with the first period.
    restarts = [after[0] <= before[-1] for before, after in pairwise(instants)]
    firsts = [own[0] for own, restart in zip(instants, [True, *restarts], strict=True) if restart]
    members = np.cumsum([0, *restarts]).tolist()
    goes_by_member = not any(firsts) and members[1] == 0
    return members if goes_by_member else list(range(len(instants)))


def _find_interruptions(timeline: Timeline, files: Sequence[str], file_N: np.ndarray) -> None:
    """Set the interruptions of sorted rows, with the warnings about them."""
    times = timeline.times
    jumps_by_notation = times.may_be_digits_of_dates()
    holes: list[int] = []
    for start, stop in pairwise([0, *timeline.member_starts, len(file_N)]):
        steps = np.diff(times.values[start:stop])
        usual = _usual_step(steps)
        is_hole = steps > _MIN_HOLE_STEPS * usual
        is_odd = ~is_one_step(steps, usual) & ~is_hole
        n_lone_rows = (is_hole[1:] & is_hole[:-1]).sum()
        is_uneven = is_odd.sum() + n_lone_rows > _MAX_IRREGULAR_SHARE * len(steps)
        if is_uneven or jumps_by_notation or _skips_weekends(steps / usual):
            is_odd |= is_hole
            found = _find_breaks(times.values[start:stop], _find_changes(file_N[start:stop]))
        else:
            is_new_file = np.diff(file_N[start:stop]) != 0
            found = (1 + np.flatnonzero(is_hole | (is_odd & is_new_file))).tolist()
        holes += [start + row for row in found]
        if is_odd.any():
            shortest, longest = map(times.format_duration, (steps.min(), steps.max()))
            timeline.warnings["irregular"] = (
                f"the series is irregular, with time steps from {shortest} to {longest}. data.lead "
                "counts rows, so resample the series if all forecasts should reach equally far"
            )
    timeline.is_regular = not timeline.warnings
    timeline.interruptions = sorted(holes + timeline.member_starts)
    if holes:
        row = holes[0]
        timeline.warnings["interruptions"] = (
            f"the time coordinate does not continue in {len(holes):,} place(s), first in "
            f"{files[file_N[row]]} from {times.format(row - 1)} to {times.format(row)}. No pair of "
            "data.lead spans these holes"
        )
    if starts := timeline.member_starts:
        timeline.warnings["members"] = (
            f"{files[file_N[starts[0]]]} begins again at {times.format(starts[0])}, so the files "
            f"are read as {len(starts) + 1:,} ensemble members. No pair spans two of them, and the "
            "last pairs are those of the last member"
        )


def _skips_weekends(steps: np.ndarray) -> bool:
    """Return True for a series of working days, whose rows are meant to follow each other."""
    return (steps == 3).sum() > 2 and len(np.unique(steps.cumsum() % 7)) == 5


def _find_breaks(values: np.ndarray, starts: list[int]) -> list[int]:
    """Return those first rows of files that are not one time step after their predecessor.

    The step is that of the neighboring rows, so it may change in the course of a series.
    """
    jumps = np.array([values[row] - values[row - 1] for row in starts])
    usual_jump = _usual_step(jumps)
    parts = np.split(values, starts)
    breaks = []
    for row, jump, (before, after) in zip(starts, jumps, pairwise(parts), strict=True):
        # If both files have only one row, the step is the usual time between files.
        steps = [*np.diff(before[-2:]), *np.diff(after[:2])] or [usual_jump]
        if not all(is_one_step(jump, step) for step in steps):
            breaks.append(row)
    return breaks


def _usual_step(steps: np.ndarray) -> float:
    forward = steps[steps > 0]
    return float(np.quantile(forward, 0.5, method="lower")) if len(forward) else np.nan


def _find_changes(numbers: np.ndarray) -> list[int]:
    changes: list[int] = (1 + np.flatnonzero(np.diff(numbers))).tolist()
    return changes


def _describe_span(file: str, times: Times, is_own: np.ndarray) -> str:
    own = times._replace(values=np.sort(times.values[is_own]))
    return f"{file} ({own.format(0)} to {own.format(-1)})"
