"""Numbers that a loader and its samplers keep for themselves: generators, counts of epochs."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Sampler

from hpctrain.errors import UsageError
from hpctrain.models.packing import pack
from hpctrain.trainer.own_loop.values import fingerprint

_DATA = frozenset({"dataset", "data_source"})
_INSIDE = frozenset({"sampler", "batch_sampler", "base_dataloader"})


class OwnNumbers:
    """What a loader, its samplers and those inside them change in themselves. Local.

    Their settings belong to the script: only what differs from the beginning is told.

    Args:
        loader: As the script made it.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._holders: dict[str, Any] = {}
        self._find("loader", loader)
        self._first = self._values()

    def changed(self) -> dict[str, Any]:
        """By place: numbers, text, lists of them, and the states of generators."""
        return _differing(self._values(), self._first)

    def load(self, changed: dict[str, Any]) -> None:
        """Put them back, and all others as they were at the beginning."""
        first = {place: value for place, (value, _) in self._first.items()}
        away = _differing(self._values(), self._first).keys() - changed.keys()
        for place, value in (changed | {p: first[p] for p in away if p in first}).items():
            path, _, name = place.rpartition(".")
            holder = self._holders[path]
            if isinstance(value, dict):
                ((kind, state),) = value.items()
                value = _generator(kind, state, getattr(holder, name, None))
            setattr(holder, name, value)

    def _find(self, path: str, one: Any) -> None:
        if hasattr(one, "__dict__") and all(one is not other for other in self._holders.values()):
            self._holders[path] = one
            for name, value in vars(one).items():
                if name in _INSIDE or isinstance(value, Sampler):
                    self._find(f"{path}.{name}", value)

    def _values(self) -> dict[str, tuple[Any, bytes]]:
        """With a hash of each."""
        found = {}
        for path, holder in self._holders.items():
            for name, held in vars(holder).items():
                if name not in _DATA and (value := _value(held)) is not ...:
                    place = f"{path}.{name}"
                    try:
                        text, tensors = pack(value, place)
                    except UsageError:  # a list of something else
                        continue
                    found[place] = value, fingerprint(tensors, text)
        return found


def _differing(
    values: dict[str, tuple[Any, bytes]], others: dict[str, tuple[Any, bytes]]
) -> dict[str, Any]:
    return {
        place: value
        for place, (value, mark) in values.items()
        if place not in others or mark != others[place][1]
    }


def _value(held: Any) -> Any:
    """What is kept of an attribute: a generator as {kind: state}; ... where it is no number."""
    if isinstance(held, torch.Generator):
        return {"torch": held.get_state()}
    if isinstance(held, random.Random):
        return {"python": held.getstate()}
    if isinstance(held, np.random.Generator):
        return {"numpy": dict(held.bit_generator.state)}
    if isinstance(held, np.random.RandomState):
        return {"numpy legacy": held.get_state(legacy=False)}
    if isinstance(held, (list, np.ndarray)):  # which may be shuffled where they are
        return held.copy()
    if isinstance(held, Tensor):
        return held.clone()
    return held if isinstance(held, (type(None), bool, int, float, str)) else ...


def _generator(kind: str, state: Any, held: Any) -> Any:
    """The one that is held with this state, or a new one where it was made on the way."""
    if kind == "torch":
        held = held or torch.Generator()
        held.set_state(state)
    elif kind == "python":
        held = held or random.Random()  # noqa: S311
        held.setstate(state)
    elif kind == "numpy":
        held = held or np.random.Generator(getattr(np.random, state["bit_generator"])())
        held.bit_generator.state = state
    else:
        held = held or np.random.RandomState()  # noqa: NPY002
        held.set_state(state)
    return held
