"""Accurate norms and inner products of model-sized vectors. They need no host sync.

On a CPU, torch sums squares sequentially in the vector's dtype, so small terms are lost: for 124
million normally distributed float32 elements the squared norm is 3 % too small, and for 500 million
17 %. So blocks are reduced separately and combined in float64. A GPU sums in a tree anyway.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import combinations

import numpy as np
import torch
from torch import Tensor

from hpctrain import torch_compat

_CPU_BLOCK_SIZE = 1 << 20
"""Elements per block on a CPU; the sum of their squares has a relative error of 2e-5."""
_GPU_BLOCK_SIZE = 1 << 30
"""Elements per block on a GPU, because cuBLAS uses 32-bit lengths."""
_CACHE_LINE_BYTES = 64
_CPU_CACHE_ELEMENTS = 1 << 17
_GPU_TEMPORARY_ELEMENTS = 1 << 25


def norm(vector_N: Tensor) -> Tensor:
    """Return the Euclidean norm of a vector as a float64 scalar tensor."""
    vector_N = vector_N.detach()
    block = _reduction_block_size(vector_N)
    n_full = len(vector_N) // block * block
    norms = [torch.linalg.vector_norm(vector_N[n_full:])]
    if n_full:  # one multi-threaded call over all full blocks
        of_full_blocks = torch.linalg.vector_norm(vector_N[:n_full].view(-1, block), dim=1)
        norms = [*of_full_blocks, *norms]
    return _combine_block_norms(norms)


def block_norms(tensors: Iterable[Tensor]) -> Tensor:
    """Return the (B,) Euclidean norms of all blocks of some tensors, in two operations."""
    blocks: list[Tensor] = []
    for tensor in tensors:
        is_large = tensor.numel() > _reduction_block_size(tensor)
        blocks += _split_into_blocks(tensor.flatten()) if is_large else [tensor]
    return torch.stack(torch_compat.norm_of_each(blocks))


def distance(a_N: Tensor, b_N: Tensor) -> Tensor:
    """Return the Euclidean distance of two vectors as a float64 scalar tensor.

    On a CPU the full difference vector is never materialized.
    """
    pairs = zip(_split_into_blocks(a_N), _split_into_blocks(b_N), strict=True)
    return _combine_block_norms([torch.dist(a, b) for a, b in pairs])


def dot(a_N: Tensor, b_N: Tensor) -> Tensor:
    """Return the inner product of two vectors as a float64 scalar tensor."""
    pairs = zip(_split_into_blocks(a_N), _split_into_blocks(b_N), strict=True)
    return torch.stack([torch.dot(a, b) for a, b in pairs]).sum(dtype=torch.float64)


def iter_blocks(*vectors: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Yield equally long vectors in blocks that fit a CPU's cache, or bound a GPU's temporaries."""
    length = _CPU_CACHE_ELEMENTS if vectors[0].is_cpu else _GPU_TEMPORARY_ELEMENTS
    return zip(*(vector.split(length) for vector in vectors), strict=True)


def squared_distances(vectors: Sequence[Tensor]) -> Tensor:
    """Return the squared distances of the pairs (0, 1), (0, 2), ... in float64, in one pass."""
    (first_block,) = next(iter_blocks(vectors[0]))
    scratch = torch.empty_like(first_block)
    squares = [
        torch.sub(a, b, out=scratch[: len(a)]).square_().sum()
        for blocks in iter_blocks(*vectors)
        for a, b in combinations(blocks, 2)
    ]
    return torch.stack(squares).view(-1, math.comb(len(vectors), 2)).sum(0, dtype=torch.float64)


def empty_vector(n: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Allocate a vector. NumPy requests huge pages, which fill 4 times as fast."""
    if device.type != "cpu" or not n:
        return torch.empty(n, dtype=dtype, device=device)
    nbytes = n * dtype.itemsize
    memory = np.empty(nbytes + _CACHE_LINE_BYTES, np.uint8)
    start = -memory.ctypes.data % _CACHE_LINE_BYTES  # torch aligns its tensors like this
    return torch.from_numpy(memory[start : start + nbytes]).view(dtype)


def _reduction_block_size(vector_N: Tensor) -> int:
    return _GPU_BLOCK_SIZE if vector_N.is_cuda else _CPU_BLOCK_SIZE


def _split_into_blocks(vector_N: Tensor) -> Sequence[Tensor]:
    return torch.split(vector_N.detach(), _reduction_block_size(vector_N))


def _combine_block_norms(norms: Sequence[Tensor]) -> Tensor:
    """Combine the norms of a vector's blocks into its norm, a float64 scalar tensor."""
    total: Tensor = torch.linalg.vector_norm(torch.stack(list(norms)), dtype=torch.float64)
    return total
