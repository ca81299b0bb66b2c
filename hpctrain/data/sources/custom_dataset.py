"""Loads map-style datasets, such as those of `data.kind = "package.module:function"`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.utils.data import Dataset, IterableDataset

from hpctrain.config_base import import_user_function
from hpctrain.data import label_type_detection
from hpctrain.data.label_type_detection import get_dataset_targets, unwrap_subset
from hpctrain.data.loading.collate_generators import SeededCollate
from hpctrain.data.loading.dict_dataset import (
    DictToPairDataset,
    FieldNames,
    find_class_names,
    infer_input_label_fields,
)
from hpctrain.data.loading.map_dataset import (
    BatchCollator,
    TorchDatasetAdapter,
    describe_non_pair_items,
)
from hpctrain.data.loading.named_items import has_named_fields
from hpctrain.data.loading.nested_batch import BatchData, NestedBatch
from hpctrain.data.loading.opaque_batch import OPAQUE_FORM, OpaqueBatch
from hpctrain.data.loading.per_sample_seeding import record_generator_seeds, temporary_seed
from hpctrain.data.loading.validation_split import Rows, split_rows
from hpctrain.data.loading.worker_processes import BatchReader, DataWorkerPool
from hpctrain.data.spec import SAME_SPLIT_HINT, DataSets, Spec, Task
from hpctrain.errors import ConfigError, DataError
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.data.config import CustomData, ItemSource

_FACTORY_SEED = 0
"""Seed of the global RNGs while the user's function builds the dataset, so that a random split is
the same on all ranks, at every launch and for every run seed.
"""
_TRIAL_ITEMS = 7
"""Number of items that are collated at start-up to see if batches can be sliced by sample."""
_MAX_LABEL_SCAN = 10_000
"""Size of the largest dataset that is read in full at start-up to count its classes."""


def load_custom_dataset(config: CustomData, node: Communicator, seed: int) -> DataSets:
    """Create the user's PyTorch datasets on this rank and start the data-loading processes.

    The task, the input shape and the number of classes are inferred from the data.

    Raises:
        ConfigError: the module or function is missing, the arguments do not fit, or what was
            returned is no dataset.
        DataError: items make no batch.
    """
    in_pairs = config.is_for_built_in_model and config.collate is None and config.task != "own"
    factory = partial(
        call_dataset_function, config.kind, config.args, config.inputs, config.targets, in_pairs
    )
    with temporary_seed(_FACTORY_SEED):
        with record_generator_seeds() as seeds:
            train, test = factory()
        first_batch = _read_first_batch(config, train)
        spec, hint = infer_spec(config, train, first_batch)
    rows = split_rows(config, train, test)
    data = wrap_datasets(config, factory, train, test, rows, spec, hint, seed)
    is_unseeded = any(given is None for given in seeds)
    return replace(data, is_unseeded=is_unseeded, first_batch=first_batch)


def wrap_datasets(
    config: ItemSource,
    factory: Callable[[], tuple[Any, Any]],
    train: Any,
    test: Any,
    rows: tuple[Rows, Rows],
    spec: Spec,
    hint: str,
    seed: int,
) -> DataSets:
    """Make map-style datasets readable in batches, and start the data-loading processes.

    `factory` has created `train` and `test`. It must be picklable, because each process calls it
    to open its own copy. `rows` comes from `split_rows`, and `spec` and `hint` come from
    `infer_spec`.
    """
    is_opaque = spec.form == OPAQUE_FORM
    reader = _make_batch_collator(config.kind, config.collate, is_opaque, seed)
    workers = None
    if config.workers:
        args = (config.kind, factory, config.collate, is_opaque, seed)
        workers = DataWorkerPool(config.workers, _make_worker_reader, args, seed, config.kind)
    held_out = train if test is None else test
    splits = [
        TorchDatasetAdapter(train, rows[0], spec, reader, "training", workers),
        TorchDatasetAdapter(held_out, rows[1], spec, reader, "validation", workers),
    ]
    for samples in splits:
        if not len(samples):
            raise DataError(f'data.kind = "{config.kind}": the {samples.name} set is empty')
    fields = train.field_names if isinstance(train, DictToPairDataset) else {}
    chosen = ""
    if fields and "inputs" not in config.model_fields_set:
        chosen = f"{fields['targets']} from {fields['inputs']}"
    names = find_class_names(train)
    # With task = "own", the number of outputs may be unknown.
    named = spec.n_outputs in (0, len(names)) and all(isinstance(name, str) for name in names)
    hints = (chosen, hint, SAME_SPLIT_HINT if test is train else "")
    return DataSets(
        splits[0],
        splits[1],
        spec,
        windows=[workers] if workers else [],
        processes=config.workers,
        found=fields,
        classes=names if named else (),
        hint="; ".join(filter(None, hints)),
    )


def _read_first_batch(config: ItemSource, dataset: Any) -> tuple[BatchData, BatchData]:
    """Return a dataset's first item as a batch, which is empty if only the model can tell how."""
    if len(dataset) == 0:
        raise DataError(f'data.kind = "{config.kind}": the training set is empty')
    try:
        return _make_batch_collator(config.kind, config.collate).read_batch(dataset, [0])
    except DataError as error:
        may_go_by_name = not (config.is_for_built_in_model or config.collate)
        is_unreadable = isinstance(error.__cause__, OSError)
        if is_unreadable or not (may_go_by_name and has_named_fields(dataset[0])):
            raise
    # A Hugging Face model skips fields such as the raw text. Any other gets this error later.
    return NestedBatch({}, 1), NestedBatch(None, 1)


