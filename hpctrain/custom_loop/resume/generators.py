"""Finds a script's random generators, and reads, sets and seeds those of any library."""

from __future__ import annotations

import dataclasses
import json
import random
from argparse import Namespace
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from types import SimpleNamespace
from typing import Any

import torch

from hpctrain.data.generators import is_rng, seed_generator
from hpctrain.data.shared_rng import ACTIVE_RNG, GLOBAL_RNGS
from hpctrain.params import stateful_objects

LIBRARIES = ("torch", "python", "numpy")
"""The names of the global generators of the CPU."""
SHARED = "shared."
"""The name prefix of the generators that `attach` and `reconcile` keep equal on all ranks."""
_MAX_NESTING = 3
_MAX_MEMBERS = 64
"""These bound the search, because a tracked dictionary may hold a long history of metrics."""


def find_generators(objects: Mapping[str, Any], gpu: torch.device | None) -> dict[str, Any]:
    """Return the global generators and those among the tracked objects, by name.

    A `torch.device` stands for the global generator of that GPU.
    """
    found = {library: getattr(GLOBAL_RNGS, library) for library in LIBRARIES}
    if torch.cuda.is_initialized():  # reading its state would initialize CUDA in a CPU run
        found["cuda"] = gpu or torch.device("cuda")
    if ACTIVE_RNG.shared is not None:
        found |= {SHARED + library: getattr(ACTIVE_RNG.shared, library) for library in LIBRARIES}
    for name, value in objects.items():
        found.update(_search(f"tracked.{name}", value, _MAX_NESTING))
    return found


def _search(path: str, value: Any, levels: int) -> Iterator[tuple[str, Any]]:
    """Yield the generators in a value and in its containers, with their paths."""
    if is_rng(value):
        yield path, value
    elif levels:
        for key, member in islice(_list_members(value), _MAX_MEMBERS):
            yield from _search(f"{path}.{key}", member, levels - 1)


def _list_members(value: Any) -> Iterable[tuple[object, Any]]:
    if isinstance(value, dict):
        return value.items()
    if isinstance(value, (list, tuple)):
        return enumerate(value)
    if dataclasses.is_dataclass(value) or isinstance(value, (Namespace, SimpleNamespace)):
        return stateful_objects.instance_attributes(value).items()
    return ()


def get_state(generator: Any) -> bytes:
    """Return a generator's state."""
    if isinstance(generator, torch.device):
        return torch.cuda.get_rng_state(generator).numpy().tobytes()
    return stateful_objects.rng_state_bytes(generator)


def set_state(generator: Any, state: bytes) -> None:
    """Load a state from `get_state`."""
    if isinstance(generator, torch.device):
        torch.cuda.set_rng_state(as_tensor(state), generator)
    elif hasattr(generator, "manual_seed"):  # a torch generator
        generator.set_state(as_tensor(state))
    elif isinstance(generator, random.Random):
        version, words, gauss = json.loads(state)
        generator.setstate((version, tuple(words), gauss))
    else:
        stateful_objects.restore_object_state(generator, json.loads(state))


def branch_off(generator: Any, key: str) -> None:
    """Seed a generator from its own state and a key, so that each key gives another stream."""
    seed_generator(generator, get_state(generator) + key.encode())


def as_tensor(state: bytes) -> torch.Tensor:
    """Return a state as an (N,) uint8 tensor on the CPU."""
    return torch.frombuffer(bytearray(state), dtype=torch.uint8)
