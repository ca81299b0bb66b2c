"""Batches of any nesting, which are cut and moved as one tensor is."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor


class Nested:
    """Tensors in dictionaries, lists and tuples; the first dimension of each counts samples.

    It has the verbs of a tensor that a batch needs on its way, so that nobody there tells the two
    apart. All are local.

    Args:
        tree: The tensors; None where there is nothing but a number of samples.
        size: Samples.
    """

    def __init__(self, tree: Any, size: int) -> None:
        self.tree, self._size = tree, size

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, part: slice) -> Nested:
        kept = len(range(*part.indices(self._size)))
        return Nested(map_tensors(self.tree, lambda tensor: tensor[part]), kept)

    def split(self, size: int) -> list[Nested]:
        """In parts of at most `size` samples."""
        return [self[start : start + size] for start in range(0, self._size, size)]

    def to(self, *where: Any, **how: Any) -> Nested:
        """On another device."""
        return self._changed(lambda tensor: tensor.to(*where, **how))

    def pin_memory(self) -> Nested:
        """In memory that a GPU reads by itself."""
        return self._changed(lambda tensor: tensor.pin_memory())

    def floats_as(self, dtype: torch.dtype) -> Nested:
        """With its floating-point tensors in `dtype`; finer ones, such as time stamps, stay so."""
        return self._changed(
            lambda t: t.to(torch.promote_types(t.dtype, dtype)) if t.is_floating_point() else t
        )

    def record_stream(self, stream: torch.cuda.Stream) -> None:
        """As of a tensor."""
        for tensor in tensors_of(self.tree):
            tensor.record_stream(stream)

    @property
    def device(self) -> torch.device:
        """Of its tensors."""
        return next((tensor.device for tensor in tensors_of(self.tree)), torch.device("cpu"))

    def _changed(self, change: Callable[[Tensor], Tensor]) -> Nested:
        return Nested(map_tensors(self.tree, change), self._size)


Part = Tensor | Nested
"""Inputs or targets of some samples."""


def map_tensors(tree: Any, change: Callable[[Tensor], Any]) -> Any:
    """The same nesting with other tensors. Local."""
    if isinstance(tree, Tensor):
        return change(tree)
    if isinstance(tree, Mapping):
        return {key: map_tensors(value, change) for key, value in tree.items()}
    if isinstance(tree, tuple) and hasattr(tree, "_fields"):
        return type(tree)(*(map_tensors(value, change) for value in tree))
    if isinstance(tree, list | tuple):
        return type(tree)(map_tensors(value, change) for value in tree)
    return tree


def tensors_of(tree: Any) -> Iterator[Any]:
    """What lies at the ends of a nesting, tensors as a rule. Local."""
    if isinstance(tree, Mapping):
        tree = list(tree.values())
    if isinstance(tree, list | tuple):
        for value in tree:
            yield from tensors_of(value)
    elif tree is not None:
        yield tree


def joined(parts: Sequence[Any]) -> Any:
    """Batches of the same nesting as one. Local.

    Raises:
        ValueError: they do not fit together.
    """
    first = parts[0]
    if isinstance(first, Tensor) and first.ndim:
        if any(one.shape[1:] != first.shape[1:] for one in parts):
            raise ValueError("batches have different shapes")
        return torch.cat([*parts])
    if isinstance(first, Mapping):
        return type(first)({name: joined([one[name] for one in parts]) for name in first})  # type: ignore[call-arg]
    if isinstance(first, list | tuple):
        if not any(isinstance(one, Tensor) for one in tensors_of(first)):
            return type(first)(one for part in parts for one in part)
        members = [joined(some) for some in zip(*parts, strict=True)]
        return type(first)(*members) if hasattr(first, "_fields") else type(first)(members)
    if any(one is not first and bool(one != first) for one in parts):
        raise ValueError(f"batches hold a {type(first).__name__} each")
    return first
