"""The numba kernel of `gradient_sketches.py`, which gives the same result as NumPy does there."""

from __future__ import annotations

from numba import float32, int64, uint64, void

from hpctrain.compress.kernel_cache import kernel


@kernel(void(float32[:, :, ::1], float32[::1], int64[::1], float32[:, ::1], int64, int64))
def add_signed_rows(chunks_KRM, pool, shifts_K, sums_KM, start, stop):  # type: ignore[no-untyped-def]
    """Add the R rows of each chunk in [start, stop) to its sums, with signs from the pool."""
    _, height, width = chunks_KRM.shape
    for chunk in range(uint64(start), uint64(stop)):
        for row in range(height):
            first_sign = uint64(shifts_K[chunk] + row * width)
            for i in range(uint64(width)):
                sums_KM[chunk, i] += chunks_KRM[chunk, row, i] * pool[first_sign + i]
