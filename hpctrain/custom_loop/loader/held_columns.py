"""Takes a few rows from the data that a loader's dataset holds, without running its code.

Tensors, arrays, lists and tables can be read directly. Whatever a dataset computes or loads in
`__getitem__`, such as a random augmentation, stays out of sight.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sized
from types import FunctionType
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import ConcatDataset, Dataset, IterableDataset, Subset, SubsetRandomSampler

_ROWS = 512
_MAX_MEMBERS = 32
"""The most columns of a table, or parts of a dataset, that are looked at."""
_MAX_DEPTH = 8
_RUNS_PER_ROW = 4
_RUN_LENGTH = 16
"""A long row is read in a few runs of values, so that a mapped file is read in few places."""
_SEQUENCES = (list, tuple, range)
_ARRAYS = (np.ndarray, np.memmap, torch.Tensor)
"""Types are compared exactly, because a subclass may run the user's code."""

Positions = NDArray[np.int64]


class Column(NamedTuple):
    """Some rows of one tensor, array, list or table column."""

    name: str
    length: int
    """The number of rows from which these were taken."""
    rows: list[Any] | NDArray[Any]
    """Python objects, or a matrix of numbers."""
    are_names: bool = False
    """True if the rows are not samples, but the sorted names of classes or of a table's columns."""


def sample_columns(loader: Any, count: int = _ROWS) -> Iterator[Column]:
    """Yield `count` evenly spaced rows of all that a `DataLoader` is known to serve. Local."""
    dataset = loader.dataset
    sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
    indices = sampler.indices if type(sampler) is SubsetRandomSampler else sampler
    if type(indices) in _SEQUENCES + _ARRAYS:
        dataset = Subset(dataset, indices)
    # A loader's dataset need not derive from `Dataset`.
    if isinstance(dataset, Sized) and not isinstance(dataset, IterableDataset):
        length = len(dataset)
        yield from _sample(dataset, "dataset", spread_positions(length, count), length, depth=0)


def spread_positions(length: int, count: int) -> Positions:
    """Return at most `count` evenly spaced positions, including the first and the last."""
    return np.linspace(0, length - 1, min(length, count)).astype(np.int64)


def positions_in_row(size: int) -> Positions:
    """Return the positions of the values that stand for a row with `size` values."""
    if size <= _RUNS_PER_ROW * _RUN_LENGTH:
        return np.arange(size)
    starts = spread_positions(size - _RUN_LENGTH + 1, _RUNS_PER_ROW)
    return (starts[:, None] + np.arange(_RUN_LENGTH)).ravel()


def take_rows(array: Any, positions: Positions) -> list[Any] | NDArray[Any]:
    """Return some values of the given rows of an array or a tensor, and read no others."""
    index: tuple[Any, ...] = (positions[:, None],)
    if row_shape := tuple(array.shape[1:]):
        index += np.unravel_index(positions_in_row(int(np.prod(row_shape))), row_shape)
    if isinstance(array, torch.Tensor):
        if array.layout != torch.strided or array.is_complex() or array.is_meta:
            return []
        values = array.detach()[tuple(map(torch.from_numpy, index))]
        return values.cpu().double().numpy()
    if array.dtype.kind in "biuf":
        return np.asarray(array[index], np.float64)
    return list(array[index].tolist())


def _sample_all(data: Any, name: str, depth: int) -> Iterator[Column]:
    """Yield the columns of an object whose rows need not be the loader's samples."""
    if length := _count_rows(data):
        yield from _sample(data, name, spread_positions(length, _ROWS), length, depth)


