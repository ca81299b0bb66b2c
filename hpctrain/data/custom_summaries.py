"""Summarizes the values that a user's dataset holds, without running any of its code.

Its items are never read, because they may be random, and reading them may change the dataset.
"""

from __future__ import annotations

import math
from collections.abc import Sequence, Sized
from dataclasses import replace
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Subset, TensorDataset

from hpctrain.data.loading.dict_dataset import DictToPairDataset
from hpctrain.data.loading.validation_split import Rows
from hpctrain.data.value_summary import (
    MAX_VALUES,
    Summary,
    hash_bytes,
    hash_last_name,
    hash_texts,
    pick_rows,
    summarize_values,
)

_MAX_LISTED_VALUES = 1 << 20
"""The longest Python list that is converted to an array."""
_VALUES_PER_ARROW_ROW = 1 << 14
"""The assumed size of a Hugging Face dataset's row, which may hold an image."""
_PLAIN_DTYPES = (
    torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64,
    torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64, torch.complex128,
)  # fmt: skip


def summarize_custom_dataset(dataset: Any, rows: Rows, *, is_unseeded: bool) -> dict[str, Summary]:
    """Return summaries of what the dataset holds for the items `rows`, or {} if it is opaque.

    A dataset that `is_unseeded` may hold other values at each launch. Its summaries therefore show
    only that the same values have another order or split.
    """
    selections: list[Sequence[int]] = []
    while isinstance(dataset, Subset | DictToPairDataset):
        if isinstance(dataset, Subset):
            selections.append(dataset.indices)
        dataset = dataset.dataset
    if not isinstance(dataset, Sized):
        return {}

    def pick(values_per_row: int) -> np.ndarray:
        picked: np.ndarray = rows[pick_rows(len(rows), values_per_row)]
        for indices in selections:
            picked = np.array([int(indices[row]) for row in picked.tolist()])
        return picked

    if type(dataset).__module__ == "datasets.arrow_dataset" and not is_unseeded:
        columns = _read_numeric_columns(dataset, pick(_VALUES_PER_ARROW_ROW))
        return {f"field {name}": summarize_values(columns[name], len(rows)) for name in columns}
    attributes = getattr(dataset, "__dict__", {})
    if isinstance(dataset, TensorDataset):
        stored = {f"tensors[{n}]": tensor for n, tensor in enumerate(attributes.get("tensors", ()))}
    else:
        stored = {"targets": attributes.get("targets")}
    found = {name: _as_array(value, len(dataset)) for name, value in (attributes | stored).items()}
    arrays = {name: array for name, array in found.items() if array is not None}
    small = {name: _to_numpy(a) for name, a in arrays.items() if math.prod(a.shape) <= MAX_VALUES}
    summaries = _summarize_orders({name: small[name] for name in small if name in attributes})
    if is_unseeded and len(small) < len(arrays):
        return summaries
    content = hash_texts(map(_hash_sorted_values, small.values())) if is_unseeded else ""
    for name in stored:
        if name in arrays:
            values = _to_numpy(arrays[name][pick(math.prod(arrays[name].shape[1:]))])
            summaries[name] = replace(summarize_values(values, len(rows)), only_if=content)
    return summaries


def _read_numeric_columns(dataset: Any, rows: np.ndarray) -> dict[str, np.ndarray]:
    """Return the numbers in some rows of a Hugging Face dataset, without applying its transform."""
    columns = dataset.format["columns"]
    table = dataset.with_format("arrow", columns=columns)[rows.tolist()]
    found = {}
    for name in columns:
        column = table[name].combine_chunks()
        while hasattr(column, "values") and hasattr(column, "flatten"):  # lists, such as tokens
            column = column.flatten()
        values = column.to_numpy(zero_copy_only=False)
        if values.dtype.kind in "biuf":
            found[name] = values
    return found


def _summarize_orders(attributes: dict[str, np.ndarray]) -> dict[str, Summary]:
    """Summarize the small attributes that have a row for each item, to notice another order.

    Other values in them prove nothing, since an attribute may be a cache or hold random numbers.
    """
    summaries = {}
    for name, values in attributes.items():
        n_items = len(values)
        ordered = np.sort(values, axis=None)
        if np.array_equal(ordered, np.arange(n_items)) and not np.array_equal(ordered, values):
            return {}  # The items may follow this index, and not the order of the attributes.
        if 1 + np.count_nonzero(ordered[1:] != ordered[:-1]) < n_items / 2:
            continue  # Random flags, for example, can be the same ones in another order by chance.
        content = _hash_sorted_values(values)
        summaries[f"order of {name}"] = replace(summarize_values(values, n_items), only_if=content)
    return summaries


def _hash_sorted_values(values: np.ndarray) -> str:
    return hash_bytes(np.sort(values, axis=None).tobytes())


def _as_array(value: Any, n_items: int) -> np.ndarray | Tensor | None:
    """Return an attribute as numbers with one row for each item, or None if it is no such thing."""
    if type(value).__name__ == "DataFrame" and hasattr(value, "select_dtypes"):
        value = value.select_dtypes("number").to_numpy() if value.size <= MAX_VALUES else None
    if isinstance(value, list) and len(value) == n_items <= _MAX_LISTED_VALUES:
        if all(isinstance(entry, str | PurePath) for entry in value):
            value = [hash_last_name(entry) for entry in value]
        if all(isinstance(entry, int | float | np.number) for entry in value):
            value = np.array(value)
    if type(value) is Tensor:
        is_plain = value.dtype in _PLAIN_DTYPES and value.layout == torch.strided
        is_plain &= not (value.is_nested or value.is_meta)
    else:
        is_plain = isinstance(value, np.ndarray) and value.dtype.kind in "biufc"
    return value if is_plain and value.shape[:1] == (n_items,) else None


def _to_numpy(array: np.ndarray | Tensor) -> np.ndarray:
    if not isinstance(array, Tensor):
        return np.asarray(array)
    # NumPy has no bfloat16.
    return (array.double() if array.is_floating_point() else array).numpy(force=True)
