"""Sparse examples in LIBSVM text: one line is `label index:value index:value ...`.

Small sets are stored densely, whose rows are quicker to take. Large ones stay sparse: only a batch
is ever dense.

Source of the format: C.-C. Chang, C.-J. Lin, "LIBSVM: a library for support vector machines", 2011.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from hpctrain.data.array_dataset import ArraySamples
from hpctrain.data.partition import hold_out
from hpctrain.data.shared_memory import Survey, free_memory, load_once
from hpctrain.data.sources.base import at_most
from hpctrain.data.sources.libsvm_parser import Examples, SparseRows, read_examples
from hpctrain.data.spec import DataSets, Samples, Spec, Task
from hpctrain.errors import DataError
from hpctrain.transport.communicator import Communicator
from hpctrain.units import size_text

if TYPE_CHECKING:
    from torch import Tensor

    from hpctrain.data.config import Libsvm

_SHARE = 0.2
"""Held out when neither `test` nor `test_fraction` is given."""
_MOST_CLASSES = 1000
_BLOCK_ROWS = 4096
_DENSE_BYTES = 1 << 28
"""From this size on examples stay sparse, if that is smaller."""
_BATCHES_ROWS = 64
"""So many dense rows at least must find room beside sparse examples."""
_SPARSE = {"ends": np.int64, "indices": np.int32, "values": np.float32}
"""The arrays of `SparseRows`."""


@dataclass(frozen=True)
class SparseSamples:
    """Rows of a sparse matrix, a `Samples`; a batch is dense.

    Args:
        rows: What is not zero.
        targets: As of `ArraySamples`.
        n_features: Columns.
    """

    rows: SparseRows
    targets: np.ndarray
    n_features: int

    def __len__(self) -> int:
        return len(self.rows.ends)

    @property
    def nbytes(self) -> int:
        """Bytes of the rows."""
        return self.rows.nbytes + self.targets.nbytes

    def batch(self, indices: np.ndarray, epoch: int) -> tuple[Tensor, Tensor]:
        dense = torch.zeros(len(indices), self.n_features)
        self.rows.take(indices).write(dense.numpy())
        kind = np.float32 if self.targets.dtype.kind == "f" else np.int64
        return dense, torch.from_numpy(self.targets[indices].astype(kind, copy=False))

    def labels(self) -> np.ndarray | None:
        return None if self.targets.dtype.kind == "f" else self.targets


def load(table: Libsvm, node: Communicator, seed: int) -> DataSets:
    """Collective over the node. `seed` plays no part.

    Classes become 0..C-1 in ascending order of their labels in the training file.

    Raises:
        DataError: a file is missing, corrupt, has a malformed line, an index beyond
            n_features, or a held-out label that training examples lack.
    """
    shared = load_once(node, lambda: _survey(table))
    arrays = shared.arrays
    width = shared.facts["n_features"]
    splits: list[Samples] = []
    for split in ("train", "test"):
        labels = arrays[f"{split}_labels"]
        if f"{split}_inputs" in arrays:
            splits.append(ArraySamples(arrays[f"{split}_inputs"], labels))
        else:
            rows = SparseRows(*(arrays[f"{split}_{part}"] for part in _SPARSE))
            splits.append(SparseSamples(rows, labels, width))
    outputs = shared.facts["classes"]
    task: Task = "classification" if outputs else "regression"
    spec = Spec(task, (width,), "float32", outputs or 1)
    return DataSets(splits[0], splits[1], spec, windows=shared.windows)


def _survey(table: Libsvm) -> Survey:
    train = _read(table, "train")
    values, classes = np.unique(train.labels, return_inverse=True)
    real = table.task == "regression"
    if real:
        classes = train.labels
    elif table.task is None and _measured(train.labels, values):
        raise DataError(
            f"{train.path}: {len(values)} distinct labels with fractions look like measured "
            'values; set data.task = "regression", or "classification" if they are classes'
        )
    elif not 2 <= len(values) <= _MOST_CLASSES:
        raise DataError(
            f"{train.path}: {len(values)} distinct label(s); classification needs 2 to "
            f"{_MOST_CLASSES}"
        )
    if table.test:
        test = _read(table, "test")
        rows = {"train": np.arange(len(classes)), "test": np.arange(len(test.labels))}
        held_out = test.labels if real else _known(test, values, train.path)
        files = {"train": (train, classes), "test": (test, held_out)}
    else:
        fraction = _SHARE if table.test_fraction is None else table.test_fraction
        kept, held = hold_out(
            None if real else classes, len(classes), fraction, "name a file with data.test"
        )
        rows = {"train": kept, "test": held}
        files = {"train": (train, classes), "test": (train, classes)}
    rows["train"] = rows["train"][: at_most(len(rows["train"]), table.limit_train)]
    rows["test"] = rows["test"][: at_most(len(rows["test"]), table.limit_test)]
    found = max(file.n_features for file, _ in files.values())
    n_features = table.n_features or found
    shapes: dict[str, tuple[tuple[int, ...], Any]] = {}
    entries = {
        split: int(files[split][0].rows.counts()[chosen].sum()) for split, chosen in rows.items()
    }
    count = sum(map(len, rows.values()))
    dense, sparse = 4 * count * n_features, 8 * (count + sum(entries.values()))
    stays = sparse < dense and dense > _DENSE_BYTES
    batches = _BATCHES_ROWS * 4 * n_features
    _require_room(train.path, count, n_features, min(dense, sparse + batches))
    for split, chosen in rows.items():
        if stays:
            for part, dtype in _SPARSE.items():
                length = len(chosen) if part == "ends" else entries[split]
                shapes[f"{split}_{part}"] = ((length,), dtype)
        else:
            shapes[f"{split}_inputs"] = ((len(chosen), n_features), np.float32)
        shapes[f"{split}_labels"] = (
            ((len(chosen), 1), np.float32) if real else ((len(chosen),), np.int64)
        )

    def fill(arrays: dict[str, np.ndarray]) -> dict[str, Any]:
        for split, chosen in rows.items():
            examples, mapped = files[split]
            if stays:
                _write_sparse(examples.rows, chosen, [arrays[f"{split}_{p}"] for p in _SPARSE])
            else:
                _write_dense(examples.rows, chosen, arrays[f"{split}_inputs"])
            labels = arrays[f"{split}_labels"]
            labels[:] = mapped[chosen].reshape(labels.shape)
        return {}

    facts = {"classes": 0 if real else len(values), "n_features": n_features}
    return Survey(shapes, fill, facts)


def _read(table: Libsvm, key: str) -> Examples:
    return read_examples(
        table.files()[key], first_index=table.first_index, n_features=table.n_features
    )


def _measured(labels: np.ndarray, values: np.ndarray) -> bool:
    """Whether labels have fractions and hardly repeat."""
    return bool(np.any(values % 1)) and len(values) > max(20, len(labels) // 10)


def _write_dense(rows: SparseRows, chosen: np.ndarray, inputs: np.ndarray) -> None:
    inputs[:] = 0.0
    for start in range(0, len(chosen), _BLOCK_ROWS):
        block = slice(start, start + _BLOCK_ROWS)
        rows.take(chosen[block]).write(inputs[block])


def _write_sparse(rows: SparseRows, chosen: np.ndarray, arrays: list[np.ndarray]) -> None:
    ends, indices, values = arrays
    done = 0
    for start in range(0, len(chosen), _BLOCK_ROWS):
        part = rows.take(chosen[start : start + _BLOCK_ROWS])
        ends[start : start + len(part.ends)] = done + part.ends
        entries = slice(done, done + len(part.indices))
        indices[entries], values[entries] = part.indices, part.values
        done = entries.stop


def _require_room(path: Path, examples: int, n_features: int, need: int) -> None:
    free = free_memory()
    if free is not None and need > free:
        raise DataError(
            f"{path}: {examples:,} examples with {n_features:,} features need {size_text(need)}; "
            f"this node has {size_text(free)} free. Take fewer examples (data.limit_train), "
            "or hash the features to fewer"
        )


def _known(test: Examples, values: np.ndarray, train_path: Path) -> np.ndarray:
    """Classes of the held-out labels."""
    places = np.searchsorted(values, test.labels).clip(max=len(values) - 1)
    bad = np.flatnonzero(values[places] != test.labels)
    if len(bad):
        raise DataError(
            f"{test.path}: line {test.lines[bad[0]]}: label {test.labels[bad[0]]:g} does not occur "
            f"in {train_path}, whose labels are {', '.join(f'{value:g}' for value in values[:20])}"
        )
    return places
