"""What the codes of `few_bits.py` stand for: d (A + B |d|), where d is a code less `MIDDLE`."""

from __future__ import annotations

from itertools import pairwise

CHUNK = 256
"""Entries with one scale."""
SCALE_BYTES = 2
CODE_BYTES = CHUNK // 2
"""Of a chunk."""
MIDDLE = 7
"""The code of zero, and how many sizes there are beside it."""
A, B = 0.22, 0.055
"""Levels reach to 4.2 times the mean magnitude."""
SIZES = [d * (A + B * d) for d in range(MIDDLE + 1)]
CUTS = [(one + next_) / 2 for one, next_ in pairwise(SIZES)]
"""Half way from one size to the next."""
LEAST_SHARE = 1 / SIZES[-1]
"""Of a chunk's largest entry: the least scale."""
