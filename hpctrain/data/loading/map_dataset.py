"""Reads the items of a map-style PyTorch dataset and collates them into batches."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from threading import Lock
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, default_collate

from hpctrain.data.arrays.dataset import OnDiskArrayDataset
from hpctrain.data.label_type_detection import get_dataset_targets, to_class_indices, unwrap_subset
from hpctrain.data.loading.collate_generators import SeededCollate
from hpctrain.data.loading.named_items import ModelArguments
from hpctrain.data.loading.nested_batch import BatchData, NestedBatch, iter_leaves, map_tensors
from hpctrain.data.loading.opaque_batch import OPAQUE_FORM, OpaqueBatch
from hpctrain.data.loading.validation_split import MAX_LISTED_ROWS, Rows
from hpctrain.data.loading.worker_processes import DataWorkerPool
from hpctrain.data.spec import Spec
from hpctrain.errors import DataError


@dataclass(frozen=True)
class BatchCollator:
    """Reads dataset items by index and collates them into (inputs, targets) batches."""

    kind: str
    """The value of `data.kind`, for error messages."""
    collate: SeededCollate | None
    is_opaque: bool = False
    """True if every batch is treated as an `OpaqueBatch`, which cannot be sliced by sample, even if
    its tensors happen to have one row for each item.
    """
    seed: int = 0
    """The run's seed, from which the collate function's own generators are seeded."""
    arguments: ModelArguments | None = None
    """What a Hugging Face model takes, if it gets the items' fields by name."""
    lock: Lock = field(default_factory=Lock)
    """Serializes reads by evaluation and the prefetch thread: a dataset may keep a file position.
    """

    def read_batch(
        self, dataset: Any, rows: Sequence[int], epoch: int = 0
    ) -> tuple[BatchData, BatchData]:
        """Read the given dataset items and collate them into a batch (inputs, targets).

        If the items are not (input, target) pairs, the inputs hold everything and the targets are
        empty.

        Raises:
            DataError: The items cannot be collated into tensors, or a file cannot be read.
        """
        items: list[Any] = []
        batched = hasattr(unwrap_subset(dataset), "__getitems__")
        with self.lock:
            try:
                if isinstance(dataset, OnDiskArrayDataset) and not self.collate:
                    inputs, targets = dataset.read_batch(rows)
                    return _cast_to_training_dtype(inputs), _cast_to_training_dtype(targets)
                if batched:
                    items = dataset.__getitems__(rows)
                else:
                    for row in rows:
                        items.append(dataset[row])
            except OSError as error:
                culprit = f"one of the rows {min(rows)} to {max(rows)}"
                if not batched:
                    # The failed item is the first one that is missing from `items`.
                    culprit = f"item {rows[len(items)]}"
                raise DataError(
                    f'data.kind = "{self.kind}": {culprit} cannot be read: {error}. Put another '
                    "one in its place: a resumed run needs the same number of items"
                ) from error
        if self.arguments and not self.collate:
            return self._name_batch(self.arguments.pad(items, rows), rows)
        if items and not self.collate and _has_pil_image(items[0]):
            items = [(_pil_to_tensor(image), target) for image, target in items]
        key = self.seed, epoch, rows
        try:
            batch = self.collate.collate(items, key) if self.collate else default_collate(items)
        except (TypeError, RuntimeError, ValueError) as error:
            raise DataError(
                f'data.kind = "{self.kind}": {_explain_collate_failure(items, rows) or error}; '
                "items must hold numbers, arrays or tensors of one shape, or data.collate must "
                "name a function that makes a batch of them"
            ) from error
        if self.arguments:
            return self._name_batch(batch, rows)
        size = len(rows)
        is_pair = isinstance(batch, list | tuple) and len(batch) == 2
        if self.collate and (self.is_opaque or _find_unstacked_leaf(batch, size) is not None):
            # With two items, a list of length 2 could be (inputs, targets) or hold one entry per
            # item. Collating a single item tells the two cases apart.
            if is_pair and size == 2:
                is_pair = len(self.collate.collate(items[:1], key)) == 2
            parts = batch if is_pair else (batch, None)
            return OpaqueBatch(parts[0], size), OpaqueBatch(parts[1], size)
        if not self.collate:
            self._check_stacked(batch, size)
        if is_pair:
            return _cast_batch(batch[0], size), _cast_batch(batch[1], size)
        return _cast_batch(batch, size), NestedBatch(None, size)

    def _name_batch(self, batch: Any, rows: Sequence[int]) -> tuple[BatchData, BatchData]:
        assert self.arguments is not None
        size = len(rows)
        return OpaqueBatch(self.arguments.finish(batch, rows), size), NestedBatch(None, size)

    def _check_stacked(self, batch: Any, size: int) -> None:
        """Raise DataError unless the batch consists of tensors with one row for each sample."""
        leaf = _find_unstacked_leaf(batch, size)
        if leaf is not None:
            kind = f"shape {tuple(leaf.shape)}" if isinstance(leaf, Tensor) else repr(leaf)[:40]
            raise DataError(
                f'data.kind = "{self.kind}": a batch of {size} items holds {kind}; it must hold '
                "tensors with one entry for each item, or data.collate must name a function that "
                "makes the batch"
            )


