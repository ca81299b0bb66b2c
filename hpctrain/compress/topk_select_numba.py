"""numba kernel for the threshold scan of top-k selection (`topk_select.py`).

Importing this module compiles it, which takes about a second on one core. Nothing is cached on
disk: ranks that start together would write the same files, and containers are read-only.
"""

from __future__ import annotations

import numpy as np
from numba import float32, int64, njit, uint8, uint64, uintp

_WORD_BYTES = 8


@njit(int64(float32[::1], float32, uint8[::1], uint64[::1], int64[::1]), nogil=True)
def _scan_above_threshold(block_B, threshold, mask, mask_u64, indices):  # type: ignore[no-untyped-def]
    """Write the indices of magnitudes above `threshold` to `indices`; return their count.

    `mask_u64` is a view of the scratch buffer `mask`, which tests eight elements at once.
    """
    # numba checks dtypes and contiguity against the signature, but no array bounds.
    if not len(block_B) <= len(mask) == len(mask_u64) * _WORD_BYTES < len(indices):
        raise ValueError("the block is longer than the scan's buffers")
    n = uintp(len(block_B))
    for i in range(n):
        # Negate `<=` instead of testing `>`, so that a NaN is selected and detected.
        mask[i] = not abs(block_B[i]) <= threshold
    n_words = (n + uintp(_WORD_BYTES - 1)) // uintp(_WORD_BYTES)
    for i in range(n, n_words * uintp(_WORD_BYTES)):
        mask[i] = 0
    count = uintp(0)
    for word in range(n_words):
        if mask_u64[word]:
            # Write every index, but advance only on a hit: cheaper than eight branches.
            for i in range(word * uintp(_WORD_BYTES), (word + uintp(1)) * uintp(_WORD_BYTES)):
                indices[count] = i
                count += uintp(mask[i])
    return count


class NumbaThresholdScan:
    """Finds the elements above a threshold with numba, in blocks of at most `block`. Local."""

    def __init__(self, block: int) -> None:
        n_words = -(-block // _WORD_BYTES)
        self._mask_u64 = np.zeros(n_words, np.uint64)
        self._mask = self._mask_u64.view(np.uint8)
        # One extra element, because the branch-free loop writes one index past the last hit.
        self._indices = np.empty(n_words * _WORD_BYTES + 1, np.int64)

    def __call__(self, block_B: np.ndarray, threshold: float) -> np.ndarray:
        count = _scan_above_threshold(
            block_B, np.float32(threshold), self._mask, self._mask_u64, self._indices
        )
        return self._indices[:count]
