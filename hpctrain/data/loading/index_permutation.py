"""A random permutation whose entries are computed one by one, so that it takes no memory.

It is a Feistel network on the next even number of bits. A result beyond the range is permuted
again until it falls inside (Black and Rogaway 2002, "Ciphers with Arbitrary Finite Domains").
"""

from __future__ import annotations

import numpy as np

_ROUNDS = 8


class IndexPermutation:
    """A permutation of 0..n-1, chosen by `rng`, that can be sliced like an array."""

    def __init__(self, n: int, rng: np.random.Generator) -> None:
        self._n = n
        index_bits = max(n - 1, 1).bit_length()
        self._half_bits = np.uint64((index_bits + 1) // 2)
        self._keys = rng.integers(2**64, size=_ROUNDS, dtype=np.uint64)

    def __getitem__(self, where: slice) -> np.ndarray:
        return self.take(np.arange(*where.indices(self._n)))

    def take(self, positions: np.ndarray) -> np.ndarray:
        """Return the entries at the given positions, as int64."""
        values = self._permute(positions.astype(np.uint64))
        while len(outside := np.flatnonzero(values >= self._n)):
            values[outside] = self._permute(values[outside])
        return values.astype(np.int64)

    def _permute(self, values: np.ndarray) -> np.ndarray:
        bits = self._half_bits
        left = values >> bits
        right = values & ((np.uint64(1) << bits) - np.uint64(1))
        for key in self._keys:
            # The round function is a multiply-xorshift hash, of which the highest bits are used.
            mixed = (right + key) * np.uint64(0x9E3779B97F4A7C15)
            mixed = (mixed ^ (mixed >> np.uint64(32))) * np.uint64(0xD6E8FEB86659FD93)
            left, right = right, left ^ (mixed >> (np.uint64(64) - bits))
        permuted: np.ndarray = (left << bits) | right
        return permuted
