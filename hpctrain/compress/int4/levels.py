"""Constants of the 4-bit quantization format of `int4/codec.py`.

A code stands for the level d (A + B |d|), where d is the code minus `ZERO_CODE`.
"""

from __future__ import annotations

from itertools import pairwise

CHUNK = 256
"""Number of elements that share one scale."""
SCALE_BYTES = 2
CODE_BYTES = CHUNK // 2
"""Bytes that the codes of one chunk take."""
CHUNK_BYTES = SCALE_BYTES + CODE_BYTES
ZERO_CODE = 7
"""The code of zero, which is also the number of levels on each side of zero."""
A = 0.22
B = 0.055
"""Coefficients of the levels, which reach up to 4.2 times the mean magnitude."""
LEVELS = [d * (A + B * d) for d in range(ZERO_CODE + 1)]
THRESHOLDS = [(low + high) / 2 for low, high in pairwise(LEVELS)]
"""Rounding thresholds, halfway between adjacent levels."""
MIN_SCALE_RATIO = 1 / LEVELS[-1]
"""The smallest scale of a chunk, as a fraction of its largest magnitude."""
