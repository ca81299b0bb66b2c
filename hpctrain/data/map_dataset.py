"""Items of a person's data set, read one by one and made into batches."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from threading import Lock
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, default_collate

from hpctrain.data.labels import as_classes, targets_of, whole_set
from hpctrain.data.nested_batch import Nested, Part, map_tensors, tensors_of
from hpctrain.data.sources.array_rows import Rows
from hpctrain.data.spec import Spec
from hpctrain.data.worker_processes import Workers
from hpctrain.errors import DataError


@dataclass(frozen=True)
class ItemReader:
    """Makes batches of items."""

    kind: str
    """For messages."""
    collate: Callable[[list[Any]], Any] | None
    lock: Lock = field(default_factory=Lock)
    """Where the rank reads, an evaluation and the thread that works ahead take turns: a data set
    may have a place in a file."""

    def read(self, dataset: Any, rows: Sequence[int]) -> tuple[Part, Part]:
        """Inputs and targets; nothing for targets where items are no pairs. Local.

        Raises:
            DataError: they do not make a batch of numbers, or a file behind them cannot be read.
        """
        items: list[Any] = []
        at_once = isinstance(dataset, Rows) or hasattr(whole_set(dataset), "__getitems__")
        with self.lock:
            try:
                if isinstance(dataset, Rows) and not self.collate:
                    inputs, targets = dataset.batch(rows)
                    return _kept(inputs), _kept(targets)
                if at_once:
                    items = dataset.__getitems__(rows)
                else:
                    for row in rows:
                        items.append(dataset[row])
            except OSError as error:
                one = f"one of the rows {min(rows)} to {max(rows)}"
                if not at_once:
                    one = f"item {rows[len(items)]}"
                raise DataError(
                    f'data.kind = "{self.kind}": {one} cannot be read: {error}. Put another one in '
                    "its place: a run that goes on needs as many as before"
                ) from error
        if items and not self.collate and _has_picture(items[0]):
            items = [(_pixels(picture), target) for picture, target in items]
        try:
            made = self.collate(items) if self.collate else default_collate(items)
        except (TypeError, RuntimeError, ValueError) as error:
            raise DataError(
                f'data.kind = "{self.kind}": {_odd_one(items, rows) or error}; items must hold '
                "numbers, arrays or tensors of one shape, or data.collate must name a function "
                "that makes a batch of them"
            ) from error
        if isinstance(made, list | tuple) and len(made) == 2:
            return self._part(made[0], rows), self._part(made[1], rows)
        return self._part(made, rows), Nested(None, len(rows))

    def _part(self, made: Any, rows: Sequence[int]) -> Part:
        """Tensors in float32, float64 where the items are that, or int64."""
        for leaf in tensors_of(made):
            if not isinstance(leaf, Tensor) or leaf.ndim == 0 or len(leaf) != len(rows):
                what = f"shape {tuple(leaf.shape)}" if isinstance(leaf, Tensor) else repr(leaf)[:40]
                raise DataError(
                    f'data.kind = "{self.kind}": a batch of {len(rows)} items holds {what}; it '
                    "must hold tensors with one entry for each item"
                )
        if isinstance(made, Tensor):
            return _kept(made)
        return Nested(map_tensors(made, _kept), len(rows))


@dataclass(frozen=True)
class DatasetSamples:
    """Chosen items of a map-style data set, a `Samples`."""

    dataset: Dataset[Any]
    rows: np.ndarray
    spec: Spec
    reader: ItemReader
    name: str
    """"training" or "held-out"."""
    workers: Workers | None = None

    def __len__(self) -> int:
        return len(self.rows)

    @property
    def nbytes(self) -> int:
        """0: what a user's data set holds is not known."""
        return 0

    def batch(self, indices: np.ndarray, epoch: int) -> tuple[Part, Part]:
        chosen, spec = self.rows[indices].tolist(), self.spec
        if self.workers is None:
            inputs, targets = self.reader.read(self.dataset, chosen)
        else:
            inputs, targets = self.workers.read(int(self.name == "held-out"), chosen, epoch)
        if spec.task == "own":
            return inputs, targets
        where = f'data.kind = "{self.reader.kind}"'
        if isinstance(targets, Nested):
            raise DataError(f"{where}: items {chosen[0]} to {chosen[-1]} are not as the first one")
        if spec.task == "regression":
            if targets.numel() != len(chosen) * spec.n_outputs:
                raise DataError(
                    f"{where}: items {chosen[0]} to {chosen[-1]} of the {self.name} set have "
                    f"targets of shape {tuple(targets.shape[1:])}, where the first training item "
                    f"has {spec.n_outputs} value(s)"
                )
            return inputs, targets[:, None] if targets.ndim == 1 else targets
        if targets.is_floating_point():
            classes = as_classes(targets.double().numpy(), spec.ignore_index)
            if classes is None:
                raise DataError(
                    f"{where}: items {chosen[0]} to {chosen[-1]} of the {self.name} set have "
                    'targets that are no classes: task = "classification" takes whole numbers from '
                    "0 on, or rows of zeros with a single one"
                )
            targets = torch.from_numpy(classes)
        targets = targets.long()  # from truth values
        if spec.task == "classification" and not spec.many_labels:
            targets = targets.flatten()  # from (B, 1), where labels are kept so
        wrong = (targets < 0) | (targets >= spec.n_outputs)
        if spec.ignore_index is not None:
            wrong &= targets != spec.ignore_index
        bad = torch.nonzero(wrong)
        if len(bad):
            raise DataError(
                f"{where}: item {chosen[int(bad[0, 0])]} has target {int(targets[tuple(bad[0])])}, "
                f"which is not in 0..{spec.n_outputs - 1}; set data.n_outputs, correct the data, "
                "or set data.ignore_index where it does not count"
            )
        return inputs, targets

    @property
    def lists_labels(self) -> bool:
        """Whether `labels` need not read every item."""
        return targets_of(self.dataset) is not None

    def labels(self) -> np.ndarray | None:
        """Read from the data set's `targets`; without it, from every item."""
        if self.spec.task != "classification" or self.spec.many_labels:
            return None
        if self.lists_labels:
            labels: np.ndarray = np.asarray(targets_of(self.dataset))[self.rows]
        else:
            labels = np.array([np.asarray(self.dataset[row][1]) for row in self.rows.tolist()])
        if labels.dtype.kind == "f":
            classes = as_classes(labels, self.spec.ignore_index)
            labels = labels if classes is None else classes
        return labels.reshape(len(self.rows))


