"""Top-k selection by magnitude within each chunk of a vector.

Selecting by chunk gives every layer its share of a sparse message, whatever the scale of its
updates. Source: Sarfi et al. 2025 (SparseLoCo), arXiv 2508.15706, which uses tiles of 64 x 64
elements; the chunks here are consecutive elements of the flat vector.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import pairwise
from typing import Literal

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.kernel_threads import map_over_ranges
from hpctrain.compress.topk.select import BLOCK_ELEMENTS, SparseEntries

_GPU_BLOCK_ELEMENTS = 1 << 25


def count_chunked_topk(n: int, chunk: int, density: float) -> int:
    """Return the largest number of elements that `select_topk_by_chunk` selects out of `n`."""
    whole_chunks, rest = divmod(n, chunk)
    return whole_chunks * math.ceil(density * chunk) + math.ceil(density * rest)


def select_topk_by_chunk(x_N: np.ndarray, chunk: int, density: float) -> SparseEntries:
    """Return the ceil(density * length) elements of largest magnitude in each chunk.

    Zeros are never selected, and ties go to the lowest indices.

    Args:
        x_N: (N,) float32, contiguous, with N below 2^32.
        chunk: Number of elements in a chunk; the last chunk holds the remaining ones.
        density: Fraction of each chunk to select, in (0, 1].
    """
    indices = [np.empty(0, np.int64)]
    for start, stop in _split_into_whole_chunks(len(x_N), chunk, BLOCK_ELEMENTS):
        magnitudes_CL = np.abs(x_N[start:stop]).reshape(-1, min(chunk, stop - start))
        k = math.ceil(density * magnitudes_CL.shape[1])
        indices.append(start + _find_topk_of_rows(magnitudes_CL, k))
    indices_K = np.concatenate(indices)
    values_K = x_N[indices_K]
    return SparseEntries(indices_K.astype(np.uint32), values_K, bool(np.isfinite(values_K).all()))


def select_topk_by_chunk_on_gpu(x_N: Tensor, chunk: int, density: float) -> Tensor:
    """Return the ascending int64 indices of each chunk's top k.

    They match those of `select_topk_by_chunk`, except that ties may be broken differently.
    """
    indices = [x_N.new_empty(0, dtype=torch.int64)]
    for start, stop in _split_into_whole_chunks(len(x_N), chunk, _GPU_BLOCK_ELEMENTS):
        x_CL = x_N[start:stop].view(-1, min(chunk, stop - start))
        places_CK = x_CL.abs().topk(math.ceil(density * x_CL.shape[1]), sorted=False).indices
        starts_C = torch.arange(start, stop, chunk, device=x_N.device)
        indices.append(places_CK.sort().values.add_(starts_C[:, None]).view(-1))
    indices_K = torch.cat(indices)
    return indices_K[x_N[indices_K] != 0.0]


def _split_into_whole_chunks(n: int, chunk: int, block: int) -> Iterator[tuple[int, int]]:
    """Yield ranges of about `block` elements with equally long chunks; a short one comes last."""
    whole_chunks_end = n - n % chunk
    step = max(block // chunk, 1) * chunk
    cuts = set(range(0, whole_chunks_end, step)) | {whole_chunks_end, n}
    return pairwise(sorted(cuts))


def add_change_and_select_by_chunk(
    residual_N: np.ndarray,
    decay: float,
    center_N: np.ndarray,
    params_N: np.ndarray,
    chunk: int,
    density: float,
    kernel: Literal["numpy", "numba"],
) -> tuple[SparseEntries, float]:
    """Run `add_change` and then `select_topk_by_chunk`; numba does both in one pass.

    Returns:
        The selected elements of the residual, which are the same for both kernels, and the squared
        norm of the others, whose last digits may differ.
    """
    if kernel == "numpy":
        add_change(residual_N, decay, center_N, params_N)
        picked = select_topk_by_chunk(residual_N, chunk, density)
        return picked, unselected_norm_sq(residual_N, picked)
    from hpctrain.research.sync.sparse_rounds_numba import add_change_and_select

    unselected_sq_C = np.empty(math.ceil(len(residual_N) / chunk))

    def select_in_chunks(first: int, last: int) -> tuple[np.ndarray, np.ndarray]:
        part = slice(first * chunk, last * chunk)
        k = count_chunked_topk(len(residual_N[part]), chunk, density)
        indices_K = np.empty(k, np.uint32)
        values_K = np.empty(k, np.float32)
        change = residual_N[part], decay, center_N[part], params_N[part]
        results = indices_K, values_K, unselected_sq_C[first:last]
        count = add_change_and_select(*change, chunk, density, *results)
        return indices_K[:count] + np.uint32(part.start), values_K[:count]

    parts = map_over_ranges(select_in_chunks, len(unselected_sq_C), chunk)
    indices_K, values_K = (np.concatenate(arrays) for arrays in zip(*parts, strict=True))
    picked = SparseEntries(indices_K, values_K, bool(np.isfinite(values_K).all()))
    return picked, float(unselected_sq_C.sum())


@np.errstate(all="ignore")
def add_change(
    residual_N: np.ndarray, decay: float, center_N: np.ndarray, params_N: np.ndarray
) -> None:
    """Set residual = decay * residual + (center - params), for (N,) float32 vectors."""
    for start in range(0, len(residual_N), BLOCK_ELEMENTS):
        block = slice(start, start + BLOCK_ELEMENTS)
        if decay != 1.0:
            residual_N[block] *= np.float32(decay)
        residual_N[block] += center_N[block] - params_N[block]


@np.errstate(all="ignore")
def unselected_norm_sq(x_N: np.ndarray, picked: SparseEntries) -> float:
    """Return the squared norm, in float64, of a vector without its entries `picked`."""
    x_N[picked.indices_K] = 0.0
    norm_sq = float(np.einsum("i,i->", x_N, x_N, dtype=np.float64))
    x_N[picked.indices_K] = picked.values_K
    return norm_sq


def _find_topk_of_rows(magnitudes_CL: np.ndarray, k: int) -> np.ndarray:
    """Return the ascending flat indices of the k largest non-zero elements of each row."""
    # Non-negative floats sort like their bits, with inf and NaN last, so these are selected.
    bits_CL = magnitudes_CL.view(np.int32)
    length = bits_CL.shape[1]
    kth_C1 = np.partition(bits_CL, length - k, axis=1)[:, length - k, None]
    kth_C1 = np.maximum(kth_C1, 1)  # so that no zero is selected
    selected_CL = bits_CL >= kth_C1
    indices = np.flatnonzero(selected_CL)
    # Ties can give a row more than k elements; its last ones are then dropped.
    surplus_C = np.bincount(indices // length, minlength=len(bits_CL)) - k
    tied_rows = np.flatnonzero(surplus_C > 0)
    for row in tied_rows:
        ties = np.flatnonzero(bits_CL[row] == kth_C1[row])
        selected_CL[row, ties[-surplus_C[row] :]] = False
    return np.flatnonzero(selected_CL) if len(tied_rows) else indices
