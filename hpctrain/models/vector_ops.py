"""Norms and inner products of vectors as long as a model. Local; nothing waits for a GPU.

On a CPU torch adds squares one after the other in the vector's own format, and small ones get lost
beside the sum: of 124 million normal entries in float32 the squared norm is 3 % too small, of 500
million 17 %. So blocks are taken by themselves, and added up in float64. A GPU adds in a tree.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

_BLOCK = 1 << 20
"""Entries on a CPU: the sum of their squares is off by 2e-5."""
_BLOCK_ON_GPU = 1 << 30
"""cuBLAS counts entries in 32 bits."""


def norm(vector_N: Tensor) -> Tensor:
    """() float64: the Euclidean norm."""
    vector_N, block = vector_N.detach(), _block(vector_N)
    whole = len(vector_N) // block * block
    norms = [torch.linalg.vector_norm(vector_N[whole:])]
    if whole:  # as rows, in one call that threads share
        norms[:0] = torch.linalg.vector_norm(vector_N[:whole].view(-1, block), dim=1)
    return _joined(norms)


def distance(one_N: Tensor, other_N: Tensor) -> Tensor:
    """() float64: the norm of the difference; a CPU never holds all of that."""
    pairs = zip(_blocks(one_N), _blocks(other_N), strict=True)
    return _joined([torch.dist(one, other) for one, other in pairs])


def dot(one_N: Tensor, other_N: Tensor) -> Tensor:
    """() float64: the inner product."""
    pairs = zip(_blocks(one_N), _blocks(other_N), strict=True)
    return torch.stack([torch.dot(one, other) for one, other in pairs]).sum(dtype=torch.float64)


def _block(vector_N: Tensor) -> int:
    return _BLOCK_ON_GPU if vector_N.is_cuda else _BLOCK


def _blocks(vector_N: Tensor) -> Sequence[Tensor]:
    return torch.split(vector_N.detach(), _block(vector_N))


def _joined(norms: Sequence[Tensor]) -> Tensor:
    """() float64: the norm of a vector whose blocks have these."""
    found: Tensor = torch.linalg.vector_norm(torch.stack(list(norms)), dtype=torch.float64)
    return found
