"""The batches of a `DataLoader` of one's own, divided over the ranks: `hpctrain.share(loader)`.

Rank 0 draws the batches, by whatever sampler the loader has, and tells the others; every rank loads
its part of each. So all ranks together see what one process would have seen, in the same order,
however many they are. Random transforms follow from a sample's place in that order, not from the
process that loads it.

torch's `update_bn(loader, model)`, which reads data for the statistics of a model that is there.

With a shared loader each rank would get those of its own samples.
"""

from __future__ import annotations

import hashlib
import inspect
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from threading import get_ident
from types import FrameType
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.optim.swa_utils import update_bn
from torch.utils.data import (
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    Subset,
)

from hpctrain.custom_loop.collectives import all_equal, from_root
from hpctrain.custom_loop.loader.base import TrackedLoader
from hpctrain.custom_loop.loader.fingerprint import KEPT_INDICES
from hpctrain.custom_loop.loader.rank_reader import (
    Asked,
    batches_of,
    goes_its_own_way,
    reading_part,
)
from hpctrain.custom_loop.loader.sampler_state import in_blocks
from hpctrain.data.stateless_rng import Purpose, sample_bits
from hpctrain.errors import UsageError
from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.worker_sockets import require_short_tmpdir

_CODE = inspect.unwrap(update_bn).__code__


@dataclass
class SampleCount:
    """How many this rank has in a batch, as layers ask that see those of all ranks."""

    factor: float = 0.0
    pending: float = 1.0
    """There is no backward pass."""


def normalised_model() -> nn.Module | None:
    """Local. The model for which `update_bn` is reading; None where that does not run."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code is not _CODE:
        frame = frame.f_back
    return None if frame is None else frame.f_locals["model"]


_AHEAD = 64
"""Batches that rank 0 draws and tells at a time, while all ranks take as many."""
_Counts = tuple[int, int, tuple[int, list[Any]]]
"""A batch's samples on this rank and on all ranks, and its entry for the fingerprint."""


