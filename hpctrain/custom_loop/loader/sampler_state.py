"""What a pass over a script's own loader asks for: batches after those that were taken, and seeds.

The order is the one that the script has without hpctrain. Worker processes are seeded for each
batch, by its place in the pass, so that its random transforms do not depend on what they have read.

Numbers that a loader and its samplers keep for themselves: generators, counts of epochs.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from itertools import chain, count, islice
from threading import get_ident
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Sampler

from hpctrain.custom_loop.collectives import fingerprint
from hpctrain.custom_loop.loader.fingerprint import KEPT_INDICES
from hpctrain.data.per_sample_seeding import SeedingIndex, seeded
from hpctrain.data.stateless_rng import Purpose, sample_bits
from hpctrain.errors import UsageError
from hpctrain.models.state_serialization import pack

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


_SEEDS = 1024
"""Batches whose seeds are made at a time."""
_AHEAD = 16
"""Batches that a person's own sampler draws at a time."""
_DRAW_AT_ONCE = frozenset({"torch", "torchdata", "accelerate", "builtins"})
"""Packages whose samplers draw all numbers of a pass with its first batch."""


class Reading(Iterator[Any]):
    """One pass over a loader: its sampler's iterator, which begins where the pass goes on. Local.

    Args:
        bits: The pass's own, from which the seeds of its batches follow.
        order_bits: Likewise for samplers, equal where ranks draw the same order.
        taken: So many batches were taken before.
        skips: Whether it begins behind these; else they are asked for once more.
        workers: Whether processes read the batches, each seeded for every one.
        seeds: Whether batches that this process reads are seeded as well.
        lasting: Whether workers stay from pass to pass, and this is not their first: new ones make
            two iterators and use one, which only then may draw.
        check: Passes the sampler's batches on, and compares them with those before a resume.
    """

    def __init__(
        self,
        bits: int,
        order_bits: int,
        taken: int,
        *,
        skips: bool,
        workers: bool,
        seeds: bool,
        lasting: bool,
        check: Callable[[Iterator[Any]], Iterator[Any]],
    ) -> None:
        self._pass_bits, self._order_bits = bits, order_bits
        self._taken, self._first = taken, taken if skips else 0
        self.asked = 0
        """Batches of this pass, over all starts."""
        self._waiting: deque[tuple[int, tuple[int, Sequence[Any]]]] = deque()
        """The size and the value of `last` for each batch that was asked for and not given."""
        self.last: tuple[int, Sequence[Any]] | None = None
        """The number of the batch that was given last, and its first sample indices."""
        self.aside = ExitStack()
        """Holds the loop's random generators while others stand in their place."""
        self._workers, self._seeds, self._thread = workers, seeds, get_ident()
        self._lasting, self._check = lasting, check

    def over(self, sampler: Any) -> Reading:
        """Begin with the loader's sampler."""
        drawn = chain(sampler) if self._lasting else iter(sampler)
        if not _draws_at_once(sampler):
            # The first one comes from the loop's generators, as without hpctrain.
            rest = in_blocks(drawn, _AHEAD, self._order_bits)
            drawn = chain(islice(drawn, 1), chain.from_iterable(rest))
        self.asked = self._first
        self._indices = islice(self._check(drawn), self._first, None)
        self._bits = _bits_of_batches(self._pass_bits, self._first)
        return self

    def __next__(self) -> Any:
        """What a batch is read from, for who reads it: it seeds that process."""
        index, bits = next(self._indices), next(self._bits)
        self.aside.close()
        self.asked += 1
        samples = index if isinstance(index, (list, tuple)) else [index]
        # A stream is asked for the next ones.
        if self.asked > self._taken and samples and samples[0] is not None:
            self._waiting.append((len(samples), (self.asked, samples[:KEPT_INDICES])))
        if self._workers:
            return SeedingIndex(bits, index)
        # In another thread that would disturb what the loop draws.
        if self._seeds and get_ident() == self._thread:
            self.aside.enter_context(seeded(bits))
        return index

    def size_of(self, batch: Any) -> int:
        """Samples of the next batch that is given."""
        if self._waiting:
            size, self.last = self._waiting.popleft()
            return size
        while isinstance(batch, (list, tuple, dict)) and batch:  # of a stream
            batch = next(iter(batch.values() if isinstance(batch, dict) else batch))
        return len(batch) if isinstance(batch, Tensor) and batch.ndim else 1


def _draws_at_once(sampler: Any) -> bool:
    inside = [one for one in getattr(sampler, "__dict__", {}).values() if isinstance(one, Sampler)]
    package = type(sampler).__module__.partition(".")[0]
    return package in _DRAW_AT_ONCE and all(map(_draws_at_once, inside))


def in_blocks(drawn: Iterator[Any], size: int, seed: int, epoch: int = 0) -> Iterator[list[Any]]:
    """What a sampler gives, so many at a time, where it may draw on its way as the loop does."""
    for block in count():
        bits = sample_bits(Purpose.ORDER, seed, epoch, np.array([block]))[0]
        with seeded(int(bits)):
            found = list(islice(drawn, size))
        yield found
        if len(found) < size:
            return


def _bits_of_batches(pass_bits: int, first: int) -> Iterator[int]:
    for start in count(first, _SEEDS):
        places = np.arange(start, start + _SEEDS)
        yield from sample_bits(Purpose.AUGMENT, pass_bits, 0, places).tolist()