def infer_spec(
    config: ItemSource, dataset: Any, first_batch: tuple[BatchData, BatchData] | None = None
) -> tuple[Spec, str]:
    """Infer a dataset's task, input shape and number of classes from its first item and config.

    Returns:
        The `Spec`, and the `DataSets.hint`.
    """
    inputs, targets = first_batch or _read_first_batch(config, dataset)
    reader = _make_batch_collator(config.kind, config.collate)
    task = config.task
    if isinstance(inputs, NestedBatch) or isinstance(targets, NestedBatch) or targets.is_complex():
        task = task or "own"
    # Only task = "own" is tested for batches that cannot be sliced, because reading the test batch
    # advances any random generator that the dataset holds.
    if task == "own" and config.collate and _has_opaque_batch(dataset, reader):
        inputs = OpaqueBatch(None, size=1)
    dataset = unwrap_subset(dataset)
    shape, dtype = _infer_input_shape_and_dtype(inputs)
    if task == "own":
        known = config.n_outputs or len(getattr(dataset, "classes", ()))
        return Spec("own", shape, dtype, known, form=describe_non_pair_items(inputs, targets)), ""  # type: ignore[arg-type]
    if isinstance(inputs, NestedBatch) or isinstance(targets, NestedBatch):
        raise ConfigError(
            f'data.kind = "{config.kind}": task = "{task}" needs (input, target) pairs of '
            f"tensors, and items are {describe_non_pair_items(inputs, targets)}. A model with a "
            "loss of its own takes them as they are, without task"
        )
    all_targets = (
        getattr(dataset, "targets", None) if config.collate else get_dataset_targets(dataset)
    )
    task, targets, n_outputs = _infer_task(config, inputs, targets)
    if config.is_for_built_in_model and dtype == "int64" and task != "language":
        dtype = "float32"  # only a language model or a user's embedding takes integers as ids
    hint = ""
    if task == "regression":
        if all_targets is not None and not config.collate:
            hint = label_type_detection.diagnose_regression_targets(all_targets)
        if n_outputs is None:
            n_outputs = targets[0].numel()
    elif n_outputs is None:
        n_outputs, hint = _count_classes(config, task, dataset, reader, targets, all_targets)
    many_labels = task == "classification" and targets.ndim > 1
    spec = Spec(task, shape, dtype, n_outputs, many_labels, config.ignore_index)  # type: ignore[arg-type]
    return replace(spec, target_shape=tuple(targets.shape[1:])), hint


