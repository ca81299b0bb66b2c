"""Reduces a loader's data to a few numbers, which tell other rows or another order from rounding.

A hash would not do: a script that normalizes its data gets other last bits on another CPU, and a
table that is written anew may have fewer digits. So each column is kept as some random projections,
whose change estimates how far its values have moved.
"""

from __future__ import annotations

import math
import os
import re
import zlib
from collections import defaultdict
from collections.abc import Iterator, Sized
from pathlib import PurePath
from typing import Any, Literal, TypedDict

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import IterableDataset

from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.custom_loop.loader import held_columns
from hpctrain.data.stateless_rng import RngPurpose, per_sample_seeds
from hpctrain.data.value_summary import hash_last_name

_PROJECTIONS = 8
_TOLERANCE_OF_SPREAD = 0.02
"""Covers the rounding of bfloat16, and is exceeded if two of the sampled rows change places."""
_TOLERANCE_OF_SIZE = 1e-5
"""Covers the rounding of float32 values that hardly differ from each other."""
_LARGEST_VALUE = 1e100
_MAX_FIELDS = 16
_MAX_DEPTH = 3
_FILE_NAME = re.compile(r"\.\w{2,8}$")
_NUMBERS = (int, float, np.integer, np.floating, np.bool_)
_FOLDERS = re.compile(r"""(?<=['"])[^'"]*/""")
_COMPARED_ROWS = 32_768
"""Two samples of this size have rows in common if they come from up to 10**8 rows."""

LENGTH = "length"
"""Stands for the dataset's own length among the names of columns."""

Kind = Literal["names", "unsorted files", "values"]


class ColumnSketch(TypedDict):
    """The sketch of one column. The field names are keys in checkpoints."""

    length: int
    projections: list[float]
    tolerance: float
    kind: Kind
    """What the column holds. Stored sketches have further kinds, which count as "values"."""


class DataSketch(TypedDict):
    """The sketch of a loader's data. The field names are keys in checkpoints."""

    length: int
    columns: dict[str, ColumnSketch]


@never_raises
def sketch_data(loader: Any) -> DataSketch | None:
    """Return the sketch of a `DataLoader`'s data, or None for a stream. Local."""
    if isinstance(loader.dataset, IterableDataset) or not isinstance(loader.dataset, Sized):
        return None
    columns = {}
    for name, length, rows, are_names in held_columns.sample_columns(loader):
        for path, values_BD, kind in _list_matrices(name, rows):
            # Equal rows tell no samples apart. They are an empty cache, a folder or a time.
            if are_names or len(values_BD) == 1 or (values_BD != values_BD[:1]).any():
                columns[path] = _sketch_matrix(values_BD, length, "names" if are_names else kind)
    return {"length": len(loader.dataset), "columns": columns}


def describe_differences(before: DataSketch, now: DataSketch) -> dict[str, str]:
    """Return how each column certainly differs. A column that only one has is no change."""
    differences = {}
    shared = {name: old for name, old in before["columns"].items() if name in now["columns"]}
    for name, old in shared.items():
        new = now["columns"][name]
        distance = math.dist(old["projections"], new["projections"]) / math.sqrt(_PROJECTIONS)
        if old["kind"] == "names":
            if distance or old["length"] != new["length"]:
                differences[name] = f"{name} has other names"
        elif old["length"] != new["length"]:
            differences[name] = f"{name} had {old['length']:,} rows and now has {new['length']:,}"
        elif distance > max(old["tolerance"], new["tolerance"]):
            differences[name] = f"{name} has other values or another order"
    # A dataset's own length counts only as a last resort, since it may be a number of steps.
    if all(old["kind"] == "names" for old in shared.values()) and before["length"] != now["length"]:
        differences[LENGTH] = (
            f"the dataset had {before['length']:,} samples and now has {now['length']:,}"
        )
    return differences


