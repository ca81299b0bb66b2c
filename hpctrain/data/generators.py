"""Recognizes and seeds the random generators of torch, NumPy and Python."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch

RNG_KINDS: dict[str, type] = {
    "torch": torch.Generator,
    "python": random.Random,
    "numpy": np.random.Generator,
    "numpy legacy": np.random.RandomState,
}
"""The classes of random generators, by the names that checkpoints store."""
RNG_TYPES = tuple(RNG_KINDS.values())


def is_rng(value: Any) -> bool:
    """Return True for a random generator of torch, NumPy or Python that has a state."""
    return isinstance(value, RNG_TYPES) and not isinstance(value, random.SystemRandom)


@contextmanager
def preserve_state(generator: Any) -> Iterator[None]:
    """Give a generator its present state back on exit."""
    state: Any
    restore: Callable[[Any], object]
    if isinstance(generator, random.Random):
        state, restore = generator.getstate(), generator.setstate
    elif isinstance(generator, np.random.Generator):
        bits = generator.bit_generator
        state, restore = bits.state, partial(setattr, bits, "state")
    elif isinstance(generator, np.random.RandomState):
        state, restore = generator.get_state(legacy=False), generator.set_state
    else:
        state, restore = generator.get_state(), generator.set_state
    try:
        yield
    finally:
        restore(state)


def seed_generator(generator: Any, key: bytes) -> None:
    """Seed a generator from a key's hash. A `torch.device` stands for that GPU's generator."""
    seed = int.from_bytes(hashlib.blake2b(key, digest_size=8).digest(), "little")
    if isinstance(generator, torch.device):
        seeded = torch.Generator(generator).manual_seed(seed)
        torch.cuda.set_rng_state(seeded.get_state(), generator)
    elif hasattr(generator, "manual_seed"):  # a torch generator
        generator.manual_seed(seed % 2**32)  # scripts pass `initial_seed()` on to NumPy
    elif isinstance(generator, random.Random):
        generator.seed(seed)
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    else:  # NumPy's legacy RandomState
        kind = getattr(np.random, generator.get_state(legacy=False)["bit_generator"])
        generator.set_state(kind(seed).state)
