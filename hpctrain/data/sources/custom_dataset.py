"""A user's own data: `kind = "package.module:function"`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, IterableDataset

from hpctrain.config_base import load_function
from hpctrain.data.dict_fields import Fields, input_and_label
from hpctrain.data.labels import as_classes, question_about, span, targets_of, whole_set
from hpctrain.data.map_dataset import DatasetSamples, ItemReader, form_of
from hpctrain.data.nested_batch import Nested, Part
from hpctrain.data.partition import hold_out
from hpctrain.data.per_sample_seeding import seeded
from hpctrain.data.sources.base import at_most
from hpctrain.data.spec import THE_SAME, DataSets, Spec
from hpctrain.data.worker_processes import Read, Workers
from hpctrain.errors import ConfigError, DataError
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.data.config import ItemSource

_OPENING = 0
"""What the global random generators begin with where a user's function makes the data: a split that
it draws is the same on all ranks, at every start and under every seed."""
_READ_FOR_LABELS = 10_000
"""Items that are read at the start to count their classes, where nothing else tells."""


def load(table: ItemSource, node: Communicator, seed: int) -> DataSets:
    """Local: every rank opens the data.

    Raises:
        ConfigError: the module or function is missing, the arguments do not fit, or what was
            returned is no data set.
        DataError: items make no batch.
    """
    make, arguments = table.opened()
    reader = ItemReader(
        table.kind, load_function("data.collate", table.collate, []) if table.collate else None
    )
    with seeded(_OPENING):
        train, test = make(*arguments)
        spec, question = _describe(table, train, reader)
    if test is None:
        kept, held = hold_out(
            None, len(train), table.test_fraction, "give a held-out set of its own"
        )
        rows = [(train, kept), (train, held)]
    else:
        rows = [(train, np.arange(len(train))), (test, np.arange(len(test)))]
    workers = None
    if table.workers:
        told = (table.kind, make, arguments, table.collate)
        workers = Workers(table.workers, _open, told, seed, table.kind)
    limits = (table.limit_train, table.limit_test)
    splits = [
        DatasetSamples(dataset, chosen[: at_most(len(chosen), limit)], spec, reader, name, workers)
        for (dataset, chosen), limit, name in zip(
            rows, limits, ("training", "held-out"), strict=True
        )
    ]
    for samples in splits:
        if not len(samples):
            raise DataError(f'data.kind = "{table.kind}": the {samples.name} set is empty')
    found = train.names if isinstance(train, Fields) else {}
    chosen = ""
    if found and "inputs" not in table.model_fields_set:
        chosen = f"{found['targets']} from {found['inputs']}"
    names = getattr(whole_set(train), "classes", ())
    named = len(names) == spec.n_outputs and all(isinstance(name, str) for name in names)
    return DataSets(
        splits[0],
        splits[1],
        spec,
        windows=[workers] if workers else [],
        processes=table.workers,
        found=found,
        classes=list(names) if named else (),
        question="; ".join(filter(None, (chosen, question, THE_SAME if test is train else ""))),
    )


def _describe(table: ItemSource, dataset: Any, reader: ItemReader) -> tuple[Spec, str]:
    """What the first item tells, and what the keys add; `DataSets.question`."""
    if len(dataset) == 0:
        raise DataError(f'data.kind = "{table.kind}": the training set is empty')
    inputs, targets = reader.read(dataset, [0])
    dataset = whole_set(dataset)
    shape: tuple[int, ...] = ()
    dtype = "float32"
    if isinstance(inputs, Tensor):
        shape = tuple(inputs.shape[1:])
        if not inputs.is_floating_point():
            dtype = "complex64" if inputs.is_complex() else "int64"
    task = table.task
    if isinstance(inputs, Nested) or isinstance(targets, Nested):
        task = task or "own"
    if task == "own":
        known = table.n_outputs or len(getattr(dataset, "classes", ()))
        return Spec("own", shape, dtype, known, form=form_of(inputs, targets)), ""  # type: ignore[arg-type]
    if isinstance(inputs, Nested) or isinstance(targets, Nested):
        raise ConfigError(
            f'data.kind = "{table.kind}": task = "{task}" needs (input, target) pairs of '
            f"tensors, and items are {form_of(inputs, targets)}. A model with a loss of its own "
            "takes them as they are, without task"
        )
    every = getattr(dataset, "targets", None) if table.collate else targets_of(dataset)
    real = targets.is_floating_point()
    n_outputs = table.n_outputs
    if real and task == "classification" and (found := _classes(table, targets)) is not None:
        if n_outputs is None and targets[0].numel() > 1:
            n_outputs = targets[0].numel()
        real, targets = False, found
    if _one_label(table, inputs, targets):
        targets = targets[:, 0]
    task = task or ("regression" if real else "language" if targets.ndim == 2 else "classification")
    if (task == "regression") != real or (task == "language" and targets.ndim != 2):
        raise ConfigError(
            f'data.kind = "{table.kind}": targets are {targets.dtype} of shape '
            f'{tuple(targets.shape[1:])}, which do not fit task = "{task}"; a model with a '
            'loss of its own takes them with task = "own"'
        )
    question = ""
    if real and every is not None and not table.collate:
        question = question_about(every)
    if n_outputs is None and task == "regression":
        n_outputs = targets[0].numel()
    if n_outputs is None and hasattr(dataset, "classes"):
        n_outputs = len(dataset.classes)
    if n_outputs is None and isinstance(getattr(dataset, "num_classes", None), int):
        n_outputs = dataset.num_classes
    if n_outputs is None and task == "classification":
        labels = [every] if every is not None else _read_labels(dataset, reader)
        if spans := [span(part, table.ignore_index) for part in labels]:
            least, n_outputs = min(low for low, _ in spans), max(high for _, high in spans) + 1
            question = f"the smallest label is {least}" if least > 0 else ""
    if n_outputs is None and task == "language":
        raise ConfigError(
            f'data.kind = "{table.kind}": targets are rows of {targets.shape[1]} integers, as '
            "tokens of a text are; set data.n_outputs to the size of the vocabulary, or, where "
            "each sample has one label, give labels of shape (N,)"
        )
    if n_outputs is None:
        raise ConfigError(
            f'data.kind = "{table.kind}": the data set has neither `classes` nor `targets`, and '
            f"with {len(dataset):,} items it is too large to read them all for their labels; set "
            "data.n_outputs"
        )
    many = task == "classification" and targets.ndim > 1
    return Spec(task, shape, dtype, n_outputs, many, table.ignore_index), question  # type: ignore[arg-type]


def _read_labels(dataset: Any, reader: ItemReader) -> Iterator[Part]:
    """Those of each item; of none where reading them all would take long."""
    rows = range(len(dataset) if len(dataset) <= _READ_FOR_LABELS else 0)
    return (reader.read(dataset, [row])[1] for row in rows)


def _classes(table: ItemSource, targets: Tensor) -> Tensor | None:
    found = as_classes(targets.double().numpy(), table.ignore_index)
    return None if found is None else torch.from_numpy(found)


def _one_label(table: ItemSource, inputs: Tensor, targets: Tensor) -> bool:
    """Whether labels of shape (N, 1), as Keras saves them, are no tokens of a text."""
    if targets.is_floating_point() or targets.shape[1:] != (1,) or table.collate:
        return False
    text = inputs.shape == targets.shape and not inputs.is_floating_point()
    return table.task == "classification" or (table.task is None and not text)


def call(
    kind: str,
    args: dict[str, Any],
    inputs: str | list[str],
    targets: str | list[str],
    in_pairs: bool = False,
) -> tuple[Any, Any]:
    """What the user's function returns as (training, held-out or None). Local.

    Args:
        kind: Names the function.
        args: Its arguments.
        inputs: Where items are dictionaries, the fields of `Fields`; else "".
        targets: As `inputs`.
        in_pairs: Name both where they are "" and the items leave no choice.

    Raises:
        ConfigError: the module or function is missing, the arguments do not fit, or it returned no
            data set.
    """
    made = load_function("data", kind, **args)(**args)
    if isinstance(made, Mapping):
        made = _parts(kind, made)
    if isinstance(made, list) and all(isinstance(part, Dataset) for part in made):
        made = tuple(made)  # as random_split returns them
    pair = made if isinstance(made, tuple) and len(made) == 2 else (made, None)
    for dataset in pair[: 2 if isinstance(made, tuple) else 1]:
        maps = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
        if not maps or isinstance(dataset, IterableDataset):
            raise ConfigError(
                f'data.kind = "{kind}" returned {type(made).__name__}; it must return a map-style '
                "torch.utils.data.Dataset (with __getitem__ and __len__), or a pair (train, test) "
                "of them."
            )
    if in_pairs and not inputs:
        inputs, targets = input_and_label(pair[0])
    if not inputs:
        return pair
    first, second = (part if part is None else Fields(part, inputs, targets) for part in pair)
    return first, first if pair[1] is pair[0] else second


def _parts(kind: str, named: Mapping[str, Any]) -> Any:
    """The training and the held-out set of several that have names, as Hugging Face's have."""
    others = [name for name in named if name != "train"]
    if "train" not in named or len(others) > 1:
        raise ConfigError(
            f'data.kind = "{kind}" returned a dictionary of {", ".join(map(str, named))}; return '
            'the set to train on, or a pair of two: found["train"], found["validation"]'
        )
    return (named["train"], named[others[0]]) if others else named["train"]


def _open(
    kind: str,
    make: Callable[..., tuple[Any, Any]],
    arguments: tuple[Any, ...],
    collate: str | None,
) -> Read:
    """In a worker: the data sets once more, and how their items are read."""
    with seeded(_OPENING):
        train, test = make(*arguments)
    splits = (train, train if test is None else test)
    reader = ItemReader(kind, load_function("data.collate", collate, []) if collate else None)
    return lambda split, rows, epoch: reader.read(splits[split], rows)
