"""How a rank reads its part of a shared loader's batches: by a copy of the loader.

A copy, and no new `DataLoader` with its attributes: classes derived from it change what comes out,
by an `__iter__` or `_get_iterator` of their own, such as scaling or moving to the device.
"""

from __future__ import annotations

import copy
from collections.abc import Generator, Iterable, Iterator, Sequence
from threading import get_ident
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset, StackDataset, Subset, TensorDataset

from hpctrain import torch_compat
from hpctrain.data.per_sample_seeding import seeded
from hpctrain.data.worker_signals import LeftAlone, starting_workers

_END = object()
_PLAIN = frozenset({"torch", "torchdata"})
"""Packages whose loaders read a batch when they are asked for it, and give each."""


class Asked:
    """The batch sampler of the loader that reads: what it is to read, in each pass anew."""

    batches: Iterable[Any] = ()
    thread: int | None = None
    """The only one that may ask, where it also reads; None: workers read."""
    refused = False
    """Whether another one has asked."""

    def __iter__(self) -> Iterator[Any]:
        self.refused = self.thread not in (None, get_ident())
        if not self.refused:
            yield from self.batches


def batches_of(loader: DataLoader[Any]) -> Iterator[Any]:
    """Its batches, from workers that hear none of the rank's signals. Local."""
    with starting_workers():
        reading = iter(loader)
        # A generator starts them only when it is asked for its first batch.
        ahead = [next(reading, _END)] if isinstance(reading, Generator) else []
    while (found := ahead.pop() if ahead else next(reading, _END)) is not _END:
        yield found


def goes_its_own_way(loader: DataLoader[Any]) -> bool:
    """Whether a class derived from torch's changes what comes out of it, or when. Local."""
    ways = [getattr(type(loader), way, None) for way in ("__iter__", torch_compat.GET_ITERATOR)]
    return any(way and way.__module__.partition(".")[0] not in _PLAIN for way in ways)


def reading_part(loader: DataLoader[Any], asked: Asked, seed: int) -> DataLoader[Any]:
    """The same loader, with all that its class makes of the data, but for other samples. Local."""
    made = copy.copy(loader)
    changed = {
        "dataset": _Repeatable(loader.dataset),
        "batch_sampler": asked,
        "worker_init_fn": LeftAlone(loader.worker_init_fn),
        "generator": torch.Generator().manual_seed(seed),
        "in_order": True,  # their places say whose they are
        "_iterator": None,  # of persistent workers
    }
    made.__dict__.update(changed)  # DataLoader refuses to be changed by assignment
    return made


class _Repeatable(Dataset[Any]):
    """A data set whose random transforms draw the same for a sample in whatever process.

    One that reads several samples at once, by `__getitems__`, draws for all of them together.
    """

    def __init__(self, dataset: Dataset[Any]) -> None:
        self._dataset = dataset
        while isinstance(dataset, Subset):  # it reads as the data set below it does
            dataset = dataset.dataset
        self._draws = type(dataset) is not TensorDataset
        at_once = getattr(dataset, "__getitems__", None) is not None
        self._together = at_once and not isinstance(dataset, StackDataset)

    def __len__(self) -> int:
        return len(self._dataset)  # type: ignore[arg-type] # for classes that ask their loader

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "_dataset" not in self.__dict__:  # as pickle asks
            raise AttributeError(name)
        return getattr(self._dataset, name)

    def __getitems__(self, asked: Sequence[tuple[Any, int]]) -> Any:
        if not self._draws:
            return self._read([index for index, _ in asked])
        if self._together:
            with seeded(asked[0][1]):
                return self._read([index for index, _ in asked])
        found = []
        with seeded(0) as seed:
            for index, bits in asked:
                seed(bits)
                found += self._read([index])
        return found

    def _read(self, indices: list[Any]) -> Any:
        whole = getattr(self._dataset, "__getitems__", None)
        return whole(indices) if whole else [self._dataset[index] for index in indices]
