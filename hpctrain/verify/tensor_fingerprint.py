"""Compact fingerprints of tensors and RNG states, by which processes are compared.

A tensor's sketch is a random projection: sums of its elements with random signs. It preserves the
norm of a difference to within a few percent, and it is linear: the mean of sketches is the sketch
of the mean.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from hpctrain.control.rng_state import RngState
from hpctrain.data.loading.nested_batch import iter_leaves

GLOBAL_RNG_STATE = RngState(seed=0, rank=0)
"""Saves and restores the global RNGs, which a script uses unless it names a generator."""
_SKETCH_SIZE = 512
"""The number of elements in a sketch. A smaller tensor is its own sketch."""
_TOLERANCE_FACTOR = 10
"""A relative difference counts if it exceeds the machine epsilon by this factor."""


def random_projection(tensor: Tensor) -> Tensor:
    """Compress a tensor to at most 512 float64 numbers by a fixed random projection.

    Processes compare these in place of full tensors. Collective if the tensor is sharded.
    """
    flat = to_full_tensor(tensor).to("cpu")
    flat = (torch.view_as_real(flat) if flat.is_complex() else flat).flatten().double()
    if len(flat) <= _SKETCH_SIZE:
        return flat.clone()
    n_rows = (len(flat) + _SKETCH_SIZE - 1) // _SKETCH_SIZE  # rounded up
    padded = torch.zeros(n_rows * _SKETCH_SIZE, dtype=torch.float64, device="cpu")
    padded[: len(flat)] = flat
    return (padded * _random_signs(len(padded))).view(-1, _SKETCH_SIZE).sum(0)


def to_full_tensor(tensor: Tensor) -> Tensor:
    """Return the tensor detached, dense and unsharded. Collective if it is a DTensor."""
    tensor = tensor.detach()
    full = tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
    return full.to_dense() if full.is_sparse else full


@functools.cache
def _random_signs(size: int) -> Tensor:
    generator = torch.Generator("cpu").manual_seed(size)
    bits = torch.randint(0, 2, (size,), generator=generator, device="cpu").to(torch.int8)
    return bits * 2 - 1


def l2_norm(tensors: Iterable[Tensor]) -> float:
    """Return the L2 norm of several tensors taken together as one vector. Local."""
    return float(sum(tensor.square().sum() for tensor in tensors) ** 0.5)


def unequal_tensor_indices(ranks: Sequence[Sequence[Tensor]], eps: float) -> list[int]:
    """Compare several lists of tensors, such as each rank's gradients, position by position. Local.

    Returns the indices at which they differ by more than rounding at machine epsilon `eps`.
    """
    tolerance = _TOLERANCE_FACTOR * eps
    return [
        index
        for index, (first, *others) in enumerate(zip(*ranks, strict=True))
        if any(l2_norm([other - first]) > tolerance * l2_norm([first]) for other in others)
    ]


def hash_pytree(tree: Any) -> str:
    """Return a hash of all tensors and other leaves in nested containers. Local."""
    hasher = hashlib.blake2b(digest_size=8)
    for leaf in iter_leaves(tree):
        if isinstance(leaf, Tensor):
            leaf = to_full_tensor(leaf).cpu().contiguous().flatten().view(torch.uint8).numpy()
        hasher.update(leaf.tobytes() if hasattr(leaf, "tobytes") else repr(leaf).encode())
    return hasher.hexdigest()


def hash_rng_states() -> list[str]:
    """Return hashes of torch's CPU and CUDA RNG states, which drive dropout and noise. Local."""
    states = GLOBAL_RNG_STATE.state().tensors
    return [hash_pytree(states[name].tensor) for name in ("torch", "cuda") if name in states]
