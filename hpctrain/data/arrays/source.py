"""Loads `data.kind = "arrays"`: rank 0 inspects the files and tells all ranks how to read them."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from pydantic import TypeAdapter

from hpctrain.data.arrays import gaps, preprocessing
from hpctrain.data.arrays.channels import ChannelArray, Preprocessing
from hpctrain.data.arrays.dataset import OnDiskArrayDataset
from hpctrain.data.arrays.fields import encode_mask
from hpctrain.data.arrays.inspection import NOT_ALIGNED, Inspection, inspect_variables
from hpctrain.data.arrays.joined_array import OpenFiles
from hpctrain.data.arrays.statistics import sample_input_rows
from hpctrain.data.arrays.variable import Names, Variable, as_list, check_equal_lengths
from hpctrain.data.loading.validation_split import ComputedRows, Rows, split_rows
from hpctrain.data.sources.custom_dataset import infer_spec, wrap_datasets
from hpctrain.data.spec import DataSets, Spec
from hpctrain.errors import ConfigError, DataError, DataMismatchError

if TYPE_CHECKING:
    from hpctrain.data.config import ArrayFiles

_READ_OVERHEAD_BYTES = 8 << 10
"""The fixed cost of one read, as the bytes that could be decompressed in that time."""
_CHUNK_CACHE_BYTES = 1 << 20


@dataclass
class _Reading:
    """The settings with which a rank or a data worker reads samples, sent to it as JSON."""

    variables: dict[str, list[Variable]]
    """The arrays of each key, such as "test_inputs"."""
    decode: bool = True
    lead: int = 0
    inputs: Preprocessing = field(default_factory=Preprocessing)
    targets: Preprocessing = field(default_factory=Preprocessing)
    history: int = 1

    def to_json(self) -> dict[str, Any]:
        content: dict[str, Any] = TypeAdapter(_Reading).dump_python(self)
        return content


@dataclass
class _Survey:
    """What rank 0 has found in the headers and in a sample of the values."""

    reading: _Reading
    inspection: Inspection
    splits: list[OnDiskArrayDataset]
    """The training set, and the validation set if it has its own arrays."""
    notes: list[str] = field(default_factory=list)


def open_array_datasets(
    root: str,
    inputs: Names,
    targets: Names,
    test_inputs: Names,
    test_targets: Names,
    reading: dict[str, Any] | None = None,
) -> tuple[OnDiskArrayDataset, OnDiskArrayDataset | None]:
    """Open the array files and return (training set, validation set or None).

    `reading` comes from `describe_arrays` or `inspect_arrays`. Without it, values are only decoded.

    Raises:
        DataError: A file or array is missing or holds no numbers, or two differ in length.
        BackendError: The library for a format is not installed.
    """
    names = _names_by_key(inputs, targets, test_inputs, test_targets)
    if reading is None:
        from hpctrain.data.config import ArrayFiles  # that module imports this one

        reading = describe_arrays(ArrayFiles.model_validate({"root": root, **names}))
    return _open_datasets(root, names, TypeAdapter(_Reading).validate_python(reading))


def _open_datasets(
    root: str, names: Mapping[str, Names], plan: _Reading
) -> tuple[OnDiskArrayDataset, OnDiskArrayDataset | None]:
    all_names = [name for key in names for name in as_list(names[key])]
    files = OpenFiles(root, all_names, decode=plan.decode)

    def open_split(input_key: str, target_key: str) -> OnDiskArrayDataset:
        check_equal_lengths(
            as_list(names[input_key]) + as_list(names[target_key]),
            plan.variables[input_key] + plan.variables[target_key],
        )
        return OnDiskArrayDataset(
            ChannelArray(names[input_key], plan.variables[input_key], files, plan.inputs),
            ChannelArray(names[target_key], plan.variables[target_key], files, plan.targets),
            plan.lead,
            files,
            plan.history,
        )

    train = open_split("inputs", "targets")
    if all(names.get(f"test_{key}") == names[key] for key in ("inputs", "targets")):
        return train, train
    test = open_split("test_inputs", "test_targets") if "test_inputs" in names else None
    return train, test


def _names_by_key(
    inputs: Names, targets: Names, test_inputs: Names, test_targets: Names
) -> dict[str, Names]:
    if bool(test_inputs) != bool(test_targets):
        raise DataError("data.test_inputs and data.test_targets: give both or neither")
    names = {"inputs": inputs, "targets": targets}
    if not test_inputs:
        return names
    for key, held_out in (("inputs", test_inputs), ("targets", test_targets)):
        trained = names[key]
        if type(held_out) is not type(trained) or len(as_list(held_out)) != len(as_list(trained)):
            raise DataError(
                f"data.test_{key} is {held_out!r}, but data.{key} is {trained!r}. Give both as a "
                "plain name, or as lists of equal length"
            )
        names[f"test_{key}"] = held_out
    return names


def describe_arrays(config: ArrayFiles) -> dict[str, Any]:
    """Build the `reading` argument of `open_array_datasets` without measuring statistics."""
    names = _names_by_key(config.inputs, config.targets, config.test_inputs, config.test_targets)
    return _plan_reading(config, inspect_variables(config, names).variables).to_json()


def _plan_reading(config: ArrayFiles, variables: dict[str, list[Variable]]) -> _Reading:
    moved = preprocessing.find_channels_last(config, variables)
    inputs = Preprocessing("inputs" in moved, levels_are_channels=config.levels_are_channels)
    targets = Preprocessing("targets" in moved, levels_are_channels=config.levels_are_channels)
    targets.change_over = config.lead if config.predict_change else 0
    if config.predict_change and preprocessing.has_class_labels(config, variables["targets"]):
        raise ConfigError(
            "data.predict_change needs quantities, but the targets are read as classes. Set "
            'data.task = "regression", or remove the key'
        )
    return _Reading(variables, config.decode, config.lead, inputs, targets, config.history)


def check_arrays(config: ArrayFiles) -> list[str]:
    """Inspect the files as a run does, but call none of the user's code. Return warnings."""
    return list(_survey(config).inspection.warnings.values())


