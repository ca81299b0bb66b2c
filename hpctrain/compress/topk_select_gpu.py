"""Approximate top-k selection on a GPU, with static shapes so that the host never synchronizes.

    t <- the (k (1 + margin) m / n)-th largest of m sampled magnitudes, a tensor on the device
    candidates <- the first `capacity` indices whose magnitude is not <= t
    selected <- the k candidates of largest magnitude, in ascending order of index

The host reads nothing back, so the selection is queued right after the gradient on the stream, and
only its result is copied to the host, in one copy of 8 k bytes. If the sampled threshold misses
(fewer than k candidates, or more than `capacity`), the selection differs from the exact top k. A
short selection is padded with elements of value 0, which have no effect, so k is an upper bound on
what is sent.

This works on any torch device. On the CPU, `topk_select.py` is exact and several times faster.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from hpctrain import torch_compat

_SAMPLE_HITS = 256
_MAX_SAMPLES = 1 << 16


@dataclass(frozen=True)
class DeviceSparseEntries:
    """The result of top-k selection, as index and value tensors on the input vector's device."""

    indices_K: Tensor
    """(K,) int64 indices, ascending."""
    values_K: Tensor
    """(K,) values in the vector's dtype."""
    finite: Tensor
    """Scalar bool tensor: True if the vector contains neither inf nor NaN."""


def _nonzero_static(mask_N: Tensor, capacity: int) -> Tensor:
    """Return the first `capacity` indices of true elements, ascending and padded with N."""
    if mask_N.device.type == "cpu" or _HAS_NONZERO_STATIC:
        return torch.nonzero_static(mask_N, size=capacity, fill_value=len(mask_N)).squeeze(1)
    return nonzero_by_cumsum(mask_N, capacity)


def nonzero_by_cumsum(mask_N: Tensor, capacity: int) -> Tensor:
    """Emulate `torch.nonzero_static` with a cumulative sum, without a host sync. Local.

    It returns the first `capacity` indices of true elements, padded with N, in several more passes.
    """
    n = len(mask_N)
    # False elements and those beyond the capacity go to one extra slot, which is dropped.
    slot = torch.where(mask_N, mask_N.cumsum(0) - 1, capacity).clamp_(max=capacity)
    indices = torch.full((capacity + 1,), n, device=mask_N.device)
    return indices.scatter_(0, slot, torch.arange(n, device=mask_N.device))[:capacity]


_HAS_NONZERO_STATIC = torch_compat.has_cuda_kernel("aten::nonzero_static")
"""True if `torch.nonzero_static` has a CUDA kernel; torch 2.4 and 2.5 have none."""


def select_topk_on_device(x_N: Tensor, k: int, step: int = 0) -> DeviceSparseEntries:
    """Select about the k elements of largest magnitude, without a host sync. Local.

    Args:
        x_N: (N,) the vector.
        k: Number of elements to select, at most N.
        step: Determines the offset of the threshold sample, so that it varies between steps.
    """
    n = len(x_N)
    if k == 0 or n == 0:
        no_indices = torch.empty(0, dtype=torch.int64, device=x_N.device)
        return DeviceSparseEntries(no_indices, x_N[:0], torch.isfinite(x_N).all())
    magnitudes = x_N.abs()
    capacity = min(n, 2 * k + 64)
    if capacity == n:
        candidates = torch.arange(n, device=x_N.device)
        sizes = magnitudes
    else:
        stride = max(1, k // _SAMPLE_HITS, n // _MAX_SAMPLES) | 1
        sample = magnitudes[step * 7919 % stride :: stride]
        hits = k / stride
        hits = min(len(sample), int(hits + 3.0 * hits**0.5 + 1.0))
        threshold = torch.topk(sample, hits, sorted=True).values[-1]
        # Negate `<=` instead of testing `>`, so that inf and NaN are selected and detected.
        above = _nonzero_static(~(magnitudes <= threshold), capacity)
        filled = above < n
        candidates = torch.where(filled, above, 0)
        sizes = torch.where(filled, magnitudes[candidates], -1.0)
    order = torch.topk(sizes, k, sorted=False).indices
    valid = sizes[order] >= 0
    # Padding elements get distinct indices too, with value 0.
    indices = torch.where(valid, candidates[order], torch.arange(k, device=x_N.device))
    values = torch.where(valid, x_N[indices], 0.0)
    indices, permutation = torch.sort(indices)
    return DeviceSparseEntries(indices, values[permutation], torch.isfinite(magnitudes.sum()))