@dataclass(frozen=True)
class TorchDatasetAdapter:
    """Wraps selected items of a map-style PyTorch dataset, so that they can be read in batches.

    It implements the `Samples` protocol for the training or the validation split.
    """

    dataset: Dataset[Any]
    rows: Rows
    spec: Spec
    reader: BatchCollator
    name: str
    """The split's name: "training" or "validation"."""
    workers: DataWorkerPool | None = None

    def __len__(self) -> int:
        return len(self.rows)

    @property
    def nbytes(self) -> int:
        """Memory used by the dataset in bytes; always 0, as it is unknown for a custom dataset."""
        return 0

    @property
    def is_opaque(self) -> bool:
        """True if the batches cannot be sliced, so that each micro-batch must be read by itself."""
        return self.reader.is_opaque

    def batch(self, indices: np.ndarray, epoch: int) -> tuple[BatchData, BatchData]:
        """Read the samples at `indices` and return them as a batch (inputs, targets).

        The targets are validated and converted to what the loss expects, such as int64 class
        indices.
        """
        rows = self.rows[indices].tolist()
        spec = self.spec
        if self.workers is None:
            inputs, targets = self.reader.read_batch(self.dataset, rows, epoch)
        else:
            split_index = 1 if self.name == "validation" else 0
            # The workers were started before the model was built, and do not know its arguments.
            request = split_index, self.reader.arguments
            inputs, targets = self.workers.read_batch(request, rows, epoch)
        if spec.task == "own":
            return inputs, targets
        prefix = f'data.kind = "{self.reader.kind}"'
        if isinstance(targets, NestedBatch):
            raise DataError(
                f"{prefix}: items {rows[0]} to {rows[-1]} are not (input, target) pairs of "
                "tensors, although item 0 is. For such items, give the model a loss of its own "
                'and set task = "own"'
            )
        is_integer = isinstance(inputs, Tensor) and inputs.dtype in (torch.int64, torch.bool)
        if is_integer and spec.input_dtype == "float32":
            assert isinstance(inputs, Tensor)
            inputs = inputs.float()
        if spec.task == "regression":
            if targets.dtype in (torch.int64, torch.bool):
                targets = targets.double()
            if targets.numel() != len(rows) * spec.n_outputs:
                raise DataError(
                    f"{prefix}: items {rows[0]} to {rows[-1]} of the {self.name} set have "
                    f"targets of shape {tuple(targets.shape[1:])}, where the first training item "
                    f"has {spec.n_outputs} value(s)"
                )
            return inputs, targets[:, None] if targets.ndim == 1 else targets
        if targets.is_floating_point():
            classes = to_class_indices(targets.double().numpy(), spec.ignore_index)
            if classes is None:
                raise DataError(
                    f"{prefix}: items {rows[0]} to {rows[-1]} of the {self.name} set have "
                    'targets that are not classes: task = "classification" takes integers from '
                    "0 upwards, or one-hot rows"
                )
            targets = torch.from_numpy(classes)
        targets = targets.long()  # labels may be bool
        if spec.task == "classification" and not spec.many_labels:
            targets = targets.flatten()  # labels may be stored as (B, 1)
        wrong = (targets < 0) | (targets >= spec.n_outputs)
        if spec.ignore_index is not None:
            wrong &= targets != spec.ignore_index
        bad = torch.nonzero(wrong)
        if len(bad):
            position = tuple(bad[0].tolist())
            raise DataError(
                f"{prefix}: item {rows[position[0]]} has target {int(targets[position])}, "
                f"which is not in 0..{spec.n_outputs - 1}; set data.n_outputs, correct the data, "
                "or set data.ignore_index if the loss should ignore this value"
            )
        return inputs, targets

    @property
    def has_label_array(self) -> bool:
        """True if the dataset stores all targets, so labels are known without reading items."""
        return get_dataset_targets(self.dataset) is not None

    @property
    def has_cheap_labels(self) -> bool:
        """True if `labels` takes little enough time and memory to be used for a hint."""
        return self.has_label_array and len(get_dataset_targets(self.dataset)) <= MAX_LISTED_ROWS

    def labels(self) -> np.ndarray | None:
        """Return each sample's class from the dataset's `targets`, or by reading all items."""
        if self.spec.task != "classification" or self.spec.many_labels:
            return None
        rows = self.rows[np.arange(len(self))]
        if self.has_label_array:
            labels: np.ndarray = np.asarray(get_dataset_targets(self.dataset))[rows]
        else:
            labels = np.array([np.asarray(self.dataset[row][1]) for row in rows.tolist()])
        if labels.dtype.kind == "f":
            classes = to_class_indices(labels, self.spec.ignore_index)
            labels = labels if classes is None else classes
        return labels.reshape(len(self.rows))


