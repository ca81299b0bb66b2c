"""Seeds the global RNGs of Python, NumPy and torch for one sample, and restores them."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from hpctrain.data.loading.collate_generators import SeededCollate
from hpctrain.data.shared_rng import ACTIVE_RNG


@contextmanager
def temporary_seed(bits: int) -> Iterator[Callable[[int], None]]:
    """Seed the global CPU RNGs of Python, NumPy and torch, and restore them on exit.

    Yields:
        A function that reseeds them for the next sample. GPU RNGs are not touched.
    """
    python_state = random.getstate()
    numpy_state = np.random.get_state()  # noqa: NPY002
    torch_state = torch.get_rng_state()
    shared = ACTIVE_RNG.shared
    # Deactivate the RNG that ranks share for shuffles, so that shuffles also use this seed.
    ACTIVE_RNG.shared = None

    _seed_global_rngs(bits)
    try:
        yield _seed_global_rngs
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002
        torch.set_rng_state(torch_state)
        ACTIVE_RNG.shared = shared


def _seed_global_rngs(bits: int) -> None:
    random.seed(bits)
    np.random.seed(bits % 2**32)  # noqa: NPY002 - user code draws here
    torch.default_generator.manual_seed(bits)


@contextmanager
def record_generator_seeds() -> Iterator[list[Any]]:
    """Yield a list of the seeds that `numpy.random.default_rng` is given, with None for no seed."""
    seeds: list[Any] = []
    default_rng = np.random.default_rng

    def record(seed: Any = None) -> np.random.Generator:
        if np.random.default_rng is record:  # A module may have imported it for later calls.
            seeds.append(seed)
        return default_rng(seed)

    np.random.default_rng = record
    try:
        yield seeds
    finally:
        np.random.default_rng = default_rng


class WorkerSeedingIndex:
    """A sample index that carries an RNG seed to a `DataLoader` worker process.

    Unpickling it in the worker seeds the global RNGs there and yields the plain index. This makes
    random augmentations reproducible.
    """

    def __init__(self, bits: int, index: Any) -> None:
        self._bits = bits
        self._index = index

    def __reduce__(self) -> tuple[Any, ...]:
        return _seed_and_return_index, (self._bits, self._index)


def _seed_and_return_index(bits: int, index: Any) -> Any:
    _seed_global_rngs(bits)
    WorkerCollate.next_key = bits
    return index


class WorkerCollate(SeededCollate):
    """The `collate_fn` of a `DataLoader`'s workers, which seeds the script's for each batch."""

    next_key: int | None = None
    """Identifies the batch that this process is loading; None for one that is not seeded."""

    def __call__(self, items: Any) -> Any:
        key = WorkerCollate.next_key
        WorkerCollate.next_key = None
        return self._collate(items) if key is None else self.collate(items, key)
