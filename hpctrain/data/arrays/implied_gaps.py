"""Decides from a sample of the values whether a valid range or a default fill value marks gaps.

Neither is certain. A range often outlives a conversion of units, and NetCDF gives its default to
every variable, including those whose NaN, inf or integers must reach the model unchanged.
"""

from __future__ import annotations

import math
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from hpctrain.data.arrays.common_rows import Series
from hpctrain.data.arrays.joined_array import JoinedArray, OpenFiles
from hpctrain.data.arrays.preprocessing import has_class_labels

if TYPE_CHECKING:
    from hpctrain.data.config import ArrayFiles

_SAMPLE_VALUES = 1 << 22
_SAMPLE_READS = 128
_MAX_FLAGS = 16
"""More distinct values than these are measurements, and not flags such as -999."""
_MAX_LOST_SHARE = 0.01


def settle_implied_gaps(
    config: ArrayFiles, sides: dict[str, list[Series]], *, predicts: bool
) -> dict[str, str]:
    """Turn off the implied gaps that would harm a variable. Return warnings by their subject."""
    warnings = {}
    has_means = config.standardize or (predicts and bool(config.mean))
    targets = [series.variable for series in sides["targets"]]
    has_labels = bool(targets) and has_class_labels(config, targets)
    for key, side in sides.items():
        for series in side:
            variable = series.variable
            if has_labels and key.endswith("targets"):
                # A label outside the valid range is often a class, such as the background.
                variable.applies_range = False
                variable.default_fill = "value"
            if variable.applies_range and (text := _settle_range(config.root, series)):
                warnings[f"range of {series.name}"] = text
            if text := _settle_packed_default(config.root, series):
                warnings[f"default of {series.name}"] = text
            expects_gaps = has_means or variable.has_fill_value or variable.applies_range
            if variable.default_fill == "gap" and not expects_gaps:
                lost, _ = _sample_lost_values(config.root, series)
                variable.default_fill = "gap" if len(lost) else "error"
    return warnings


def _settle_range(root: str, series: Series) -> str:
    """Drop a valid range that excludes all measurements, and warn if it excludes many."""
    lost, n_kept = _sample_lost_values(root, series)
    distinct, counts = np.unique(lost, return_counts=True)
    n_values = len(lost) + n_kept
    # The most frequent value is taken for a flag, which may cover as much as all land.
    n_flags = counts.max(initial=0) if n_kept else 0
    if len(lost) - n_flags <= _MAX_LOST_SHARE * n_values:
        return ""
    is_stale = not n_kept and len(distinct) > _MAX_FLAGS
    series.variable.applies_range = not is_stale
    outcome = "the range is ignored" if is_stale else "they become gaps"
    return (
        f"{series.name}: {len(lost) / n_values:.0%} of the sampled values ({distinct[0]:.4g} to "
        f"{distinct[-1]:.4g}) lie outside its valid_range, valid_min or valid_max, so {outcome}. "
        "If they are real values, remove that attribute, or set data.align = false"
    )


def _settle_packed_default(root: str, series: Series) -> str:
    """Keep a default fill value that ends the range of packed values, and warn if it is common."""
    variable = series.variable
    if variable.default_fill != "gap" or not series.files.headers[0].reaches_default_fill:
        return ""
    if variable.applies_range:  # the range decides
        variable.default_fill = "value"
        return ""
    lost, n_kept = _sample_lost_values(root, series)
    variable.default_fill = "value"
    n_values = len(lost) + n_kept
    if len(lost) <= _MAX_LOST_SHARE * n_values:
        return ""
    return (
        f"{series.name}: {len(lost) / n_values:.0%} of the sampled values are stored as NetCDF's "
        f"default fill value, and are read as {lost[0]:.4g} because the other values come close to "
        "it. If they are gaps, declare that number with the attribute missing_value"
    )


def _sample_lost_values(root: str, series: Series) -> tuple[np.ndarray, int]:
    """Return the sampled values that become gaps, and the number of those that remain.

    This tests the valid range if one applies, and the default fill value otherwise.
    """
    variable = series.variable
    if variable.applies_range:
        lenient = replace(variable, applies_range=False)
    else:
        lenient = replace(variable, default_fill="value")
    n_rows = sum(variable.rows)
    count = min(n_rows, max(3, _SAMPLE_VALUES // max(1, math.prod(variable.shape))))
    if count < n_rows or len(variable.files) > _SAMPLE_READS:
        count = min(count, _SAMPLE_READS)
    # The sample includes the last row, which is the most likely to be unwritten.
    rows = np.linspace(0, n_rows - 1, count).round().astype(int)
    with closing(OpenFiles(root, [series.name], decode=True)) as files:
        values = JoinedArray(series.name, variable, files).read(rows)
        is_gap = np.isnan(values)
        if is_gap.any():
            values = JoinedArray(series.name, lenient, files).read(rows)
    return values[is_gap & ~np.isnan(values)], int((~is_gap).sum())