def describe_non_pair_items(inputs: BatchData, targets: BatchData) -> str:
    """Explain, for an error message, why a dataset's items are not (input, target) tensor pairs.

    The text says what they are instead and which setting converts them. It is "" for such pairs.
    """
    if isinstance(inputs, OpaqueBatch):
        return OPAQUE_FORM
    tree = inputs.tree if isinstance(inputs, NestedBatch) else None
    if isinstance(tree, Mapping) and isinstance(targets, NestedBatch):
        return (
            f"dictionaries ({', '.join(map(str, tree))}): name them with `inputs` and `targets` in "
            "[data], or let data.collate make pairs"
        )
    if isinstance(tree, Mapping):
        form = "pairs whose input has parts"
    elif isinstance(tree, list | tuple):
        form = f"groups of {len(tree)} parts"
    elif not isinstance(targets, NestedBatch):
        return ""
    else:
        form = "inputs without a target" if targets.tree is None else "pairs whose target has parts"
    return f"{form}: data.collate can name a function that turns them into (inputs, targets)"


def _find_unstacked_leaf(batch: Any, size: int) -> Any:
    """Return the first leaf of a batch that is not a tensor with `size` rows, or None."""
    for leaf in iter_leaves(batch):
        if not isinstance(leaf, Tensor) or leaf.ndim == 0 or len(leaf) != size:
            return leaf
    return None


def _cast_batch(batch: Any, size: int) -> BatchData:
    """Cast the tensors of a batch with one row for each sample to the dtypes of training."""
    if isinstance(batch, Tensor):
        return _cast_to_training_dtype(batch)
    return NestedBatch(map_tensors(batch, _cast_to_training_dtype), size)


def _has_pil_image(item: Any) -> bool:
    """Return True if the item's input is a PIL image, as from torchvision without a transform."""
    is_pair = isinstance(item, tuple) and len(item) == 2
    has_image = is_pair and getattr(item[0], "mode", None) in ("L", "RGB", "RGBA")
    return has_image and not hasattr(item[1], "getbands")  # the target must not be an image too


def _pil_to_tensor(image: Any) -> Tensor:
    """Convert a PIL image to a float32 (C, H, W) tensor from 0 to 1, like `ToTensor`."""
    pixels = torch.from_numpy(np.array(image))
    return (pixels[None] if pixels.ndim == 2 else pixels.movedim(2, 0)) / 255


def _explain_collate_failure(items: Sequence[Any], rows: Sequence[int]) -> str:
    """Explain, for an error message, why dataset items could not be stacked into a batch.

    It names the first item that holds None or differs in shape from the first one; "" if there is
    none.
    """
    first: list[tuple[int, ...]] = []
    for item, row in zip(items, rows, strict=True):
        parts = item.values() if isinstance(item, Mapping) else item
        if isinstance(parts, Iterable) and any(part is None for part in parts):
            return f"item {row} holds None"
        shapes = [tuple(getattr(leaf, "shape", ())) for leaf in iter_leaves(item)]
        first = first or shapes
        if shapes != first:
            return f"item {row} has shapes {shapes}, item {rows[0]} has {first}"
    return ""


def _cast_to_training_dtype(tensor: Tensor) -> Tensor:
    """Cast integers to int64 and half precision to float32; keep other dtypes."""
    return tensor.to(_BATCH_DTYPES.get(tensor.dtype, torch.int64))


_BATCH_DTYPES = {
    torch.bool: torch.bool,
    torch.float16: torch.float32,
    torch.bfloat16: torch.float32,
    torch.float32: torch.float32,
    torch.complex64: torch.complex64,
    torch.complex128: torch.complex128,
    torch.float64: torch.float64,  # time stamps and coordinates need all their digits
}