def _sample(
    data: Any, name: str, positions: Positions, length: int, depth: int
) -> Iterator[Column]:
    """Yield the columns of `data` at `positions`, which stand for `length` selected rows."""
    if depth > _MAX_DEPTH or isinstance(data, IterableDataset):
        return
    if type(data) in _SEQUENCES:
        yield Column(name, length, [data[position] for position in positions])
    elif type(data) in _ARRAYS:
        yield Column(name, length, take_rows(data, positions))
    elif _is_instance(data, "pandas", "Series"):
        yield Column(name, length, data.iloc[positions].tolist())
    elif _is_instance(data, "pandas", "DataFrame"):
        yield _list_names(f"{name}.columns", data.columns)
        # Selecting rows and columns at once would copy whole columns.
        table = data.iloc[positions].iloc[:, spread_positions(data.shape[1], _MAX_MEMBERS)]
        for key, values in table.items():
            yield Column(f"{name}[{key!r}]", length, values.tolist())
    elif _is_instance(data, "datasets.arrow_dataset", "Dataset"):
        yield _list_names(f"{name}.column_names", data.column_names)
        # This format skips the user's transforms and the decoding of images.
        table = data.with_format("arrow")[positions.tolist()]
        for field in list(table.schema)[:_MAX_MEMBERS]:
            if "binary" not in str(field.type):  # images and sound are too large
                yield Column(f"{name}[{field.name!r}]", length, table[field.name].to_pylist())
    elif type(data) is Subset:
        if type(data.indices) in _SEQUENCES + _ARRAYS:
            chosen = np.array([data.indices[position] for position in positions.tolist()])
            if chosen.dtype.kind in "iu" and chosen.ndim == 1:
                yield Column(f"{name}.indices", length, chosen[:, None])
                yield from _sample(data.dataset, f"{name}.dataset", chosen, length, depth + 1)
    elif isinstance(data, ConcatDataset):
        for part in spread_positions(len(data.datasets), _MAX_MEMBERS):
            yield from _sample_all(data.datasets[part], f"{name}.datasets[{part}]", depth + 1)
    else:
        yield from _sample_attributes(data, name, positions, length, depth + 1)


def _sample_attributes(
    dataset: Any, name: str, positions: Positions, length: int, depth: int
) -> Iterator[Column]:
    """Yield the columns of the attributes from which a dataset's `__getitem__` may read."""
    if not isinstance(dataset, Sized):
        return
    attributes = getattr(dataset, "__dict__", {})
    classes: Any = attributes.get("classes")
    if type(classes) in _SEQUENCES:
        yield _list_names(f"{name}.classes", classes)
    n_samples = len(dataset)
    used = _find_used_names(type(dataset))
    for key in sorted(attributes.keys() & used - {"classes"}):
        for path, member in _list_members(attributes[key], f"{name}.{key}", n_samples):
            n_rows = _count_rows(member)
            if n_rows == n_samples > 0:
                yield from _sample(member, path, positions, length, depth)
            # A longer one is cut into samples, as tokens are. A shorter one is usually a setting.
            elif n_rows > n_samples or isinstance(member, Dataset):
                yield from _sample_all(member, path, depth)


def _list_names(name: str, values: Iterable[Any]) -> Column:
    """Return names as a column. They are sorted, because they may come from a set."""
    names = sorted(map(str, values))
    return Column(name, len(names), names[:_ROWS], are_names=True)


def _list_members(value: Any, name: str, n_samples: int) -> list[tuple[str, Any]]:
    """Return the members of a short tuple or dictionary of columns, or else the value itself."""
    if _is_instance(value, "collections", "UserDict"):  # such as a tokenizer's result
        value = vars(value).get("data")
    if type(value) not in (tuple, dict) or not 0 < len(value) <= _MAX_MEMBERS:
        return [(name, value)]
    members = value if type(value) is dict else dict(enumerate(value))
    if all(_count_rows(member) == n_samples for member in members.values()):
        return [(f"{name}[{key!r}]", member) for key, member in members.items()]
    return [(name, value)]


def _find_used_names(kind: type) -> set[str]:
    """Return the names that occur in `__getitem__`, and in the class's methods that it calls."""
    used = {"__getitem__", "__getitems__"}
    pending = list(used)
    while pending:
        method_name = pending.pop()
        for base in kind.__mro__:
            if isinstance(method := vars(base).get(method_name), FunctionType):
                pending += set(method.__code__.co_names) - used
                used.update(method.__code__.co_names)
    return used


def _count_rows(data: Any) -> int:
    """Return the length of a container or a dataset, and 0 for anything else."""
    if type(data) in _ARRAYS:
        return len(data) if data.ndim else 0
    is_known = (
        type(data) in _SEQUENCES
        or (isinstance(data, Dataset) and not isinstance(data, IterableDataset))
        or _is_instance(data, "pandas", "Series")
        or _is_instance(data, "pandas", "DataFrame")
        or _is_instance(data, "datasets.arrow_dataset", "Dataset")
    )
    return len(data) if is_known and isinstance(data, Sized) else 0


def _is_instance(value: Any, module: str, name: str) -> bool:
    """Return True if `value` is an instance of a module's class, without importing the module."""
    kind = getattr(sys.modules.get(module), name, None)
    return isinstance(kind, type) and isinstance(value, kind)
