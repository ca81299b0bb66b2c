"""How a quantized all-reduce cuts a vector into slices, one for each rank."""

from __future__ import annotations

import functools
import math
from dataclasses import dataclass
from typing import NamedTuple

from torch import Tensor

from hpctrain.compress.int4.levels import CHUNK


class Slices(NamedTuple):
    """Consecutive slices of a vector of `n` elements. Those at its end may be short or empty."""

    n: int
    n_slices: int
    width: int
    n_longer: int = 0
    """The number of slices at the beginning that have one element more than `width`."""

    @classmethod
    def of_equal_length(cls, n: int, n_slices: int) -> Slices:
        """Return the slices of `shard_bounds`."""
        return cls(n, n_slices, *divmod(n, n_slices))

    @classmethod
    def of_whole_chunks(cls, n: int, n_slices: int) -> Slices:
        """Return slices that begin at multiples of the chunk size."""
        return cls(n, n_slices, CHUNK * math.ceil(n / (CHUNK * n_slices)))

    @property
    def longest(self) -> int:
        """The number of elements for which each slice's message has room."""
        return self.width + bool(self.n_longer)

    def start(self, part: int) -> int:
        """Return the index of a slice's first element."""
        return min(part * self.width + min(part, self.n_longer), self.n)

    def locate(self, part: int) -> slice:
        """Return the elements of a slice."""
        return slice(self.start(part), self.start(part + 1))


@dataclass
class SliceRun:
    """Adjacent slices of equal length, which form a matrix without being copied."""

    rows: slice
    """Their positions among the chosen slices."""
    start: int
    length: int

    def view(self, vector_N: Tensor) -> Tensor:
        """Return these slices of a vector as the rows of a matrix."""
        n_rows = self.rows.stop - self.rows.start
        return vector_N[self.start : self.start + n_rows * self.length].view(n_rows, self.length)


@functools.lru_cache(maxsize=4096)
def find_runs(slices: Slices, parts: tuple[int, ...]) -> list[SliceRun]:
    """Group the ascending slices `parts` into as few matrices as possible. Pure."""
    runs: list[SliceRun] = []
    for row, part in enumerate(parts):
        start = slices.start(part)
        length = slices.start(part + 1) - start
        if runs and parts[row - 1] == part - 1 and runs[-1].length == length:
            runs[-1].rows = slice(runs[-1].rows.start, row + 1)
        else:
            runs.append(SliceRun(slice(row, row + 1), start, length))
    return runs
