"""Batches of tensors nested in dicts, lists and tuples that slice and move like one tensor."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor


class NestedBatch:
    """A batch of tensors nested in dicts, lists and tuples, with samples along dimension 0.

    It implements the tensor methods that the data pipeline calls, so that the pipeline treats both
    alike.

    Args:
        tree: The nested tensors; None for an empty batch that only has a size.
        size: The number of samples.
    """

    def __init__(self, tree: Any, size: int) -> None:
        self.tree = tree
        self._size = size

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, rows: slice) -> NestedBatch:
        size = len(range(*rows.indices(self._size)))
        return NestedBatch(map_tensors(self.tree, lambda tensor: tensor[rows]), size)

    def split(self, size: int) -> list[NestedBatch]:
        """Split the batch into chunks of at most `size` samples."""
        return [self[start : start + size] for start in range(0, self._size, size)]

    def to(self, *args: Any, **kwargs: Any) -> NestedBatch:
        """Return the batch with `Tensor.to` applied to every tensor."""
        return self._apply_to_tensors(lambda tensor: tensor.to(*args, **kwargs))

    def pin_memory(self) -> NestedBatch:
        """Return a copy of the batch in pinned host memory, for asynchronous GPU copies."""
        return self._apply_to_tensors(lambda tensor: tensor.pin_memory())

    def promote_float_dtype(self, dtype: torch.dtype) -> NestedBatch:
        """Promote floating-point tensors to at least `dtype`; wider ones keep their dtype."""
        return self._apply_to_tensors(
            lambda t: t.to(torch.promote_types(t.dtype, dtype)) if t.is_floating_point() else t
        )

    def record_stream(self, stream: torch.cuda.Stream) -> None:
        """Mark the batch's tensors as in use by a CUDA stream, with `Tensor.record_stream`."""
        for tensor in iter_leaves(self.tree):
            tensor.record_stream(stream)

    @property
    def device(self) -> torch.device:
        """The device of the batch's first tensor; the CPU if it has none."""
        return next((tensor.device for tensor in iter_leaves(self.tree)), torch.device("cpu"))

    def dense_tensors(self) -> list[Tensor]:
        """Return all tensors of the batch except the sparse ones."""
        tensors: list[Tensor] = []

        def collect(tensor: Tensor) -> Tensor:
            if tensor.layout == torch.strided:
                tensors.append(tensor)
            return tensor

        self._apply_to_tensors(collect)
        return tensors

    def _apply_to_tensors(self, transform: Callable[[Tensor], Tensor]) -> NestedBatch:
        return NestedBatch(map_tensors(self.tree, transform), self._size)


BatchData = Tensor | NestedBatch
"""The inputs or the targets of a batch: one tensor or a nested structure of tensors."""


def map_tensors(tree: Any, transform: Callable[[Tensor], Any]) -> Any:
    """Apply a function to every tensor in nested dicts, lists and tuples."""
    if isinstance(tree, Tensor):
        return transform(tree)
    if isinstance(tree, Mapping):
        return {key: map_tensors(value, transform) for key, value in tree.items()}
    if isinstance(tree, tuple) and hasattr(tree, "_fields"):  # a named tuple
        return type(tree)(*(map_tensors(value, transform) for value in tree))
    if isinstance(tree, list | tuple):
        return type(tree)(map_tensors(value, transform) for value in tree)
    return tree


def iter_leaves(tree: Any) -> Iterator[Any]:
    """Yield the leaves of nested dicts, lists and tuples (usually tensors), except None."""
    if isinstance(tree, Mapping):
        tree = list(tree.values())
    if isinstance(tree, list | tuple):
        for value in tree:
            yield from iter_leaves(value)
    elif tree is not None:
        yield tree


def concat_batches(parts: Sequence[Any]) -> Any:
    """Concatenate batches with the same nested structure along dimension 0.

    Raises:
        ValueError: Their shapes or their non-tensor values differ.
    """
    first = parts[0]
    if isinstance(first, Tensor) and first.ndim:
        if any(part.shape[1:] != first.shape[1:] for part in parts):
            raise ValueError("batches have different shapes per sample, so they cannot be joined")
        return torch.cat([*parts])
    if isinstance(first, Mapping):
        return type(first)({name: concat_batches([part[name] for part in parts]) for name in first})  # type: ignore[call-arg]
    if isinstance(first, list | tuple):
        if not any(isinstance(leaf, Tensor) for leaf in iter_leaves(first)):
            # Without tensors, a list holds one value for each sample, such as a file name.
            return type(first)(leaf for part in parts for leaf in part)
        members = [concat_batches(column) for column in zip(*parts, strict=True)]
        return type(first)(*members) if hasattr(first, "_fields") else type(first)(members)
    if any(part is not first and bool(part != first) for part in parts):
        raise ValueError(
            f"batches hold different values of type {type(first).__name__}, which cannot be joined "
            "into one batch because they have no entry for each sample"
        )
    return first