class SharedLoader(TrackedLoader):
    """A `DataLoader` of which each rank has its part of every batch; made by `share`.

    What it does not know it asks the given loader, such as `dataset` or `sampler`.

    Args:
        loader: The loader, the same on all ranks.
        comm: The ranks.
        per_rank: Whether the loader's batch size is that of each rank.
        weigh: Hears before each batch how much this rank's mean loss counts; 1 where all ranks have
            as many samples.
        begin: Called before the first batch of a pass, with whether it trains: then all ranks come
            there.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        comm: Communicator,
        *,
        per_rank: bool,
        weigh: Callable[[float], None],
        begin: Callable[[bool], None],
    ) -> None:
        super().__init__()
        _require_divisible(loader)
        if loader.num_workers:
            require_short_tmpdir()
        _require_same_split(loader.dataset, comm)
        self._given, self._comm, self._weigh = loader, comm.duplicate(), weigh
        self._begins, self._factor = begin, 1.0
        self._together = comm.size if per_rank else 1
        self._seed = int(from_root(comm, torch.initial_seed() % 2**63, "the seed"))
        self._asked = Asked()
        self._own_way = goes_its_own_way(loader)
        if self._own_way and self.length is None:
            raise UsageError(
                f"{type(loader).__name__} goes over its data in a way of its own, and its sampler "
                "does not say how many batches there are; give the sampler a __len__"
            )
        self._loader = reading_part(loader, self._asked, self._seed)
        self._watch(loader, comm.size)

    def __len__(self) -> int:
        """Batches of all ranks together in a pass."""
        assert self._given.batch_sampler is not None
        return -(-len(self._given.batch_sampler) // self._together)  # type: ignore[arg-type]

    def _given_length(self) -> int | None:
        return None if self.length is None else len(self._given.batch_sampler)  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__["_given"], name)

    def __iter__(self) -> Iterator[Any]:
        """Collective. This rank's part of each batch.

        Where gradients are off, as in an evaluation, every sample comes once, so that ranks may
        have different numbers of batches; such a pass counts for nothing, also inside another one.
        """
        self._note_iter(self)
        return self._read(trains=torch.is_grad_enabled())

    def _read(self, *, trains: bool) -> Iterator[Any]:
        if self._comm.size > 1 and (model := normalised_model()) is not None:
            yield from self._normalise(model)
            return
        self._begins(trains)
        evaluated = (found for found, _ in self._batches(0, trains=False))
        yield from self._train() if trains else evaluated

    def _normalise(self, model: nn.Module) -> Iterator[Any]:
        """A pass for the statistics of batch normalisation, which counts for nothing else.

        The layers see the whole batch while each rank has its part: all get what one process gets.
        """
        from hpctrain.models.sync_batchnorm import sync_batch_norms

        before, samples = self._factor, SampleCount()
        undo = sync_batch_norms(model, self._comm, samples)
        try:
            for found, _ in self._batches(0):  # which tells it to layers that see it anyway
                samples.factor = self._factor
                yield found
        finally:
            undo()
            self._tell(before)

    def _tell(self, factor: float) -> None:
        self._factor = factor
        self._weigh(factor)

    def _batches(self, done: int, *, trains: bool = True) -> Iterator[tuple[Any, int]]:
        """Collective."""
        counts: deque[_Counts] = deque()
        asked: Iterable[Any] = self._mine(done, trains, counts)
        records = trains and self.is_read and done == self._taken
        if self._own_way:
            asked = list(asked)  # it may fetch in a thread, where ranks cannot agree
        self._asked.batches = asked
        self._asked.thread = None if self._given.num_workers else get_ident()
        for found in batches_of(self._loader):
            self._require_as_asked(bool(counts))
            mine, whole, last = counts.popleft()
            if records:
                self._fingerprint.last = last
            if trains:
                self._tell(mine * self._comm.size / whole)
            yield found, whole
        self._require_as_asked(not counts)
        if trains:
            self._tell(1.0)

    def _require_as_asked(self, fits: bool) -> None:
        """Local.

        Raises:
            UsageError: a loader with an `__iter__` of its own gives other batches than it was to.
        """
        name = type(self._given).__name__
        if self._asked.refused:
            raise UsageError(
                f"{name} reads its data in a thread, whose random transforms would disturb the "
                "loop's own numbers; give it num_workers=1 or more"
            )
        if not fits:
            raise UsageError(
                f"{name} goes over its data in a way of its own, and gives more or fewer batches "
                "than its sampler: share(loader) cannot tell whose samples they are. Give it a "
                f"plain DataLoader, and do in the loop what {name} does"
            )

    def state_dict(self) -> dict[str, Any]:
        """As everywhere, for any number of ranks. Local."""
        own = self._own_generator()
        began = own.get_state() if own is not None and self._began is None else self._began
        return super().state_dict() | {"seed": self._seed, "sampler": began}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Local. The next pass begins where the state was taken."""
        # Older folders count batches of as many ranks as they had.
        older = {"done": state["passes"], "taken": state.get("batch", 0) * self._together}
        # They know looks before the first loop, and count those.
        looks = state.get("looks", 0)
        looks = [0, looks][: 2 * bool(looks)] if isinstance(looks, int) else looks
        super().load_state_dict(older | state | {"looks": looks})
        self._seed, self._began = state["seed"], state["sampler"]
        self._compare(state)

    def _mine(
        self, done: int, trains: bool, counts: deque[_Counts]
    ) -> Iterator[list[tuple[Any, int]]]:
        """Collective. This rank's samples of each batch, each with its random bits."""
        drawn = self._drawn(trains)
        if done:
            drawn = self._fingerprint.checked(drawn)
        place = sum(len(batch) for batch in islice(drawn, done))
        while together := list(islice(drawn, self._together)):
            batch = [index for one in together for index in one]
            places = np.arange(place, place + len(batch))
            place += len(batch)
            done += len(together)
            start, stop = shard_bounds(len(batch), self._comm.rank, self._comm.size)
            if start == stop and not trains:
                continue
            counts.append((stop - start, len(batch), (done, together[-1][:KEPT_INDICES])))
            # A rank without samples keeps in step with one that does not count.
            own = slice(start, stop) if start < stop else slice(0, 1)
            bits = sample_bits(Purpose.AUGMENT, self._seed, self.passes, places[own])
            yield list(zip(batch[own], bits.tolist(), strict=True))

    def _drawn(self, trains: bool) -> Iterator[list[Any]]:
        """Collective. The given loader's batches, as rank 0's sampler gives them.

        Those of an evaluation are told all at once: ranks take different numbers of them, and one
        that leaves it early does not come to tell more.
        """
        ahead = self._together * (_AHEAD if trains else max(_AHEAD, (self.length or 0) + 1))
        blocks, ends = in_blocks(self._order(), ahead, self._seed, self.passes), False
        while not ends:
            drawn = [] if self._comm.rank else next(blocks)
            told = [len(drawn) < ahead, drawn]
            ends, drawn = from_root(self._comm, told, "a sampler's index")
            yield from drawn

    def _order(self) -> Iterator[list[Any]]:
        """Rank 0. The sampler's batches; its own generator stands where the pass began."""
        if (own := self._own_generator()) is not None:
            if self._began is None:
                self._began = own.get_state()
            own.set_state(self._began)
        assert self._given.batch_sampler is not None
        yield from map(list, self._given.batch_sampler)

    def _own_generator(self) -> torch.Generator | None:
        """What the sampler draws from, where that is not torch's global generator. Local."""
        batches = self._given.batch_sampler
        for place in (batches, getattr(batches, "sampler", None), self._given):
            if isinstance(found := getattr(place, "generator", None), torch.Generator):
                return found
        return None


def _require_divisible(loader: DataLoader[Any]) -> None:
    """Refuse a loader whose batches cannot be divided. Local.

    Raises:
        UsageError: with what to do.
    """
    if not isinstance(loader, DataLoader):
        raise UsageError(f"share takes a torch DataLoader; got a {type(loader).__name__}")
    if isinstance(loader.dataset, IterableDataset):
        raise UsageError(
            "an IterableDataset says neither how many samples it has nor which: let it yield every "
            "hpctrain.size()-th one from hpctrain.rank() on, and use the loader as it is"
        )
    inner = getattr(loader.batch_sampler, "sampler", None)
    if isinstance(loader.sampler, DistributedSampler) or isinstance(inner, DistributedSampler):
        raise UsageError(
            "the loader's DistributedSampler divides the data already; leave it out (shuffle=True "
            "does what it does), and share(loader) divides every batch"
        )
    if loader.batch_sampler is None:
        raise UsageError("a loader with batch_size=None has no batches to divide; give it a size")


def _require_same_split(dataset: Dataset[Any], comm: Communicator) -> None:
    """Refuse parts of a data set that are others on each rank. Collective.

    Raises:
        UsageError: with what to do.
    """
    digest = hashlib.blake2b(digest_size=16)
    while isinstance(dataset, Subset):
        digest.update(np.asarray(dataset.indices).tobytes())
        dataset = dataset.dataset
    if not all_equal(comm, digest.digest()):
        raise UsageError(
            "the ranks split the data set differently, and would train on each other's validation "
            "samples; call torch.manual_seed with the same number before random_split"
        )