def form_of(inputs: Part, targets: Part) -> str:
    """What items are that are no pairs of tensors, and how they become some; "" where they are."""
    tree = inputs.tree if isinstance(inputs, Nested) else None
    if isinstance(tree, Mapping) and isinstance(targets, Nested):
        return (
            f"dictionaries ({', '.join(map(str, tree))}): name them with `inputs` and `targets` in "
            "[data], or let data.collate make pairs"
        )
    if isinstance(tree, Mapping):
        form = "pairs whose input has parts"
    elif isinstance(tree, list | tuple):
        form = f"groups of {len(tree)} parts"
    elif not isinstance(targets, Nested):
        return ""
    else:
        form = "inputs without a target" if targets.tree is None else "pairs whose target has parts"
    return f"{form}: data.collate names a function that makes a batch (inputs, targets) of a list"


def _has_picture(item: Any) -> bool:
    """Whether an input is a picture of PIL, as torchvision's data sets give without a transform."""
    return (
        isinstance(item, tuple)
        and len(item) == 2
        and getattr(item[0], "mode", None) in ("L", "RGB", "RGBA")
        and not hasattr(item[1], "getbands")
    )


def _pixels(picture: Any) -> Tensor:
    """(channels, height, width) float32 on the scale 0 to 1, as torchvision's ToTensor."""
    pixels = torch.from_numpy(np.array(picture))
    return (pixels[None] if pixels.ndim == 2 else pixels.movedim(2, 0)) / 255


def _odd_one(items: Sequence[Any], rows: Sequence[int]) -> str:
    """The first item that holds something else than the first one, or no number at all."""
    first: list[tuple[int, ...]] = []
    for item, row in zip(items, rows, strict=True):
        parts = item.values() if isinstance(item, Mapping) else item
        if isinstance(parts, Iterable) and any(part is None for part in parts):
            return f"item {row} holds None"
        shapes = [tuple(getattr(leaf, "shape", ())) for leaf in tensors_of(item)]
        first = first or shapes
        if shapes != first:
            return f"item {row} has shapes {shapes}, item {rows[0]} has {first}"
    return ""


def _kept(tensor: Tensor) -> Tensor:
    return tensor.to(_KEPT_AS.get(tensor.dtype, torch.int64))


_KEPT_AS = {
    torch.bool: torch.bool,
    torch.float16: torch.float32,
    torch.bfloat16: torch.float32,
    torch.float32: torch.float32,
    torch.complex64: torch.complex64,
    torch.complex128: torch.complex128,
    torch.float64: torch.float64,  # time stamps and coordinates need all their digits
}
