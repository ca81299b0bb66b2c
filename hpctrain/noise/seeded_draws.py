"""Computes what torch's CPU generator draws, faster: signs, and the first number of many seeds.

That generator is the Mersenne Twister MT19937 (Matsumoto and Nishimura 1998), seeded with the low
32 bits of the seed. Its first output depends only on the words 0, 1 and 397 of its initial state.
"""

from __future__ import annotations

import numpy as np
import torch

_MIN_VECTORIZED_SEEDS = 256
"""Below this many seeds, one torch call per seed is faster than the vectorized computation."""


def draw_once_per_seed(first_seed: int, count: int, below: int) -> np.ndarray:
    """Return the result of `torch.randint(below, ())` for each of `count` consecutive seeds.

    `below` is at most 2^24, and the result is (count,) int64.
    """
    seeds_N = (first_seed % 2**32 + np.arange(count)).astype(np.uint32)
    if count < _MIN_VECTORIZED_SEEDS:
        seeded = map(torch.Generator().manual_seed, seeds_N.tolist())
        draws = [int(torch.randint(below, (), generator=g, device="cpu")) for g in seeded]
        return np.array(draws, np.int64)
    # The generator's twist step, for the first word only. All constants are those of MT19937.
    word_N = _next_state_word(seeds_N, 1)
    joined_N = (seeds_N & 0x80000000) | (word_N & 0x7FFFFFFF)
    for position in range(2, 398):
        word_N = _next_state_word(word_N, position)
    word_N ^= (joined_N >> 1) ^ ((joined_N & 1) * np.uint32(0x9908B0DF))
    # The generator's tempering step.
    word_N ^= word_N >> 11
    word_N ^= (word_N << 7) & 0x9D2C5680
    word_N ^= (word_N << 15) & 0xEFC60000
    word_N ^= word_N >> 18
    return word_N.astype(np.int64) % below


def _next_state_word(word_N: np.ndarray, position: int) -> np.ndarray:
    """Return the word at `position` of MT19937's initial state, given the word before it."""
    following_N: np.ndarray = (word_N ^ (word_N >> 30)) * np.uint32(1812433253) + position
    return following_N


def draw_signs(seed: int, count: int) -> torch.Tensor:
    """Return `2 * torch.randint(2, (count,)) - 1` for a generator of this seed, as CPU float32.

    Both libraries use the Mersenne Twister with the seed's low 32 bits, but NumPy is faster.
    """
    words = np.random.RandomState(seed % 2**32).randint(2**32, size=count, dtype=np.uint32)
    signs = (words & 1).astype(np.float32)
    signs *= 2.0
    signs -= 1.0
    return torch.from_numpy(signs)
