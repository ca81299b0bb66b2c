"""Saves and replays the sampler of a script's `DataLoader`, to resume in the middle of an epoch.

`SamplerAttributeState` checkpoints what the loader and its samplers change in themselves, such as
generators and epoch counters. `ResumableSamplerIterator` iterates over the sampler in the order
that the script has without hpctrain, and skips the consumed batches. It seeds worker processes for
each batch by its position in the epoch, so random transforms do not depend on what a worker has
loaded before.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from itertools import chain, count, islice
from threading import get_ident
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import DataLoader, Sampler

from hpctrain.custom_loop.core.collectives import hash_tensors
from hpctrain.custom_loop.loader.fingerprint import FINGERPRINT_INDICES
from hpctrain.data.generators import RNG_KINDS, is_rng
from hpctrain.data.loading.per_sample_seeding import WorkerSeedingIndex, temporary_seed
from hpctrain.data.stateless_rng import RngPurpose, per_sample_seeds
from hpctrain.errors import UsageError
from hpctrain.params.state_serialization import serialize
from hpctrain.params.stateful_objects import get_object_state, restore_object_state

_UNSUPPORTED = object()
_DATASET_ATTRS = frozenset({"dataset", "data_source"})
_NESTED_ATTRS = frozenset({"sampler", "batch_sampler", "base_dataloader"})
_Snapshot = dict[str, tuple[Any, bytes]]
"""The value and the hash of each attribute, by its dotted path."""


class SamplerAttributeState:
    """Checkpoints the attributes that a loader and its nested samplers change while running.

    Only attributes that differ from their initial values are saved, so the script can still change
    its settings between attempts.

    Args:
        loader: The loader as the script created it.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._owners: dict[str, Any] = {}
        self._collect_samplers("loader", loader)
        self._initial = self._snapshot_attributes()

    def changed_attributes(self) -> dict[str, Any]:
        """Return the loader's and samplers' attributes that have changed since their creation.

        They are keyed by dotted path, and are scalars, lists, arrays and RNG states.
        """
        digests = {key: digest for key, (_, digest) in self._initial.items()}
        current = self._snapshot_attributes().items()
        return {key: value for key, (value, digest) in current if digest != digests.get(key)}

    def restore_attributes(self, changed: dict[str, Any]) -> None:
        """Set the loader's and samplers' attributes to saved values, and reset all the others."""
        initial = {key: value for key, (value, _) in self._initial.items()}
        unsaved = self.changed_attributes().keys() - changed.keys()
        to_reset = {key: initial[key] for key in unsaved if key in initial}
        for key, value in (changed | to_reset).items():
            path, _, name = key.rpartition(".")
            owner = self._owners[path]
            if isinstance(value, dict):  # `copy_attribute` saves a generator as {kind: state}
                value = restore_generator(getattr(owner, name, None), value)
            setattr(owner, name, value)

    def has_owner(self, key: str) -> bool:
        """Return True if the loader or sampler that an attribute's dotted path names exists."""
        return key.rpartition(".")[0] in self._owners

    def _collect_samplers(self, path: str, obj: Any) -> None:
        """Find a loader's nested samplers and loaders, and store them by their dotted path."""
        if hasattr(obj, "__dict__") and all(obj is not other for other in self._owners.values()):
            self._owners[path] = obj
            for name, value in vars(obj).items():
                if name in _NESTED_ATTRS or isinstance(value, Sampler):
                    self._collect_samplers(f"{path}.{name}", value)

    def _snapshot_attributes(self) -> _Snapshot:
        """Return a copy and a hash of each serializable attribute of the loader and its samplers.

        They are keyed by dotted path.
        """
        snapshot = {}
        for path, owner in self._owners.items():
            for name, attribute in vars(owner).items():
                if name in _DATASET_ATTRS:
                    continue
                value = copy_attribute(attribute)
                if value is not _UNSUPPORTED:
                    key = f"{path}.{name}"
                    try:
                        text, tensors = serialize(value, key)
                    except UsageError:  # a list of something else
                        continue
                    snapshot[key] = value, hash_tensors(tensors, text)
        return snapshot


def copy_attribute(value: Any) -> Any:
    """Return a savable copy of an attribute, or `_UNSUPPORTED`. An RNG gives {kind: state}."""
    if is_rng(value):
        kind = next(kind for kind, cls in RNG_KINDS.items() if isinstance(value, cls))
        return {kind: get_object_state(value)}
    if isinstance(value, (list, np.ndarray)):  # copied, as they may be shuffled in place
        return value.copy()
    if isinstance(value, Tensor):
        return value.clone()
    return value if isinstance(value, (type(None), bool, int, float, str)) else _UNSUPPORTED


def restore_generator(rng: Any, saved: dict[str, Any]) -> Any:
    """Load a result of `copy_attribute` into a generator, or into a new one if `rng` is None."""
    ((kind, state),) = saved.items()
    if rng is None and kind == "numpy":
        rng = np.random.Generator(getattr(np.random, state["bit_generator"])())
    return restore_object_state(rng or RNG_KINDS[kind](), state)


_SEED_BLOCK_SIZE = 1024
"""Number of batch seeds that are generated at a time."""
_SAMPLER_BLOCK_SIZE = 16
"""Number of batches that are drawn at a time from a user-defined sampler."""
_EAGER_SAMPLER_PACKAGES = frozenset({"torch", "torchdata", "accelerate", "builtins"})
"""Packages whose samplers draw all random numbers of an epoch with its first batch."""


