"""What targets are: classes, written in whatever numbers, or values to predict."""

from __future__ import annotations

from typing import Any

import numpy as np

_AT_ONCE = 1 << 24
_FIRST = 1000
_LOOKED_AT = 1 << 20
"""Values among which a slip is looked for; of most sets the first thousand tell."""
_MOST_CLASSES = 1000


def whole_set(dataset: Any) -> Any:
    """What `random_split` and others took a part of. Local."""
    from torch.utils.data import Subset  # `hpctrain check` reads tables without torch

    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    return dataset


def targets_of(dataset: Any) -> Any:
    """All targets, if the data set has them in one place; else None. Local."""
    from torch.utils.data import TensorDataset

    if isinstance(dataset, TensorDataset) and len(dataset.tensors) == 2:
        return dataset.tensors[1]
    return getattr(dataset, "targets", None)


def as_classes(targets: np.ndarray, ignored: int | None = None) -> np.ndarray | None:
    """Classes that are written as floating-point numbers, or as one-hot rows. Local.

    Args:
        targets: (N,), (N, 1) or (N, classes).
        ignored: `data.ignore_index`.

    Returns:
        (N,) int64; None where they are no classes.
    """
    if targets.ndim == 1 or targets.shape[1:] == (1,):
        values = targets.reshape(len(targets))
        if ignored is not None:
            values = np.where(values == ignored, 0, values)
        if not np.isfinite(values).all() or (values % 1).any() or (values < 0).any():
            return None
        return targets.reshape(len(targets)).astype(np.int64)
    if targets.ndim != 2 or ((targets != 0) & (targets != 1)).any() or (targets.sum(1) != 1).any():
        return None
    found: np.ndarray = targets.argmax(1)
    return found


def span(labels: Any, ignored: int | None) -> tuple[int, int]:
    """The least and the greatest label. Local.

    A part at a time: class maps can be larger than the memory.
    """
    step = max(1, _AT_ONCE // max(1, np.asarray(labels[:1]).size))
    found = []
    for at in range(0, len(labels), step):
        part = np.asarray(labels[at : at + step])
        if part.dtype.kind == "f":
            classes = as_classes(part, ignored)
            part = np.zeros(0, np.int64) if classes is None else classes
        counted = part if ignored is None else part[part != ignored]
        if counted.size:
            found.append((int(counted.min()), int(counted.max())))
    return min((low for low, _ in found), default=0), max((high for _, high in found), default=0)


def question_about(values: Any) -> str:
    """What a person may have meant by the targets of a regression; "" as a rule. Local.

    Args:
        values: (N, ...) floating-point numbers, an array, a tensor or a data set in a file.
    """
    width = max(1, np.asarray(_plain(values[:1])).size)
    for count in (_FIRST, max(_FIRST, _LOOKED_AT // width)):
        part = np.asarray(_plain(values[:count]))
        if part.dtype.kind != "f":
            return ""
        constant = part.size > 1 and bool((part == part.flat[0]).all())
        classes = as_classes(part)
        if not constant and (classes is None or classes.max(initial=0) >= _MOST_CLASSES):
            return ""
    if constant:
        return f"every target is {part.flat[0]:g}" if len(part) == len(values) else ""
    return 'classes? then data.task = "classification"'


def _plain(values: Any) -> Any:
    """NumPy does not know bfloat16."""
    return values.detach().double() if hasattr(values, "detach") else values
