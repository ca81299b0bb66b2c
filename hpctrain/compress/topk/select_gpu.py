"""Exact top-k selection on a GPU, with static shapes so that the host never synchronizes.

It selects the same elements as `topk/select.py`, which is much faster on a CPU. Zeros are never
selected; padding takes their place.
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


def select_topk_row(x_N: Tensor, k: int, scores_N: Tensor | None = None) -> SparseRows:
    """Return the non-zero elements among the k of largest magnitude or score as one row."""
    indices_K = find_topk_indices(x_N if scores_N is None else scores_N, k)
    return take_nonzero_rows(x_N, indices_K.unsqueeze(0))


def select_topk_in_rows(x_MN: Tensor, k: int, scores_MN: Tensor | None = None) -> SparseRows:
    """Return the non-zero elements among the k of largest magnitude or score in each row."""
    n = x_MN.shape[1]
    starts_M1 = torch.arange(0, x_MN.numel(), n, device=x_MN.device).unsqueeze(1)
    columns_MK = find_topk_indices(x_MN if scores_MN is None else scores_MN, k)
    rows = take_nonzero_rows(x_MN.view(-1), columns_MK + starts_M1)
    rows.indices_MC.sub_(starts_M1)
    return rows


def take_nonzero_rows(
    x_N: Tensor, indices_MC: Tensor, wanted_MC: Tensor | None = None
) -> SparseRows:
    """Return the non-zero elements at each row's wanted indices, which are unordered."""
    n = len(x_N)
    keep_MC = x_N[indices_MC] != 0.0
    if wanted_MC is not None:
        keep_MC &= wanted_MC
    # Adding n sorts the padding to the end.
    keys_MC = indices_MC.add(~keep_MC, alpha=n).sort().values
    valid_MC = keys_MC < n
    indices_MC = keys_MC.remainder_(n)
    return SparseRows(indices_MC, x_N[indices_MC].where(valid_MC, 0.0), valid_MC)
