"""Spreads a kernel over the cores of a rank. The results do not depend on the number of cores."""

from __future__ import annotations

import functools
import os
from bisect import bisect_left
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate, chain, pairwise
from typing import TypeVar

import numpy as np
import torch

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")

MIN_ELEMENTS_PER_THREAD = 1 << 17
"""The minimum number of elements for which another thread saves time."""


def map_over_ranges(
    function: Callable[[int, int], _Result], n_units: int, unit_elements: float
) -> list[_Result]:
    """Call `function(start, stop)` for consecutive parts of `range(n_units)`, in threads.

    It uses as many threads as torch does. The function must release the interpreter lock, as numba
    kernels do.

    Args:
        function: Processes the units [start, stop).
        n_units: The number of independent units, such as chunks.
        unit_elements: The number of elements in one unit.

    Returns:
        The function's results, in the order of the parts.
    """
    useful_threads = int(n_units * unit_elements) // MIN_ELEMENTS_PER_THREAD
    n_threads = min(torch.get_num_threads(), useful_threads, n_units)
    if n_threads < 2:
        return [function(0, n_units)]
    cuts = [n_units * part // n_threads for part in range(n_threads + 1)]
    first, *others = pairwise(cuts)
    futures = [_thread_pool(os.getpid()).submit(function, *bounds) for bounds in others]
    first_result = function(*first)  # in this thread, while the pool works on the others
    return [first_result] + [future.result() for future in futures]


def map_over_items(
    function: Callable[[_Item], _Result], items: Sequence[_Item], elements: Sequence[int]
) -> list[_Result]:
    """Return `function(item)` for all items, computed in threads.

    The threads get about equal sums of `elements`, which holds the size of each item.
    """
    sizes = [max(size, 1) for size in elements]
    # An item belongs to the range that contains its middle.
    middles = [end - (size + 1) // 2 for end, size in zip(accumulate(sizes), sizes, strict=True)]

    def map_range(start: int, stop: int) -> list[_Result]:
        own = items[bisect_left(middles, start) : bisect_left(middles, stop)]
        return [function(item) for item in own]

    return list(chain.from_iterable(map_over_ranges(map_range, sum(sizes), unit_elements=1)))


def concatenate_parts(parts: Sequence[tuple[np.ndarray, ...]]) -> tuple[np.ndarray, ...]:
    """Concatenate the first arrays of all parts, the second ones, and so on."""
    if len(parts) == 1:
        return parts[0]
    return tuple(np.concatenate(arrays) for arrays in zip(*parts, strict=True))


@functools.cache
def _thread_pool(_pid: int) -> ThreadPoolExecutor:
    """Return this process's pool; a forked process gets its own, since threads do not survive."""
    return ThreadPoolExecutor(os.cpu_count(), thread_name_prefix="kernels")