def _has_opaque_batch(dataset: Any, reader: BatchCollator) -> bool:
    """Return True if a test batch of evenly spaced items cannot be sliced by sample.

    One item is not enough for this test: a graph with a single node seems to have one row per
    sample.
    """
    rows = [index * len(dataset) // _TRIAL_ITEMS for index in range(_TRIAL_ITEMS)]
    # Ignore errors, because the collate function may support only batches of one item. A real error
    # is raised again during training.
    with temporary_seed(_FACTORY_SEED), suppress(Exception):
        return isinstance(reader.read_batch(dataset, rows)[0], OpaqueBatch)
    return False


def _infer_input_shape_and_dtype(inputs: BatchData) -> tuple[tuple[int, ...], str]:
    """Return the shape and dtype of one sample in a batch. Nested inputs have an empty shape."""
    if not isinstance(inputs, Tensor):
        return (), "float32"
    shape = tuple(inputs.shape[1:])
    if inputs.is_floating_point():
        return shape, "float32"
    return shape, "complex64" if inputs.is_complex() else "int64"


def _infer_task(
    config: ItemSource, inputs: Tensor, targets: Tensor
) -> tuple[Task, Tensor, int | None]:
    """Infer the task from a batch of one sample, or check that the configured task fits it.

    Returns:
        The task, the targets in the form that its loss takes, and the number of outputs if the
        configuration or the width of one-hot labels gives it.
    """
    is_float = targets.is_floating_point() or config.task == "regression"
    n_outputs = config.n_outputs
    float_labels = is_float and config.task == "classification"
    classes = _targets_to_class_indices(config, targets) if float_labels else None
    if classes is not None:
        if n_outputs is None and targets.numel() > classes.numel():  # one-hot rows
            n_outputs = targets[0].numel()
        is_float = False
        targets = classes
    if _is_class_label_column(config, inputs, targets):
        targets = targets[:, 0]
    integer_task: Task = "language" if targets.ndim == 2 else "classification"
    default_task: Task = "regression" if is_float else integer_task
    task = config.task or default_task
    needs_floats = task == "regression"
    lacks_token_rows = task == "language" and targets.ndim != 2
    if needs_floats != is_float or lacks_token_rows:
        raise ConfigError(
            f'data.kind = "{config.kind}": targets are {targets.dtype} of shape '
            f'{tuple(targets.shape[1:])}, which do not fit task = "{task}"; a model with a '
            'loss of its own takes them with task = "own"'
        )
    return task, targets, n_outputs


def _count_classes(
    config: ItemSource,
    task: Task,
    dataset: Any,
    reader: BatchCollator,
    first_targets: Tensor,
    all_targets: Any,
) -> tuple[int, str]:
    """Return the number of classes or tokens, and a hint if the labels do not start at 0."""
    if hasattr(dataset, "classes"):
        return len(dataset.classes), ""
    if isinstance(getattr(dataset, "num_classes", None), int):
        return dataset.num_classes, ""
    if task == "language":
        raise ConfigError(
            f'data.kind = "{config.kind}": targets are rows of {first_targets.shape[1]} integers, '
            "as tokens of a text are; set data.n_outputs to the size of the vocabulary, or, where "
            "each sample has one label, give labels of shape (N,)"
        )
    labels = [all_targets] if all_targets is not None else _iter_all_labels(dataset, reader)
    spans = [label_type_detection.min_max_class_label(part, config.ignore_index) for part in labels]
    if not spans:
        raise ConfigError(
            f'data.kind = "{config.kind}": the dataset has neither `classes` nor `targets`, and '
            f"with {len(dataset):,} items it is too large to read them all for their labels; set "
            "data.n_outputs"
        )
    lowest = min(low for low, _ in spans)
    highest = max(high for _, high in spans)
    hint = f"the smallest label is {lowest}" if lowest > 0 else ""
    return highest + 1, hint


def _iter_all_labels(dataset: Any, reader: BatchCollator) -> Iterator[BatchData]:
    """Yield the label of every item in a dataset, in order to count its classes.

    Nothing is yielded if the dataset is too large to read in full.
    """
    if len(dataset) > _MAX_LABEL_SCAN:
        return
    for row in range(len(dataset)):
        _, label = reader.read_batch(dataset, [row])
        yield label


def _targets_to_class_indices(config: ItemSource, targets: Tensor) -> Tensor | None:
    classes = label_type_detection.to_class_indices(targets.double().numpy(), config.ignore_index)
    return None if classes is None else torch.from_numpy(classes)


def _is_class_label_column(config: ItemSource, inputs: Tensor, targets: Tensor) -> bool:
    """Return True if (N, 1) integer targets are class labels, as in Keras, and not tokens."""
    if targets.is_floating_point() or targets.shape[1:] != (1,) or config.collate:
        return False
    text = inputs.shape == targets.shape and not inputs.is_floating_point()
    return config.task == "classification" or (config.task is None and not text)


def call_dataset_function(
    kind: str, args: dict[str, Any], inputs: FieldNames, targets: FieldNames, in_pairs: bool
) -> tuple[Any, Any]:
    """Call the user's dataset function and return (training set, validation set or None).

    Args:
        kind: The function, as "package.module:function".
        args: Its keyword arguments.
        inputs: For dictionary items, the input field or fields; else "".
        targets: For dictionary items, the target field or fields; else "".
        in_pairs: Infer both field names if they are "" and the items are unambiguous.

    Raises:
        ConfigError: The module or function is missing, the arguments do not fit, or the result
            is not a dataset.
    """
    data = import_user_function("data", kind, **args)(**args)
    if isinstance(data, Mapping):
        data = _pick_train_and_validation(kind, data)
    if isinstance(data, list) and all(isinstance(part, Dataset) for part in data):
        data = tuple(data)  # as random_split returns them
    pair = data if isinstance(data, tuple) and len(data) == 2 else (data, None)
    # A single dataset is checked without the None that was added above.
    n_given = 2 if isinstance(data, tuple) else 1
    for dataset in pair[:n_given]:
        map_style = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
        if not map_style or isinstance(dataset, IterableDataset):
            raise ConfigError(
                f'data.kind = "{kind}" returned {type(data).__name__}; it must return a map-style '
                "torch.utils.data.Dataset (with __getitem__ and __len__), or a pair (train, test) "
                "of them."
            )
    if in_pairs and not inputs:
        inputs, targets = infer_input_label_fields(pair[0])
    if not inputs:
        return pair
    train, test = pair
    train_pairs = DictToPairDataset(train, inputs, targets)
    test_pairs = None if test is None else DictToPairDataset(test, inputs, targets)
    if test is train:
        return train_pairs, train_pairs
    return train_pairs, test_pairs


def _pick_train_and_validation(kind: str, named: Mapping[str, Any]) -> Any:
    """Return the training split, or (training, validation), from a dict like `DatasetDict`."""
    others = [name for name in named if name != "train"]
    if "train" not in named or len(others) > 1:
        raise ConfigError(
            f'data.kind = "{kind}" returned a dictionary of {", ".join(map(str, named))}; return '
            'the set to train on, or a pair such as (splits["train"], splits["validation"])'
        )
    return (named["train"], named[others[0]]) if others else named["train"]


def _make_batch_collator(
    kind: str, collate: str | None, is_opaque: bool = False, seed: int = 0
) -> BatchCollator:
    # The empty list stands for the items, so that the function's signature can be checked.
    function = import_user_function("data.collate", collate, []) if collate else None
    return BatchCollator(kind, SeededCollate(function) if function else None, is_opaque, seed)


def _make_worker_reader(
    kind: str,
    make: Callable[[], tuple[Any, Any]],
    collate: str | None,
    is_opaque: bool,
    seed: int,
) -> BatchReader:
    """Recreate the datasets in a data-loading process, and return a function that reads batches."""
    with temporary_seed(_FACTORY_SEED):
        train, test = make()
    splits = (train, train if test is None else test)
    reader = _make_batch_collator(kind, collate, is_opaque, seed)

    def read(request: Any, rows: Sequence[int], epoch: int) -> tuple[BatchData, BatchData]:
        split, arguments = request
        return replace(reader, arguments=arguments).read_batch(splits[split], rows, epoch)

    return read
