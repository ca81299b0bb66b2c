"""Tensors and random states as a few numbers, by which two processes are compared.

A sketch has sums of a tensor's entries with random signs. It keeps the length of a difference up to
some percent, and a mean of sketches is the sketch of the mean.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from hpctrain.data.nested_batch import tensors_of
from hpctrain.trainer.rng_state import RandomState

RANDOM = RandomState(0, 0)
"""All generators that a script draws from without naming one."""
_ENTRIES = 512
"""Of a sketch. A smaller tensor is its own."""
_ROOM = 10
"""What counts as a difference: so many times the last bit."""


def sketch(tensor: Tensor) -> Tensor:
    """Collective where the tensor is spread over ranks. At most 512 numbers."""
    flat = whole(tensor).to("cpu")
    flat = (torch.view_as_real(flat) if flat.is_complex() else flat).flatten().double()
    if len(flat) <= _ENTRIES:
        return flat.clone()
    padded = torch.zeros(-(-len(flat) // _ENTRIES) * _ENTRIES, dtype=torch.float64, device="cpu")
    padded[: len(flat)] = flat
    return (padded * _signs(len(padded))).view(-1, _ENTRIES).sum(0)


def whole(tensor: Tensor) -> Tensor:
    """Collective where it is spread over ranks: all of it, without a graph."""
    tensor = tensor.detach()
    found = tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
    return found.to_dense() if found.is_sparse else found


@functools.cache
def _signs(size: int) -> Tensor:
    generator = torch.Generator("cpu").manual_seed(size)
    return torch.randint(0, 2, (size,), generator=generator, device="cpu").to(torch.int8) * 2 - 1


def length(tensors: Iterable[Tensor]) -> float:
    """Of all together. Local."""
    return float(sum(tensor.square().sum() for tensor in tensors) ** 0.5)


def unequal(ranks: Sequence[Sequence[Tensor]], eps: float) -> list[int]:
    """Places where several lists of sketches differ by more than their last bits. Local."""
    return [
        place
        for place, same in enumerate(zip(*ranks, strict=True))
        if any(length([one - same[0]]) > _ROOM * eps * length([same[0]]) for one in same[1:])
    ]


def digest(tree: Any) -> str:
    """Of all that lies in a nesting. Local."""
    found = hashlib.blake2b(digest_size=8)
    for one in tensors_of(tree):
        if isinstance(one, Tensor):
            one = whole(one).cpu().contiguous().flatten().view(torch.uint8).numpy()
        found.update(one.tobytes() if hasattr(one, "tobytes") else repr(one).encode())
    return found.hexdigest()


def random_digests() -> list[str]:
    """Of torch's generators, from which masks and noise come. Local."""
    found = RANDOM.state().tensors
    return [digest(found[name].tensor) for name in ("torch", "cuda") if name in found]