class ResumableSamplerIterator(Iterator[Any]):
    """Iterates over a `DataLoader`'s sampler for one epoch, which may be resumed in the middle.

    It skips the batches that were consumed before the checkpoint, and seeds the random transforms
    of each remaining batch.

    Args:
        seed: The epoch's seed, from which the seeds of its batches are derived.
        order_seed: The seed for user-defined samplers; equal on ranks that draw the same order.
        consumed: The number of batches that were consumed before a resume.
        skip_consumed: Start after the consumed batches; otherwise they are requested again.
        has_workers: Worker processes load the batches, and are seeded for each one.
        seed_in_process: Also seed the batches that this process loads itself.
        lazy: Delay `iter(sampler)` to the first batch. This is for persistent workers after their
            first epoch: new ones create two iterators and use one, and only that one may draw.
        check: Passes the sampler's batches through, comparing them with those before a resume.
    """

    def __init__(
        self,
        seed: int,
        order_seed: int,
        consumed: int,
        *,
        skip_consumed: bool,
        has_workers: bool,
        seed_in_process: bool,
        lazy: bool,
        check: Callable[[Iterator[Any]], Iterator[Any]],
    ) -> None:
        self._seed = seed
        self._order_seed = order_seed
        self._consumed = consumed
        self._start = consumed if skip_consumed else 0
        self.num_requested = 0
        """Batches requested in this epoch, including those before a resume."""
        self._in_flight: deque[tuple[int, tuple[int, Sequence[Any]]]] = deque()
        """Size and `last_batch` value of each batch that was requested but not yet yielded."""
        self.last_batch: tuple[int, Sequence[Any]] | None = None
        """The number of the batch that was yielded last, and its first sample indices."""
        self.restore_rng = ExitStack()
        """Restores the loop's RNG state when closed; non-empty while that state is swapped out."""
        self._has_workers = has_workers
        self._seed_in_process = seed_in_process
        self._lazy = lazy
        self._check = check
        self._thread = get_ident()

    def start_at_resume_position(self, sampler: Any) -> ResumableSamplerIterator:
        """Start iterating over `sampler` at the resume position, and return this iterator."""
        batches = chain(sampler) if self._lazy else iter(sampler)  # `chain` delays the `iter`
        if not _shuffles_at_epoch_start(sampler):
            # The first batch is drawn from the loop's RNG, as it is without hpctrain.
            rest = draw_batches_in_seeded_chunks(batches, _SAMPLER_BLOCK_SIZE, self._order_seed)
            batches = chain(islice(batches, 1), chain.from_iterable(rest))
        self.num_requested = self._start
        self._indices = islice(self._check(batches), self._start, None)
        self._batch_seeds = _iter_batch_seeds(self._seed, self._start)
        return self

    def __next__(self) -> Any:
        """Return the next batch's indices, and arrange for the loading process to be seeded."""
        index = next(self._indices)
        seed = next(self._batch_seeds)
        self.restore_rng.close()
        self.num_requested += 1
        samples = index if isinstance(index, (list, tuple)) else [index]
        # An IterableDataset's "indices" are None.
        if self.num_requested > self._consumed and samples and samples[0] is not None:
            fingerprint = self.num_requested, samples[:FINGERPRINT_INDICES]
            self._in_flight.append((len(samples), fingerprint))
        if self._has_workers:
            return WorkerSeedingIndex(seed, index)
        # Seeding from another thread would disturb the loop's RNG.
        if self._seed_in_process and get_ident() == self._thread:
            self.restore_rng.enter_context(temporary_seed(seed))
        return index

    def pop_next_batch_size(self, batch: Any) -> int:
        """Return the number of samples in the batch that the loader yields next."""
        if self._in_flight:
            size, self.last_batch = self._in_flight.popleft()
            return size
        while isinstance(batch, (list, tuple, dict)) and batch:  # from an IterableDataset
            batch = next(iter(batch.values() if isinstance(batch, dict) else batch))
        return len(batch) if isinstance(batch, Tensor) and batch.ndim else 1


def _shuffles_at_epoch_start(sampler: Any) -> bool:
    """Return True if a sampler and all nested ones draw an epoch's order with its first batch."""
    nested = [a for a in getattr(sampler, "__dict__", {}).values() if isinstance(a, Sampler)]
    package = type(sampler).__module__.partition(".")[0]
    return package in _EAGER_SAMPLER_PACKAGES and all(map(_shuffles_at_epoch_start, nested))


def draw_batches_in_seeded_chunks(
    batches: Iterator[Any], size: int, seed: int, epoch: int = 0
) -> Iterator[list[Any]]:
    """Yield a sampler's batches in lists of `size`, each drawn under its own seed.

    A sampler that draws lazily then neither depends on the loop's RNG nor disturbs it.
    """
    for block in count():
        bits = per_sample_seeds(RngPurpose.ORDER, seed, epoch, np.array([block]))[0]
        with temporary_seed(int(bits)):
            items = list(islice(batches, size))
        yield items
        if len(items) < size:
            return


def _iter_batch_seeds(seed: int, first: int) -> Iterator[int]:
    """Yield the augmentation seed of each batch of an epoch, starting at batch `first`."""
    for start in count(first, _SEED_BLOCK_SIZE):
        positions = np.arange(start, start + _SEED_BLOCK_SIZE)
        yield from per_sample_seeds(RngPurpose.AUGMENT, seed, 0, positions).tolist()
