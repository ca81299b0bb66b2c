"""Exact top-k selection in plain torch, with static shapes so that the host never waits for a GPU.

It selects the same elements as `select.py`, which is much faster on a CPU.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(frozen=True)
class SparseRows:
    """Several sparse vectors on a device, one per row, each padded at its end to C elements."""

    indices_MC: Tensor
    """int64 indices. The valid ones ascend; padding has arbitrary indices within the vector."""
    values_MC: Tensor
    """float32 values, which are 0 in the padding."""
    valid_MC: Tensor
    """False in the padding."""


def find_topk_indices(x_N: Tensor, k: int) -> Tensor:
    """Return the (k,) unordered indices of the largest magnitudes, for 1 <= k <= N.

    Ties go to the lowest indices, as on the CPU. They are common among sums of rounded values, and
    `torch.topk` breaks them in no defined way. Inf and NaN count as the largest. A matrix gives
    k indices for each row.
    """
    magnitudes_N = x_N.abs()
    largest_K, indices_K = torch.topk(magnitudes_N, k, sorted=False)
    cutoff = largest_K.amin(-1, keepdim=True)
    # Replace the i-th tie that `topk` chose by the i-th tie of the vector.
    dtype = torch.int32 if x_N.shape[-1] < 1 << 31 else torch.int64
    ties_so_far_N = (magnitudes_N == cutoff).cumsum(-1, dtype=dtype)
    is_tie_K = largest_K == cutoff
    first_ties_K = torch.searchsorted(ties_so_far_N, is_tie_K.cumsum(-1, dtype=dtype))
    return first_ties_K.where(is_tie_K, indices_K)


def select_topk_in_rows(x_MN: Tensor, k: int) -> SparseRows:
    """Return the non-zero elements among the k of largest magnitude in each row."""
    n = x_MN.shape[1]
    columns_MC = find_topk_indices(x_MN, k)
    # Adding n sorts the zeros, which become the padding, to the end.
    keys_MC = columns_MC.add(x_MN.gather(1, columns_MC) == 0.0, alpha=n).sort().values
    valid_MC = keys_MC < n
    columns_MC = keys_MC.remainder_(n)
    return SparseRows(columns_MC, x_MN.gather(1, columns_MC), valid_MC)
