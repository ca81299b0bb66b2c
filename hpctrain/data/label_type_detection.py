"""Inspects a dataset's values to distinguish class labels and ids from quantities."""

from __future__ import annotations

import re
from typing import Any

import numpy as np

_CHUNK_ELEMENTS = 1 << 20
_FIRST_PASS_ROWS = 1000
_MAX_INSPECTED = 1 << 20
"""The maximum number of target values that are inspected to detect a misconfigured task."""
_MAX_CLASSES = 1000
_MIN_IDS = 20
_ID_NAME = re.compile(r"(^|[\W_])(?i:id|idx|key|no|nr)\.?$|^(?i:id)[\W_]|[a-z]I[dD]$")
"""Matches names such as "id", "order_no", "ID_customer" and "userId"."""


def unwrap_subset(dataset: Any) -> Any:
    """Return the dataset underneath any `Subset` wrappers, as from `random_split`."""
    from torch.utils.data import Subset  # `hpctrain check` must run without torch

    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    return dataset


def get_dataset_targets(dataset: Any) -> Any:
    """Return all targets if the dataset stores them as one array or list, else None."""
    from torch.utils.data import TensorDataset

    if isinstance(dataset, TensorDataset) and len(dataset.tensors) == 2:
        return dataset.tensors[1]
    return getattr(dataset, "targets", None)


def to_class_indices(targets: np.ndarray, ignored: int | None = None) -> np.ndarray | None:
    """Convert float labels or one-hot rows to integer class indices.

    Args:
        targets: (N,), (N, 1), (N, classes), or label maps with more axes.
        ignored: `data.ignore_index`.

    Returns:
        int64, (N,) or label maps; None if the targets are not class labels.
    """
    if targets.shape[1:] == (1,):
        targets = targets[:, 0]
    if targets.ndim != 2:
        values = targets if ignored is None else targets[targets != ignored]
        if not ((values >= 0) & (values < np.float64(2**63))).all() or (values % 1).any():
            return None
        return targets.astype(np.int64)
    is_one_hot = ((targets == 0) | (targets == 1)).all() and (targets.sum(1) == 1).all()
    if not is_one_hot:
        return None
    classes: np.ndarray = targets.argmax(1)
    return classes


def min_max_class_label(labels: Any, ignored: int | None) -> tuple[int, int]:
    """Return the smallest and the largest class label, skipping the ignored index.

    Labels are read in chunks, because segmentation maps can exceed the memory.
    """
    step = max(1, _CHUNK_ELEMENTS // max(1, np.asarray(labels[:1]).size))
    ranges = []
    for start in range(0, len(labels), step):
        chunk = np.asarray(labels[start : start + step])
        if chunk.dtype.kind == "f":
            classes = to_class_indices(chunk, ignored)
            chunk = np.zeros(0, np.int64) if classes is None else classes
        counted = chunk if ignored is None else chunk[chunk != ignored]
        if counted.size:
            ranges.append((int(counted.min()), int(counted.max())))
    smallest = min((low for low, _ in ranges), default=0)
    largest = max((high for _, high in ranges), default=0)
    return smallest, largest


def diagnose_regression_targets(values: Any) -> str:
    """Return a warning if regression targets are constant or look like class labels.

    Either suggests that the task is misconfigured. The result is "" if the targets look normal.

    Args:
        values: (N, ...) floats, as an array, a tensor or an HDF5 dataset.
    """
    width = max(1, np.asarray(_to_numpy_compatible(values[:1])).size)
    max_rows = max(1, _MAX_INSPECTED // width)
    # The first rows usually show that the targets are normal. More rows are read only if the first
    # ones look suspicious.
    for count in (min(_FIRST_PASS_ROWS, max_rows), max_rows):
        part = np.asarray(_to_numpy_compatible(values[:count]))
        if part.dtype.kind != "f":
            return ""
        constant = part.size > 1 and bool((part == part.flat[0]).all())
        # Targets with more axes, such as 2D grids, can be large and are not tested for classes.
        classes = to_class_indices(part) if part.ndim <= 2 else None
        if not constant and (classes is None or classes.max(initial=0) >= _MAX_CLASSES):
            return ""
    if constant:
        return f"every target is {part.flat[0]:g}" if len(part) == len(values) else ""
    return 'classes? then data.task = "classification"'


def looks_like_id(name: str, values_N: np.ndarray) -> bool:
    """Return True if a table's column of numbers seems to identify its rows.

    Such a column has whole numbers, and is named like an id or counts the rows in any order.
    """
    if (values_N != values_N.round()).any():
        return False
    distinct = np.unique(values_N)
    if len(distinct) < _MIN_IDS:
        return False
    is_unique = len(distinct) == len(values_N)
    # Many measured quantities are also called "index", so this name alone does not indicate an id.
    if name.lower().endswith("index"):
        return is_unique
    has_few_gaps = distinct[-1] - distinct[0] < 1.25 * len(distinct)
    return bool(_ID_NAME.search(name) or (is_unique and has_few_gaps))


def _to_numpy_compatible(values: Any) -> Any:
    """Convert a tensor to float64, as NumPy has no bfloat16; pass other values through."""
    return values.detach().double() if hasattr(values, "detach") else values
