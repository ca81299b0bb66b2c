"""Loads this rank's part of each batch through a shallow copy of the user's `DataLoader`.

A copy keeps the loader's class. That matters because subclasses may override `__iter__` or
`_get_iterator` to change the batches, for example to scale them or move them to the device.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from threading import get_ident
from typing import Any

import torch
from torch.utils.data import (
    DataLoader,
    Dataset,
    StackDataset,
    Subset,
    TensorDataset,
    get_worker_info,
)

from hpctrain import torch_compat
from hpctrain.data.loading.per_sample_seeding import WorkerCollate, temporary_seed
from hpctrain.data.loading.worker_signals import IgnoreStopSignals, shield_workers_from_signals

_END = object()
_STANDARD_PACKAGES = frozenset({"torch", "torchdata"})
"""Packages whose loaders read batches on demand and yield every one of them."""


class RankBatchSampler:
    """Batch sampler that yields the index batches assigned to this rank, set anew for each pass."""

    batches: Iterable[Any] = ()
    watch: Callable[[Iterable[Any]], Iterator[Any]] = iter
    """Passes the batches on as the loader requests them."""
    allowed_thread: int | None = None
    """The only thread that may iterate if there are no worker processes; otherwise None."""
    wrong_thread = False
    """True if another thread has tried to iterate."""

    def __iter__(self) -> Iterator[Any]:
        self.wrong_thread = self.allowed_thread not in (None, get_ident())
        if not self.wrong_thread:
            yield from self.watch(self.batches)


def iter_with_signal_safe_workers(loader: DataLoader[Any]) -> Iterator[Any]:
    """Yield a loader's batches, from worker processes that ignore the job's stop signals."""
    with shield_workers_from_signals():
        iterator = iter(loader)
        # A generator starts the workers only when its first batch is requested.
        first = [next(iterator, _END)] if isinstance(iterator, Generator) else []
    # `pop` leaves no reference that would keep the first batch in memory for the whole pass.
    batch = first.pop() if first else next(iterator, _END)
    while batch is not _END:
        yield batch
        batch = next(iterator, _END)


def has_custom_iter_method(loader: DataLoader[Any]) -> bool:
    """Return True if a `DataLoader` subclass overrides `__iter__` or `_get_iterator`."""
    methods = [getattr(type(loader), n, None) for n in ("__iter__", torch_compat.GET_ITERATOR)]
    return any(m and m.__module__.partition(".")[0] not in _STANDARD_PACKAGES for m in methods)


def make_per_rank_dataloader(
    loader: DataLoader[Any], sampler: RankBatchSampler, collate: Callable[[Any], Any], seed: int
) -> DataLoader[Any]:
    """Return a copy of a `DataLoader` that loads only this rank's part of each batch.

    The indices come from `sampler`, and random transforms are seeded for each sample.
    """
    clone = copy.copy(loader)
    overrides = {
        "dataset": _SeededDataset(loader.dataset),
        "batch_sampler": sampler,
        "collate_fn": collate,
        "worker_init_fn": IgnoreStopSignals(loader.worker_init_fn),
        "generator": torch.Generator().manual_seed(seed),
        "in_order": True,  # batches are matched to their counts by position
        torch_compat.PERSISTENT_ITERATOR: None,
    }
    clone.__dict__.update(overrides)  # DataLoader refuses to be changed by assignment
    return clone


class _SeededDataset(Dataset[Any]):
    """Data set wrapper that seeds random transforms per sample, whichever process loads it.

    A dataset that loads whole batches with `__getitems__` is seeded once per batch.
    """

    def __init__(self, dataset: Dataset[Any]) -> None:
        self._dataset = dataset
        while isinstance(dataset, Subset):  # a Subset reads like the dataset inside it
            dataset = dataset.dataset
        self._may_use_rng = type(dataset) is not TensorDataset
        at_once = getattr(dataset, "__getitems__", None) is not None
        self._loads_batches = at_once and not isinstance(dataset, StackDataset)

    def __len__(self) -> int:
        return len(self._dataset)  # type: ignore[arg-type] # subclasses may use it

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "_dataset" not in self.__dict__:  # during unpickling
            raise AttributeError(name)
        return getattr(self._dataset, name)

    def __getitems__(self, requests: Sequence[tuple[Any, int]]) -> Any:
        """Load the samples of a batch of (index, seed) pairs."""
        _, first_seed = requests[0]
        if get_worker_info():
            WorkerCollate.next_key = first_seed
        if not self._may_use_rng:
            return self._load_samples([index for index, _ in requests])
        if self._loads_batches:
            with temporary_seed(first_seed):
                return self._load_samples([index for index, _ in requests])
        samples = []
        # The block restores the generators at its end. Each sample replaces the seed 0.
        with temporary_seed(0) as set_seed:
            for index, seed in requests:
                set_seed(seed)
                samples += self._load_samples([index])
        return samples

    def _load_samples(self, indices: list[Any]) -> Any:
        getitems = getattr(self._dataset, "__getitems__", None)
        return getitems(indices) if getitems else [self._dataset[index] for index in indices]
