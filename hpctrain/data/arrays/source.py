"""Loads `data.kind = "arrays"`: rank 0 inspects the files and tells all ranks how to read them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter

from hpctrain.data.arrays import preprocessing
from hpctrain.data.arrays.channels import ChannelArray, Preprocessing
from hpctrain.data.arrays.dataset import OnDiskArrayDataset
from hpctrain.data.arrays.inspection import (
    Names,
    Variable,
    as_list,
    check_equal_lengths,
    inspect_variables,
)
from hpctrain.data.arrays.joined_array import OpenFiles
from hpctrain.data.arrays.statistics import Statistics, sample_input_rows
from hpctrain.data.loading.validation_split import split_rows
from hpctrain.data.sources.custom_dataset import infer_spec, wrap_datasets
from hpctrain.data.spec import DataSets, Spec
from hpctrain.errors import DataError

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


def open_array_datasets(
    root: str,
    inputs: Names,
    targets: Names,
    test_inputs: Names,
    test_targets: Names,
    reading: dict[str, Any] | None = None,
) -> tuple[OnDiskArrayDataset, OnDiskArrayDataset | None]:
    """Open the array files and return (training set, validation set or None). Local.

    `reading` comes from `describe_arrays` or `inspect_arrays`. Without it, values are only decoded.

    Raises:
        DataError: A file or array is missing or holds no numbers, or two differ in length.
        BackendError: The library for a format is not installed.
    """
    names = _names_by_key(inputs, targets, test_inputs, test_targets)
    if reading is None:
        plan = _Reading(inspect_variables(root, names, decode=True, needs_time=False))
    else:
        plan = TypeAdapter(_Reading).validate_python(reading)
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
        )

    train = open_split("inputs", "targets")
    if (test_inputs, test_targets) == (inputs, targets):
        return train, train
    test = open_split("test_inputs", "test_targets") if test_inputs else None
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
    """Build the `reading` argument of `open_array_datasets` from file headers alone. Local."""
    names = _names_by_key(config.inputs, config.targets, config.test_inputs, config.test_targets)
    needs_time = config.lead > 0
    variables = inspect_variables(config.root, names, decode=config.decode, needs_time=needs_time)
    moved = preprocessing.find_channels_last(config, variables)
    inputs = Preprocessing(channels_last="inputs" in moved)
    targets = Preprocessing(channels_last="targets" in moved)
    return asdict(_Reading(variables, config.decode, config.lead, inputs, targets))


def inspect_arrays(config: ArrayFiles) -> dict[str, Any]:
    """Read the headers and some values, and return the `inspection` for `load_arrays`. Local."""
    factory, arguments = config.get_dataset_factory()
    train, test = factory(*arguments)
    splits = [train] if test is None else [train, test]
    inputs = [dataset.input_array for dataset in splits]
    targets = [dataset.target_array for dataset in splits]
    training_pairs, _ = split_rows(config, train, test, holds_out_last=config.lead > 0)
    rows = sample_input_rows(train, training_pairs)
    with closing(train.files):
        measured = {
            "input": preprocessing.plan_inputs(config, inputs, rows),
            "target": preprocessing.plan_targets(config, targets, rows + config.lead),
        }
        spec, hint = _infer_spec(config, train, targets)
    # The last split is the validation set, or the training set again if there is none.
    for trained, held_out in ((inputs[0], inputs[-1]), (targets[0], targets[-1])):
        # No mean at all, or a single one, fits any number of channels.
        if len(trained.steps.mean) not in (0, 1, held_out.n_channels):
            raise DataError(
                f"{held_out.arrays[0].name}: validation samples have the shape {held_out.shape}, "
                f"and training samples {trained.shape}. Give both the same channels"
            )
    steps = {"inputs": asdict(inputs[0].steps), "targets": asdict(targets[0].steps)}
    notes = [hint, *_describe_gaps(measured, len(rows))]
    became_floats = inputs[0].steps.fill and not inputs[0].steps.keeps_integers
    if became_floats and preprocessing.may_be_ids(config, inputs):
        notes.append("gaps make the inputs floats: if they are padded ids, set data.decode = false")
    shape = spec.input_shape
    if _looks_channels_last(shape) and not config.channels_last:
        notes.append(f"inputs are {shape}: if channels come last, set data.channels_last = true")
    reading = arguments[-1]  # the last argument of `open_array_datasets`
    warnings = [_warn_of_interruptions(splits), _warn_of_slow_reads(train)]
    return {
        "reading": reading | steps,
        "spec": asdict(spec),
        "hint": "; ".join(filter(None, notes)),
        "warnings": [warning for warning in warnings if warning],
    }


def _looks_channels_last(shape: tuple[int, ...]) -> bool:
    """Return True if the last axis is at most a quarter as long as the two before it."""
    if len(shape) < 3:
        return False
    height, width, channels = shape[-3:]
    return 4 * channels <= min(height, width)


def load_arrays(config: ArrayFiles, inspection: Mapping[str, Any], seed: int) -> DataSets:
    """Open the inspected arrays on this rank, and start its data-loading processes. Local."""
    factory, arguments = config.get_dataset_factory()
    train, test = factory(*arguments)
    rows = split_rows(config, train, test, holds_out_last=config.lead > 0)
    spec = TypeAdapter(Spec).validate_python(inspection["spec"])
    data = wrap_datasets(config, train, test, rows, spec, inspection["hint"], seed)
    data.windows = [*data.windows, train.files]
    data.warnings = inspection["warnings"]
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


def _describe_gaps(measured: Mapping[str, Statistics | None], n_rows: int) -> Iterator[str]:
    for side, statistics in measured.items():
        if statistics and statistics.n_gaps:
            share = 100 * statistics.n_gaps / statistics.n_values
            yield f"{statistics.n_gaps:,} gaps ({share:.3g} %) in {n_rows:,} training {side}s"


def _warn_of_interruptions(splits: list[OnDiskArrayDataset]) -> str:
    for dataset in splits:
        for array in dataset.input_array.arrays + dataset.target_array.arrays:
            if rows := array.variable.interruptions:
                return (
                    f"{array.name}: the time coordinate is missing or does not continue at the "
                    f"start of {len(rows):,} file(s), first in {array.find_file(rows[0])}. No pair "
                    "of data.lead spans these places"
                )
    return ""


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
        f"{worst.variable.rows_per_chunk:,} rows. Save it with chunks of "
        f"{(1, *worst.variable.shape)}, for example by h5repack -l, nccopy -c or xarray's encoding"
    )
