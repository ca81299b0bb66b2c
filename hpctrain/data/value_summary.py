"""Summarizes many values in a few numbers, which tell other values apart from rounded ones."""

from __future__ import annotations

import hashlib
import math
import os
import zlib
from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np

MAX_VALUES = 1 << 22
"""The most values that one summary covers. Of a larger array, it covers evenly spaced rows."""
MAX_SCATTERED_ROWS = 32
"""The most rows that are read of a large array on disk, where each may cost a file or a chunk."""
_N_SUMS = 16
_ROUNDING_OF_SPREAD = 1e-3
"""The share of their standard deviation by which values may change when they are written anew."""
_ROUNDING_OF_SIZE = 1e-6
"""The same for values that are far larger than their spread, and were cast to float32."""
_ROUNDING_OF_SUMS = 1e-9
_LARGEST_VALUE = 1e30


@dataclass(frozen=True)
class Summary:
    """What a checkpoint keeps of one part of the data, such as the training targets.

    Checkpoints hold summaries, so a change of their computation would refuse every stored run.
    """

    exact: str
    """A size or a hash, which the same data always have."""
    numbers: list[float | None] = field(default_factory=list)
    """Numbers that the same data have within `tolerance`. None stands for an unknown one."""
    tolerance: float = 0.0
    only_if: str = ""
    """Summaries that differ in this text are not comparable."""

    def differs_from(self, other: Summary) -> bool:
        """Return True if the summarized data certainly differ."""
        if self.only_if != other.only_if:
            return False
        if self.exact != other.exact or len(self.numbers) != len(other.numbers):
            return True
        distances = np.abs(np.array(self.numbers, float) - np.array(other.numbers, float))
        return bool((distances > max(self.tolerance, other.tolerance)).any())


def pick_rows(n_rows: int, values_per_row: int, *, is_in_memory: bool = False) -> np.ndarray:
    """Return all rows of a small array, and evenly spaced ones of a large array."""
    count = max(2, MAX_VALUES // max(1, values_per_row))
    if count >= n_rows:
        return np.arange(n_rows)
    if not is_in_memory:
        count = min(count, MAX_SCATTERED_ROWS)
    return spread_rows(n_rows, count)


def spread_rows(n_rows: int, count: int) -> np.ndarray:
    """Return at most `count` evenly spaced rows, from the first to the last."""
    count = min(count, n_rows)
    return np.arange(count) * (n_rows - 1) // max(1, count - 1)


def summarize_values(values: np.ndarray, n_rows: int) -> Summary:
    """Summarize the picked rows of an array that has `n_rows`, whatever their dtype.

    The numbers are sums with random weights, so they change with any value and with the order.
    """
    size = f"{n_rows} {values.size}"
    values_N = values.ravel()[:: 1 + (values.size - 1) // MAX_VALUES or 1]
    if values_N.dtype.kind == "c":
        values_N = np.concatenate([values_N.real, values_N.imag])
    values_N = values_N.astype(np.float64)
    is_known_N = np.abs(values_N) < _LARGEST_VALUE
    known = values_N[is_known_N]
    if not len(known):
        return Summary(size)
    # A fixed number for the gaps could be so large that it hides all other values.
    values_N[~is_known_N] = known.mean() - known.std()
    # NumPy promises a fixed stream only for the raw output of a bit generator.
    weights_N = np.random.PCG64(0).random_raw(len(values_N)) / 2.0**63 - 1
    sums = [float(part.sum()) for part in np.array_split(values_N * weights_N, _N_SUMS)]
    n_terms = math.ceil(len(values_N) / _N_SUMS)
    return Summary(size, [*sums], _estimate_rounding(known) * math.sqrt(n_terms))


def _estimate_rounding(values_N: np.ndarray) -> float:
    """Return by how much a value may differ after it was saved in another format."""
    size = math.sqrt(np.square(values_N).mean())
    # Labels, token ids and pixels are whole numbers that float32 holds exactly.
    if np.abs(values_N).max() < 2**24 and (values_N == values_N.round()).all():
        return _ROUNDING_OF_SUMS * size
    return _ROUNDING_OF_SPREAD * float(values_N.std()) + _ROUNDING_OF_SIZE * size


def hash_texts(texts: Iterable[str]) -> str:
    """Return a short hash of texts in their order."""
    return hash_bytes("\0".join(texts).encode(errors="replace"))


def hash_bytes(content: bytes | memoryview) -> str:
    """Return a hash of 16 hexadecimal digits."""
    return hashlib.sha256(content).hexdigest()[:16]


def hash_last_name(text: str | os.PathLike[str]) -> int:
    """Hash a text. Of a path only the last name counts, which stays when the files are copied."""
    return zlib.crc32(os.path.basename(text).encode(errors="replace"))