@never_raises
def hash_listed_files(loader: Any, sketch: DataSketch | None) -> int | None:
    """Return a hash of all samples in any order, if they are unsorted files; else None. Local.

    Each node may list its copy of a folder in another order.
    """
    columns = sketch["columns"].values() if sketch else ()
    lengths = {column["length"] for column in columns if column["kind"] == "unsorted files"}
    if len(lengths) != 1:
        return None
    (length,) = lengths
    lists = []
    for name, n_rows, rows, are_names in held_columns.sample_columns(loader, length):
        if are_names or name.endswith(".indices"):
            continue
        if not n_rows == len(rows) == length:  # its rows cannot be assigned to the files
            return None
        lists.append(rows.tolist() if isinstance(rows, np.ndarray) else rows)
    texts = (_FOLDERS.sub("", ascii(sample)) for sample in zip(*lists, strict=True))
    return sum(zlib.crc32(text.encode()) for text in texts)


@never_raises
def read_rows(loader: Any) -> dict[str, NDArray[Any]]:
    """Return many rows of each column as a matrix. Local."""
    return {
        path: np.nan_to_num(values_BD).clip(-_LARGEST_VALUE, _LARGEST_VALUE)
        for name, _, rows, _ in held_columns.sample_columns(loader, _COMPARED_ROWS)
        for path, values_BD, _ in _list_matrices(name, rows)
    }


def _list_matrices(
    name: str, rows: list[Any] | NDArray[Any]
) -> Iterator[tuple[str, NDArray[Any], Kind]]:
    """Yield the name, the numbers and the kind of each field that some rows have."""
    if isinstance(rows, np.ndarray):
        yield name, rows, "values"
        return
    fields = defaultdict(list)
    for row in rows:
        for path, value in _split_fields(row, name, depth=0):
            fields[path].append(value)
    for path, values in fields.items():
        are_files = all(isinstance(value, str) and _FILE_NAME.search(value) for value in values)
        is_unsorted = are_files and values != sorted(values)
        yield path, _to_matrix(values), "unsorted files" if is_unsorted else "values"


def _sketch_matrix(values_BD: NDArray[Any], length: int, kind: Kind) -> ColumnSketch:
    values_BD = np.nan_to_num(values_BD.astype(np.float64), posinf=0, neginf=0)
    values_BD = values_BD.clip(-_LARGEST_VALUE, _LARGEST_VALUE)  # so that no sum overflows
    values_N = values_BD.ravel()
    bits_N = per_sample_seeds(RngPurpose.ORDER, 0, 0, np.arange(values_N.size))
    signs = (np.where(bits_N & 1 << bit, 1.0, -1.0) for bit in range(_PROJECTIONS))
    # The spread leaves out the mean, so that large and similar values still show their order.
    spread = math.sqrt(np.square(values_BD - values_BD.mean(axis=0)).sum())
    size = math.sqrt(np.square(values_BD).sum())
    return {
        "length": length,
        "projections": [float((values_N * signs_N).sum()) for signs_N in signs],
        "tolerance": _TOLERANCE_OF_SPREAD * spread + _TOLERANCE_OF_SIZE * size,
        "kind": kind,
    }


def _split_fields(row: Any, name: str, depth: int) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each field of a row: a text, or a list of some of its numbers."""
    if isinstance(row, (str, PurePath)):
        yield name, os.fspath(row)
    elif isinstance(row, _NUMBERS):
        yield name, [row]
    elif depth > _MAX_DEPTH:
        return
    elif type(row) in (np.ndarray, np.memmap, torch.Tensor):
        for values in held_columns.take_rows(row[None], np.array([0])):
            yield from _split_fields(list(values), name, depth + 1)
    elif type(row) is dict:
        for key in sorted(key for key in row if isinstance(key, str))[:_MAX_FIELDS]:
            yield from _split_fields(row[key], f"{name}[:][{key!r}]", depth + 1)
    elif type(row) in (list, tuple):
        values = [row[position] for position in held_columns.positions_in_row(len(row))]
        if all(isinstance(value, _NUMBERS) for value in values):
            yield name, values
            return
        for position, value in enumerate(values[:_MAX_FIELDS]):
            yield from _split_fields(value, f"{name}[:][{position}]", depth + 1)


def _to_matrix(values: list[Any]) -> NDArray[np.float64]:
    """Return a field's values as rows of numbers, padded with zeros."""
    rows = [[hash_last_name(value)] if isinstance(value, str) else value for value in values]
    values_BD = np.zeros((len(rows), max(map(len, rows))))
    for index, row in enumerate(rows):
        values_BD[index, : len(row)] = row
    return values_BD
