"""Gives an untracked `DataLoader` new samples in each job, without changing the script's draws.

Such a loader restarts at its first batch, so a replay reseeds torch for it. The script may shuffle
by hand afterward, so the generators then get the states that the original read has left.
"""

from __future__ import annotations

import inspect
import threading
import weakref
import zlib
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch.utils.data import (
    DataLoader,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from hpctrain import torch_compat
from hpctrain.custom_loop.core.method_patches import observe_method
from hpctrain.custom_loop.resume import generators

READ = "read."
"""The prefix of this module's entries in a mark's snapshot."""
_RANDOM_SAMPLERS = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)
_MAX_PASSES = 32
"""The passes that are recorded after one mark. A script may begin one in every step."""
_SEEDED_READS = 2
"""A loader draws its seeds in `iter` and in the first `next`."""


@dataclass
class _Pass:
    number: int
    generator: torch.Generator | None
    iterator: Callable[[], object] = lambda: None
    n_reads: int = 0
    before: dict[str, bytes] = field(default_factory=dict)
    """The generators' states before the last read that draws seeds."""


class UntrackedLoaders:
    """Records and replays how loaders change the generators between a mark and a step."""

    def __init__(self, find_generators: Callable[[], dict[str, Any]]) -> None:
        self._find_generators = find_generators
        self._thread: int | None = threading.get_ident()
        self._record: dict[str, bytes] = {}
        self._n_passes = 0
        self._starting_loader: object = None
        self._patches = ExitStack()
        self._iterator_patches = ExitStack()
        self.resumed_step: int | None = None
        """The checkpoint's step during a replay, and otherwise None."""

    def follow_mark(self, snapshot: dict[str, bytes]) -> None:
        """Observe the loaders from here on, with a mark's snapshot as the record."""
        if threading.get_ident() != self._thread:
            return
        self.release()
        self._record = snapshot
        self._n_passes = 0
        # Persistent workers restart without the second method, and a subclass may skip the first.
        for name in ("__iter__", torch_compat.GET_ITERATOR):
            self._patches.enter_context(observe_method(DataLoader, name, self._start))
        self._patches.enter_context(self._iterator_patches)

    def release_iterators(self) -> None:
        """Stop recording the passes that have begun, because the script trains on them."""
        if self.resumed_step is None:
            self._iterator_patches.close()

    def release(self) -> None:
        """Observe nothing until the next mark."""
        self._patches.close()

    def close(self) -> None:
        """Ignore later marks too, such as the end of an abandoned loop."""
        self._thread = None
        self.release()

    def _start(self, start: Callable[..., Any], loader: Any, /) -> Any:
        if threading.get_ident() != self._thread or hasattr(loader, "first_batch"):
            return start(loader)
        if loader is self._starting_loader:
            return start(loader)
        is_full = self._n_passes >= _MAX_PASSES and self.resumed_step is None
        if is_full or not self._uses_seeds(loader) or not torch.is_grad_enabled():
            return start(loader)
        self._n_passes += 1
        current = _Pass(self._n_passes, loader.generator)
        self._starting_loader = loader
        try:
            iterator = self._read(current, start, loader)
        finally:
            self._starting_loader = None
        can_be_patched = inspect.isfunction(type(iterator).__next__)
        if can_be_patched and current.number <= _MAX_PASSES:
            current.iterator = weakref.ref(iterator)
            fetch = partial(self._fetch, current)
            self._iterator_patches.enter_context(observe_method(type(iterator), "__next__", fetch))
        else:
            self._reseed(current)  # the first `next` may draw the order unobserved
        return iterator

    def _uses_seeds(self, loader: Any) -> bool:
        sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
        if loader.num_workers or isinstance(sampler, _RANDOM_SAMPLERS):
            return True
        # A custom sampler may skip to its place. Beside a loader that restarts, that is unlikely.
        return self._n_passes > 0 and not isinstance(sampler, SequentialSampler)

    def _fetch(self, current: _Pass, fetch: Callable[..., Any], iterator: Any, /) -> Any:
        if iterator is not current.iterator():
            return fetch(iterator)
        if threading.get_ident() == self._thread:
            return self._read(current, fetch, iterator)
        # A prefetching thread draws at unknown moments, so there is no state to return to.
        current.iterator = lambda: None
        self._reseed(current)
        return fetch(iterator)

    def _reseed(self, current: _Pass) -> None:
        if self.resumed_step is None:
            return
        for name, generator in self._find_generators().items():
            if name.removeprefix(generators.SHARED) == "torch" or generator is current.generator:
                generators.branch_off(generator, f"loader at step {self.resumed_step}")

    def _read(self, current: _Pass, read: Callable[..., Any], source: Any) -> Any:
        found = self._find_generators()
        current.n_reads += 1
        if current.n_reads <= _SEEDED_READS:
            current.before = {name: generators.get_state(rng) for name, rng in found.items()}
            self._reseed(current)
        try:
            return read(source)
        finally:
            for name in sorted(found.keys() & current.before.keys()):
                self._record_or_restore(current, name, found[name])

    def _record_or_restore(self, current: _Pass, name: str, generator: Any) -> None:
        """Handle a generator after a read. Of the reads without seeds, only the last is kept."""
        key = f"{READ}{current.number}.{min(current.n_reads, _SEEDED_READS + 1)}.{name}"
        before = current.before[name]
        # At another world size, rank 0's record applies only to generators that equal rank 0's.
        label = f"{current.n_reads} {zlib.crc32(before)} ".encode()
        if self.resumed_step is None:
            after = generators.get_state(generator)
            self._record[key] = label if after == before else label + after
        elif self._record.get(key, b"").startswith(label):
            generators.set_state(generator, self._record[key].removeprefix(label) or before)
