"""Loads LIBSVM datasets, whose lines are `label index:value index:value ...`.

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

from hpctrain.data.array_dataset import InMemoryArrayDataset
from hpctrain.data.non_iid_partition import train_test_split
from hpctrain.data.required_files import find_required_files
from hpctrain.data.shared_memory import (
    ArrayLoadPlan,
    available_memory_bytes,
    load_into_shared_memory,
)
from hpctrain.data.sources.libsvm_parser import CsrMatrix, LibsvmFile, parse_libsvm_file
from hpctrain.data.spec import DataSets, Samples, Spec, Task
from hpctrain.errors import DataError
from hpctrain.transport.communicator import Communicator
from hpctrain.units import format_bytes

if TYPE_CHECKING:
    from torch import Tensor

    from hpctrain.data.config import Libsvm

_TEST_FRACTION = 0.2
"""The validation fraction if neither `test` nor `test_fraction` is given."""
_MAX_CLASSES = 1000
_BLOCK_ROWS = 4096
_DENSE_BYTES = 1 << 28
"""Above this dense size in bytes, the features are stored sparsely if that takes less memory."""
_MIN_DENSE_ROWS = 64
"""Number of dense batch rows that must fit in memory in addition to the sparse examples."""
_SPARSE = {"ends": np.int64, "indices": np.int32, "values": np.float32}
"""The arrays of `CsrMatrix`."""


@dataclass(frozen=True)
class SparseMatrixDataset:
    """A dataset whose features are stored as a sparse matrix and made dense batch by batch.

    It implements the `Samples` protocol.

    Args:
        rows: The non-zero features.
        targets: (n,) int64 classes, or (n, 1) float32 values.
        n_features: The number of columns.
    """

    rows: CsrMatrix
    targets: np.ndarray
    n_features: int

    def __len__(self) -> int:
        return len(self.rows.ends)

    @property
    def nbytes(self) -> int:
        """Memory used by the sparse features and the targets, in bytes."""
        return self.rows.nbytes + self.targets.nbytes

    def batch(self, indices: np.ndarray, epoch: int) -> tuple[Tensor, Tensor]:
        dense = torch.zeros(len(indices), self.n_features, dtype=torch.float32)
        self.rows.select_rows(indices).write_to_dense(dense.numpy())
        kind = np.float32 if self.targets.dtype.kind == "f" else np.int64
        return dense, torch.from_numpy(self.targets[indices].astype(kind, copy=False))

    def labels(self) -> np.ndarray | None:
        return None if self.targets.dtype.kind == "f" else self.targets


def load_libsvm(config: Libsvm, node: Communicator, seed: int) -> DataSets:
    """Load LIBSVM files into the node's shared memory; `seed` is unused. Collective over the node.

    Classes become 0..C-1 in ascending order of their labels in the training file.

    Raises:
        DataError: a file is missing, corrupt, has a malformed line, an index beyond
            n_features, or a validation label that training examples lack.
    """
    shared = load_into_shared_memory(node, lambda: _plan_libsvm_arrays(config))
    arrays = shared.arrays
    width = shared.metadata["n_features"]
    splits: list[Samples] = []
    for split in ("train", "test"):
        labels = arrays[f"{split}_labels"]
        if f"{split}_inputs" in arrays:
            splits.append(InMemoryArrayDataset(arrays[f"{split}_inputs"], labels))
        else:
            rows = CsrMatrix(*(arrays[f"{split}_{part}"] for part in _SPARSE))
            splits.append(SparseMatrixDataset(rows, labels, width))
    outputs = shared.metadata["classes"]  # 0 for a regression
    task: Task = "classification" if outputs else "regression"
    spec = Spec(task, (width,), "float32", outputs or 1)
    return DataSets(splits[0], splits[1], spec, windows=shared.windows)


def _plan_libsvm_arrays(config: Libsvm) -> ArrayLoadPlan:
    """Parse the LIBSVM files and choose between dense and sparse storage for their features.

    Returns the shapes of the shared-memory arrays to allocate, and a function that fills them.
    """
    train = _read_train_or_test_file(config, "train")
    values, classes = np.unique(train.labels, return_inverse=True)
    regress = config.task == "regression"
    if regress:
        classes = train.labels
    elif config.task is None and _are_labels_continuous(train.labels, values):
        raise DataError(
            f"{train.path}: {len(values)} distinct labels with fractions look like measured "
            'values; set data.task = "regression", or "classification" if they are classes'
        )
    elif not 2 <= len(values) <= _MAX_CLASSES:
        raise DataError(
            f"{train.path}: {len(values)} distinct label(s); classification needs 2 to "
            f"{_MAX_CLASSES}"
        )
    if config.test:
        test = _read_train_or_test_file(config, "test")
        rows = {"train": np.arange(len(classes)), "test": np.arange(len(test.labels))}
        held_out = test.labels if regress else _encode_test_labels(test, values, train.path)
        files = {"train": (train, classes), "test": (test, held_out)}
    else:
        fraction = _TEST_FRACTION if config.test_fraction is None else config.test_fraction
        remedy = "name a file with data.test"
        strata = None if regress else classes
        train_rows, test_rows = train_test_split(strata, len(classes), fraction, remedy)
        rows = {"train": train_rows, "test": test_rows}
        files = {"train": (train, classes), "test": (train, classes)}
    rows = {"train": rows["train"][: config.limit_train], "test": rows["test"][: config.limit_test]}
    n_features = config.n_features or max(file.n_features for file, _ in files.values())
    shapes: dict[str, tuple[tuple[int, ...], Any]] = {}
    entries = {}
    for split, (file, _) in files.items():
        entries[split] = int(file.rows.nnz_per_row()[rows[split]].sum())
    count = sum(map(len, rows.values()))
    row_bytes = 4 * n_features  # float32
    dense_bytes = count * row_bytes
    # A row has an int64 offset, and an entry has an int32 index and a float32 value.
    sparse_bytes = 8 * (count + sum(entries.values()))
    keep_sparse = sparse_bytes < dense_bytes and dense_bytes > _DENSE_BYTES
    batch_bytes = _MIN_DENSE_ROWS * row_bytes
    _check_free_memory(train.path, count, n_features, min(dense_bytes, sparse_bytes + batch_bytes))
    for split, chosen in rows.items():
        if keep_sparse:
            for part, dtype in _SPARSE.items():
                length = len(chosen) if part == "ends" else entries[split]
                shapes[f"{split}_{part}"] = ((length,), dtype)
        else:
            shapes[f"{split}_inputs"] = ((len(chosen), n_features), np.float32)
        label_shape = (len(chosen), 1) if regress else (len(chosen),)
        shapes[f"{split}_labels"] = (label_shape, np.float32 if regress else np.int64)

    def fill(arrays: dict[str, np.ndarray]) -> dict[str, Any]:
        for split, chosen in rows.items():
            examples, mapped = files[split]
            if keep_sparse:
                csr_arrays = [arrays[f"{split}_{part}"] for part in _SPARSE]
                _copy_rows_as_sparse(examples.rows, chosen, csr_arrays)
            else:
                _copy_rows_as_dense(examples.rows, chosen, arrays[f"{split}_inputs"])
            labels = arrays[f"{split}_labels"]
            labels[:] = mapped[chosen].reshape(labels.shape)
        return {}

    metadata = {"classes": 0 if regress else len(values), "n_features": n_features}
    return ArrayLoadPlan(shapes, fill, metadata)


def _read_train_or_test_file(config: Libsvm, key: str) -> LibsvmFile:
    path = find_required_files(config)[key]
    return parse_libsvm_file(path, first_index=config.first_index, n_features=config.n_features)


def _are_labels_continuous(labels: np.ndarray, values: np.ndarray) -> bool:
    """Return True if labels are fractional and rarely repeat, like regression targets."""
    return bool(np.any(values % 1)) and len(values) > max(20, len(labels) // 10)


def _copy_rows_as_dense(rows: CsrMatrix, chosen: np.ndarray, inputs: np.ndarray) -> None:
    inputs[:] = 0.0
    for start in range(0, len(chosen), _BLOCK_ROWS):
        block = slice(start, start + _BLOCK_ROWS)
        rows.select_rows(chosen[block]).write_to_dense(inputs[block])


def _copy_rows_as_sparse(rows: CsrMatrix, chosen: np.ndarray, arrays: list[np.ndarray]) -> None:
    ends, indices, values = arrays
    done = 0
    for start in range(0, len(chosen), _BLOCK_ROWS):
        part = rows.select_rows(chosen[start : start + _BLOCK_ROWS])
        ends[start : start + len(part.ends)] = done + part.ends
        entries = slice(done, done + len(part.indices))
        indices[entries] = part.indices
        values[entries] = part.values
        done = entries.stop


def _check_free_memory(path: Path, examples: int, n_features: int, need: int) -> None:
    free = available_memory_bytes()
    if free is not None and need > free:
        raise DataError(
            f"{path}: {examples:,} examples with {n_features:,} features need {format_bytes(need)};"
            f" this node has {format_bytes(free)} free. Take fewer examples (data.limit_train), "
            "or hash the features into fewer columns"
        )


def _encode_test_labels(test: LibsvmFile, values: np.ndarray, train_path: Path) -> np.ndarray:
    """Map validation labels to the training set's class indices; raise for an unseen label."""
    # An unseen label gets a neighbor's index, which the comparison below reveals.
    classes = np.searchsorted(values, test.labels).clip(max=len(values) - 1)
    if len(bad := np.flatnonzero(values[classes] != test.labels)):
        raise DataError(
            f"{test.path}: line {test.lines[bad[0]]}: label {test.labels[bad[0]]:g} does not occur "
            f"in {train_path}, whose labels are {', '.join(f'{value:g}' for value in values[:20])}"
        )
    return classes