def inspect_arrays(config: ArrayFiles) -> dict[str, Any]:
    """Read the headers and some values, and return the `inspection` for `load_arrays`."""
    survey = _survey(config)
    train = survey.splits[0]
    inputs = [dataset.input_array for dataset in survey.splits]
    with closing(train.files):
        spec, hint = _infer_spec(config, train, [split.target_array for split in survey.splits])
    notes = [hint, *survey.notes]
    became_floats = inputs[0].steps.fill and not inputs[0].steps.keeps_integers
    if became_floats and preprocessing.may_be_ids(config, inputs):
        notes.append("gaps make the inputs floats: if they are padded ids, set data.decode = false")
    shape = spec.input_shape
    if _looks_channels_last(shape) and not config.channels_last:
        notes.append(f"inputs are {shape}: if channels come last, set data.channels_last = true")
    return {
        "reading": survey.reading.to_json(),
        "fields": survey.inspection.fields.to_json(),
        "spec": asdict(spec),
        "hint": "; ".join(filter(None, notes)),
        "warnings": list(survey.inspection.warnings.values()),
    }


def _survey(config: ArrayFiles) -> _Survey:
    names = _names_by_key(config.inputs, config.targets, config.test_inputs, config.test_targets)
    inspection = inspect_variables(config, names)
    if inspection.mismatches and not config.is_for_stored_run:
        raise DataMismatchError(inspection.mismatches[0])
    reading = _plan_reading(config, inspection.variables)
    train, test = _open_datasets(config.root, names, reading)
    survey = _Survey(reading, inspection, [train] if test is None else [train, test])
    with closing(train.files):
        training, validation, n_lost = _split_pairs(config, train, test)
        for is_target in (False, True):
            held_out = gaps.Side(survey.splits[-1], validation, is_target)
            _plan_side(config, survey, gaps.Side(train, training, is_target), held_out)
    if n_lost:
        inspection.warnings["history"] = (
            f"{n_lost:,} validation target(s) are left out, because fewer than data.history = "
            f"{config.history} consecutive rows precede them"
        )
    if slow := _warn_of_slow_reads(train):
        inspection.warnings["speed"] = slow
    return survey


def _split_pairs(
    config: ArrayFiles, train: OnDiskArrayDataset, test: OnDiskArrayDataset | None
) -> tuple[Rows, Rows, int]:
    """Return the training pairs, the validation pairs, and how many of those lack their history.

    The split is made without regard to the history, so that runs which differ in it are comparable.
    """
    held_out = None if test is None else test.pairs_without_history
    training, validation = split_rows(
        config, train.pairs_without_history, held_out, holds_out_last=config.lead > 0
    )
    if config.history == 1:
        return training, validation, 0

    def keep_complete(dataset: OnDiskArrayDataset, pairs: Rows, name: str) -> Rows:
        first, last = dataset.pairs_without_history.find_rows(pairs[np.array([0, len(pairs) - 1])])
        kept = range(dataset.pairs.count_before(first), dataset.pairs.count_before(last + 1))
        if not kept:
            raise DataError(
                f"data.history = {config.history} leaves none of the {len(pairs):,} {name} pairs, "
                "because too few consecutive rows precede them. Lower it, or give more rows"
            )
        return ComputedRows(kept)

    complete = keep_complete(test or train, validation, "validation")
    return keep_complete(train, training, "training"), complete, len(validation) - len(complete)


