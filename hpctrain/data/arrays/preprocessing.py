"""Chooses the preprocessing of inputs and targets from the [data] section and the stored values.

A gap is a missing value, which a file declares by an attribute such as `_FillValue`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import numpy as np

from hpctrain.data.arrays.channels import ChannelArray
from hpctrain.data.arrays.statistics import Statistics, measure_statistics
from hpctrain.data.arrays.variable import DEFAULT_GAP_LABEL, Variable
from hpctrain.errors import ConfigError

if TYPE_CHECKING:
    from hpctrain.data.config import ArrayFiles

_LABELS_PER_READ = 1 << 20


def has_class_labels(config: ArrayFiles, targets: list[Variable]) -> bool:
    """Return True if the targets are classes or tokens, and not quantities."""
    if config.task not in (None, "own"):
        return config.task != "regression"
    return isinstance(config.targets, str) and np.dtype(targets[0].dtype).kind in "biu"


def find_channels_last(config: ArrayFiles, variables: Mapping[str, list[Variable]]) -> list[str]:
    """Return those of "inputs" and "targets" to which `data.channels_last` applies.

    Raises:
        ConfigError: There is no axis to move.
    """
    if not config.channels_last:
        return []
    keys = ["inputs", "targets"]
    if isinstance(config.channels_last, str):
        keys = [config.channels_last]
    elif has_class_labels(config, variables["targets"]):
        keys = ["inputs"]
    axes = {key: max(len(variable.shape) for variable in variables[key]) for key in keys}
    if max(axes.values()) < 2:
        raise ConfigError(
            "data.channels_last needs rows with at least two axes, but those of "
            f"data.{keys[0]} have the shape {variables[keys[0]][0].shape}; remove the key"
        )
    # If the inputs have fewer axes than the targets, or the reverse, the side with fewer axes has
    # no channel axis to move.
    return [key for key in keys if axes[key] == max(axes.values())]


def plan_inputs(
    config: ArrayFiles, splits: list[ChannelArray], rows: np.ndarray
) -> Statistics | None:
    """Set the inputs' preprocessing, and return their statistics if any were measured.

    Args:
        config: The [data] section.
        splits: The training inputs, and any validation inputs. They share their `steps`.
        rows: The training rows to measure.
    """
    train = splits[0]
    has_gaps = any(array.declares_gaps for array in splits)
    if not has_gaps and not config.standardize:
        return None
    measured = _measure(train, rows)
    steps = train.steps
    if not config.standardize and not measured.n_gaps and splits[-1].n_channels != train.n_channels:
        # Validation has another resolution, so one mean must fill any gaps that occur later.
        n_means = len(config.mean) or 1
        measured = measured._replace(mean=[float(np.mean(measured.mean))] * n_means)
    steps.mean = _given_or_measured(config, "mean", measured.mean)
    if config.standardize:
        steps.std = _given_or_measured(config, "std", measured.std)
    if has_gaps:
        steps.fill = steps.mean
        # An array of embedding indices may declare a fill value that never occurs. Such indices
        # must stay integers.
        steps.keeps_integers = may_be_ids(config, splits) and not measured.n_gaps
    return measured


def may_be_ids(config: ArrayFiles, inputs: list[ChannelArray]) -> bool:
    """Return True if the inputs could be meant for an embedding."""
    may_be_tokens = config.task in (None, "language") and config.n_outputs is not None
    needs_floats = config.standardize or (config.is_for_built_in_model and not may_be_tokens)
    return not needs_floats and all(array.dtype.kind in "iu" for array in inputs)


def plan_targets(
    config: ArrayFiles, splits: list[ChannelArray], rows: np.ndarray
) -> Statistics | None:
    """Set the preprocessing of the targets, like `plan_inputs`."""
    train = splits[0]
    has_gaps = any(array.declares_gaps for array in splits)
    are_labels = has_class_labels(config, [array.variable for array in train.arrays])
    standardizes = config.standardize and not are_labels
    if not has_gaps and not standardizes:
        return None
    measured = _measure(train, rows)
    if standardizes:
        train.steps.mean = _given_or_measured(config, "target_mean", measured.mean)
        train.steps.std = _given_or_measured(config, "target_std", measured.std)
    elif are_labels:
        train.steps.gap_label = _choose_gap_label(config, splits)
    return measured


def _choose_gap_label(config: ArrayFiles, splits: list[ChannelArray]) -> int:
    """Return the class label that marks a gap.

    Unless `data.ignore_index` is set, the files' fill value is preferred, because a custom loss
    expects that value.
    """
    if config.ignore_index is not None:
        return config.ignore_index
    fill_values = [split.arrays[0].variable.integer_fill_value for split in splits]
    first = fill_values[0]
    if first is None or len(set(fill_values)) > 1:
        return DEFAULT_GAP_LABEL
    return first


def may_have_unlabeled_samples(targets: ChannelArray) -> bool:
    """Return True if some class labels may be missing.

    Per-pixel label maps are not read. They are assumed to have gaps if they declare a fill value.
    """
    if not targets.declares_gaps:
        return False
    if targets.shape not in ((), (1,)):  # more than one value for each sample
        is_one_hot = targets.dtype.kind == "f" and len(targets.shape) == 1
        return not is_one_hot
    for start in range(0, targets.n_rows, _LABELS_PER_READ):
        rows = np.arange(start, min(start + _LABELS_PER_READ, targets.n_rows))
        if np.isnan(targets.read_decoded(rows)).any():
            return True
    return False


def _measure(array: ChannelArray, rows: np.ndarray) -> Statistics:
    if array.dtype.kind == "c":
        raise ConfigError(
            f"{array.arrays[0].name} is complex, but data.standardize needs real numbers. Remove "
            "the key, or list the real and the imaginary part as two arrays"
        )
    return measure_statistics(array, rows)


def _given_or_measured(config: ArrayFiles, key: str, measured: list[float]) -> list[float]:
    given: list[float] = getattr(config, key)
    if given and len(given) != len(measured):
        raise ConfigError(
            f"data.{key} has {len(given)} value(s), but the data have {len(measured)} channel(s). "
            "Give one for each channel, or remove the key to have them measured"
        )
    return given or measured
