"""Seeds the global generators of Python, NumPy and torch for one sample, and restores them."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from hpctrain.data.shared_rng import HERE


@contextmanager
def seeded(bits: int) -> Iterator[Callable[[int], None]]:
    """Let code that draws from global generators draw what `bits` say, and put them back. Local.

    Yields:
        What seeds them again, for the next sample; those of GPUs are left alone.
    """
    before = random.getstate(), np.random.get_state(), torch.get_rng_state()  # noqa: NPY002
    equal, HERE.equal = HERE.equal, None  # permutations too are what `bits` say

    _seed(bits)
    try:
        yield _seed
    finally:
        random.setstate(before[0])
        np.random.set_state(before[1])  # noqa: NPY002
        torch.set_rng_state(before[2])
        HERE.equal = equal


def _seed(bits: int) -> None:
    random.seed(bits)
    np.random.seed(bits % 2**32)  # noqa: NPY002 - user code draws here
    torch.default_generator.manual_seed(bits)


class SeedingIndex:
    """Seeds the worker process of a `DataLoader` that is sent it, and arrives there as an index."""

    def __init__(self, bits: int, index: Any) -> None:
        self._bits, self._index = bits, index

    def __reduce__(self) -> tuple[Any, ...]:
        return _arrive, (self._bits, self._index)


def _arrive(bits: int, index: Any) -> Any:
    _seed(bits)
    return index