def _plan_side(
    config: ArrayFiles, survey: _Survey, training: gaps.Side, validation: gaps.Side
) -> None:
    """Set the preprocessing of the inputs or the targets, and check their gaps."""
    is_target = training.is_target
    plan = preprocessing.plan_targets if is_target else preprocessing.plan_inputs
    trained = training.array
    held_out = validation.array
    rows = sample_input_rows(training.dataset, training.pairs) + (config.lead if is_target else 0)
    measured = plan(config, [trained, held_out], rows)
    if measured is None:
        return
    # No mean at all, or a single one, fits any number of channels.
    if len(trained.steps.mean) not in (0, 1, held_out.n_channels):
        raise DataError(
            f"{held_out.arrays[0].name}: validation samples have the shape {held_out.shape}, "
            f"and training samples {trained.shape}. Give both the same channels"
        )
    rare_rows, refusal = gaps.search_empty_channels(training, validation, measured)
    if rare_rows and config.align:
        rows = np.union1d(rows, rare_rows)
        measured = plan(config, [trained, held_out], rows) or measured
    if is_target:
        refusal = refusal or gaps.describe_empty_validation(validation)
    if refusal and config.align:
        raise DataError(refusal)
    if refusal:
        survey.inspection.warnings.setdefault("gaps", f"{refusal}. {NOT_ALIGNED}")
    if is_target and not config.trained_fields:
        is_unobserved = gaps.find_unobserved_points(training, validation, measured)
        survey.inspection.fields.unobserved = encode_mask(is_unobserved)
    n_passing_gaps = measured.n_gaps - len(rows) * int((~measured.is_observed).sum())
    if is_target and config.predict_change and n_passing_gaps > 0.01 * measured.n_values:
        survey.inspection.warnings["change"] = (
            f"{n_passing_gaps / measured.n_values:.0%} of the changes are unknown because of "
            "passing gaps. A point whose last value is missing gets no forecast and does not count "
            "in rmse; remove data.predict_change to forecast such points too"
        )
    if measured.n_gaps:
        share = 100 * measured.n_gaps / measured.n_values
        side = "targets" if is_target else "inputs"
        survey.notes.append(
            f"{measured.n_gaps:,} gaps ({share:.3g} %) in {len(rows):,} training {side}"
        )


def _looks_channels_last(shape: tuple[int, ...]) -> bool:
    """Return True if the last axis is at most a quarter as long as the two before it."""
    if len(shape) < 3:
        return False
    height, width, channels = shape[-3:]
    return 4 * channels <= min(height, width)


def load_arrays(config: ArrayFiles, inspection: Mapping[str, Any], seed: int) -> DataSets:
    """Open the inspected arrays on this rank, and start its data-loading processes."""
    names = (config.inputs, config.targets, config.test_inputs, config.test_targets)
    factory = partial(open_array_datasets, config.root, *names, inspection["reading"])
    train, test = factory()
    rows = _split_pairs(config, train, test)[:2]
    spec = TypeAdapter(Spec).validate_python(inspection["spec"])
    data = wrap_datasets(config, factory, train, test, rows, spec, inspection["hint"], seed)
    data.windows = [*data.windows, train.files]
    data.warnings = inspection["warnings"]
    data.fields = inspection["fields"]
    statistics = {
        "mean": train.input_array.steps.mean,
        "std": train.input_array.steps.std,
        "target_mean": train.target_array.steps.mean,
        "target_std": train.target_array.steps.std,
    }
    data.found = {key: values for key, values in statistics.items() if values}
    return data


def _infer_spec(
    config: ArrayFiles, train: OnDiskArrayDataset, targets: list[ChannelArray]
) -> tuple[Spec, str]:
    steps = train.target_array.steps
    are_labels = steps.gap_label is not None
    # Setting `ignore_index` changes the model for binary classification, so set it only if labels
    # may really be missing, not whenever a fill value is declared.
    if are_labels and any(map(preprocessing.may_have_unlabeled_samples, targets)):
        config = config.model_copy(update={"ignore_index": steps.gap_label})
    spec, hint = infer_spec(config, train)
    sides = {"inputs": train.input_array, "targets": train.target_array}
    spec = replace(
        spec,
        target_mean=tuple(steps.mean),
        target_std=tuple(steps.std),
        has_gaps=not are_labels and any(array.declares_gaps for array in targets),
        channels_last=tuple(key for key, array in sides.items() if array.steps.channels_last),
    )
    return spec, hint


def _warn_of_slow_reads(train: OnDiskArrayDataset) -> str:
    """Return a warning if reading a random sample loads ten times its size or more, else ""."""
    arrays = train.input_array.arrays + train.target_array.arrays
    sample_bytes = sum(array.variable.row_bytes + _READ_OVERHEAD_BYTES for array in arrays)
    chunk_bytes = {}
    for array in arrays:
        variable = array.variable
        if variable.files[0].endswith(".npz") and len(variable.files) > train.files.share:
            return (
                f"{array.name}: shuffled reading is slow, because most samples load a whole .npz "
                "file. Save the arrays as .npy or HDF5"
            )
        if sum(variable.rows) * variable.row_bytes > _CHUNK_CACHE_BYTES:
            chunk_bytes[array] = variable.rows_per_chunk * variable.row_bytes
    if sum(chunk_bytes.values()) < 10 * sample_bytes:
        return ""
    worst = max(chunk_bytes, key=chunk_bytes.__getitem__)
    return (
        f"{worst.name}: shuffled reading is slow, because each sample reads chunks of "
        f"{worst.variable.rows_per_chunk:,} rows. Save it with its samples first and chunks of "
        f"{(1, *worst.variable.shape)}, for example by h5repack -l, nccopy -c or xarray's encoding"
    )
