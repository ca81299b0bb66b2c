"""The loader behind `hpctrain.share(loader)`, which splits every batch across the ranks.

Rank 0 draws the batches' indices with the loader's own sampler and broadcasts them, and every rank
loads its part of each batch. Together the ranks see what a single process would, in the same order,
at any world size. Random transforms are seeded by a sample's position in that order, not by the
process that loads it.

Inside torch's `update_bn(loader, model)`, batch normalization is synchronized across ranks.
Otherwise each rank would compute the running statistics of its own samples only.
"""

from __future__ import annotations

import inspect
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from threading import get_ident
from types import FrameType
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.optim.swa_utils import update_bn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from hpctrain.custom_loop.core.collectives import broadcast_object
from hpctrain.custom_loop.loader import per_rank_loader
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.loader.fingerprint import FINGERPRINT_INDICES
from hpctrain.custom_loop.loader.sampler_state import draw_batches_in_seeded_chunks
from hpctrain.custom_loop.loader.split_check import refuse_different_datasets
from hpctrain.data.stateless_rng import RngPurpose, per_sample_seeds
from hpctrain.errors import UsageError
from hpctrain.host.worker_sockets import check_tmpdir_path_length
from hpctrain.migrations.scripts import upgrade_loader_position
from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import Communicator

_UPDATE_BN_CODE = inspect.unwrap(update_bn).__code__


@dataclass
class SyncBatchNormRankWeight:
    """This rank's weight in synchronized batch normalization during `update_bn`."""

    loss_weight: float = 0.0
    grad_scale: float = 1.0
    """Always 1, because `update_bn` runs no backward pass."""


def find_update_bn_model() -> nn.Module | None:
    """Return the model of a running `torch.optim.swa_utils.update_bn` call, or None. Local."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code is not _UPDATE_BN_CODE:
        frame = frame.f_back
    return None if frame is None else frame.f_locals["model"]


_BROADCAST_BATCHES = 64
"""Number of training batches whose indices rank 0 draws and broadcasts at a time."""
_BatchInfo = tuple[int, int, tuple[int, list[Any]]]
"""A batch's local and global sample counts, and its entry for the loader fingerprint."""


class DistributedLoader(PositionTrackingLoader):
    """A `DataLoader` wrapper that yields this rank's part of every batch; returned by `share`.

    Attributes that it does not have, such as `dataset` or `sampler`, come from the wrapped loader.

    Args:
        loader: The `DataLoader`, identical on all ranks.
        comm: The communicator.
        per_rank: Treat the loader's batch size as the per-rank batch size.
        set_weight: Called before each batch with the weight of this rank's mean loss, which is 1 if
            all ranks have equally many samples.
        on_start: Called before the first batch of a pass, with True for a training pass. All ranks
            reach that call in a training pass.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        comm: Communicator,
        set_weight: Callable[[float], None],
        on_start: Callable[[bool], None],
        *,
        per_rank: bool,
    ) -> None:
        super().__init__()
        _check_batches_splittable(loader)
        if loader.num_workers:
            check_tmpdir_path_length()
        refuse_different_datasets(loader.dataset, comm)
        self._wrapped = loader
        self._comm = comm.duplicate()
        self._set_weight = set_weight
        self._on_start = on_start
        self._loss_weight = 1.0
        self.per_rank = per_rank
        self._batches_per_step = comm.size if per_rank else 1
        # The modulo makes the seed fit into int64.
        self._seed = int(broadcast_object(comm, torch.initial_seed() % 2**63, "the seed"))
        self._rank_sampler = sampler = per_rank_loader.RankBatchSampler()
        self._overrides_iter = per_rank_loader.has_custom_iter_method(loader)
        if self._overrides_iter and self.length is None:
            raise UsageError(
                f"{type(loader).__name__} overrides how it iterates over its data, and its sampler "
                "does not say how many batches there are; give the sampler a __len__"
            )
        self._init_resume_checks(loader, comm.size)
        collate = self.collate_state.wrap(loader)
        self._loader = per_rank_loader.make_per_rank_dataloader(
            loader, sampler, collate, self._seed
        )

    def __len__(self) -> int:
        """Return the number of global batches in an epoch."""
        assert self._wrapped.batch_sampler is not None
        n_wrapped = len(self._wrapped.batch_sampler)  # type: ignore[arg-type]
        n_steps, rest = divmod(n_wrapped, self._batches_per_step)
        return n_steps + 1 if rest else n_steps

    @property
    def data_loader(self) -> Any:
        """The `DataLoader` that was given to `share`."""
        return self._wrapped

    def _wrapped_loader_length(self) -> int | None:
        return None if self.length is None else len(self._wrapped.batch_sampler)  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> Any:
        # `self._wrapped` would call this method again while that attribute is missing.
        return getattr(self.__dict__["_wrapped"], name)

    def __iter__(self) -> Iterator[Any]:
        """Iterate over this rank's part of each batch. Collective.

        With gradients disabled, as in validation, every sample is yielded exactly once, so ranks
        may get different numbers of batches. Such a pass does not advance the loader's position,
        even inside a training pass.
        """
        self._inspect_iter_call_site(self)
        return self._iter_epoch(training=torch.is_grad_enabled())

    def _iter_epoch(self, *, training: bool) -> Iterator[Any]:
        """Yield this rank's batches for one epoch of training, validation or SWA's `update_bn`."""
        if self._comm.size > 1 and (model := find_update_bn_model()) is not None:
            yield from self._iter_for_update_bn(model)
            return
        self._on_start(training)
        evaluated = (batch for batch, _ in self._iter_batches(0, training=False))
        yield from self._iter_training_batches() if training else evaluated

    def _iter_for_update_bn(self, model: nn.Module) -> Iterator[Any]:
        """Yield batches to torch's `swa_utils.update_bn`, with BatchNorm synchronized over ranks.

        All ranks get the running statistics of a single process. The loader's position is
        unchanged.
        """
        from hpctrain.models.sync_batchnorm import convert_to_sync_batchnorm

        before = self._loss_weight
        weights = SyncBatchNormRankWeight()
        undo = convert_to_sync_batchnorm(model, self._comm, weights)
        try:
            for batch, _ in self._iter_batches(0):  # also updates layers that were synced before
                weights.loss_weight = self._loss_weight
                yield batch
        finally:
            undo()
            self._set_batch_loss_weight(before)

    def _set_batch_loss_weight(self, weight: float) -> None:
        """Set the weight of this rank's loss in the gradient average, for the next batch.

        The weight is stored, and passed to the `set_weight` callback.
        """
        if weight != self._loss_weight and self.lookahead.depth and not self.lookahead.is_filling:
            self.warn_by_name(
                "data",
                "is read ahead of the loop, so the weights of batches that the ranks share "
                "unevenly reach the wrong step. Give it drop_last=True, and a batch size that is "
                "a multiple of the number of ranks",
            )
        self._loss_weight = weight
        self._set_weight(weight)

    def _iter_batches(self, start: int, *, training: bool = True) -> Iterator[tuple[Any, int]]:
        """Yield this rank's part of each batch, with the number of samples in the whole batch.

        The first `start` batches of the wrapped `DataLoader` are skipped. Collective.
        """
        infos: deque[_BatchInfo] = deque()
        requests: Iterable[Any] = self._iter_local_indices(start, training, infos)
        is_tracked = training and self.is_iterating and start == self._consumed
        if self._overrides_iter:
            requests = list(requests)  # broadcast now: the loader may fetch in another thread
        watch = partial(self.collate_state.watch, first=self.batch, start=self.batch)
        self._rank_sampler.watch = watch if is_tracked else iter
        self._rank_sampler.batches = requests
        self._rank_sampler.allowed_thread = None if self._wrapped.num_workers else get_ident()
        for batch in per_rank_loader.iter_with_signal_safe_workers(self._loader):
            self._check_subclass_batches(counts_match=bool(infos))
            num_local, num_global, last = infos.popleft()
            if is_tracked:
                self._fingerprint.last_batch = last
            if training:
                self._set_batch_loss_weight(num_local * self._comm.size / num_global)
            yield batch, num_global
        self._check_subclass_batches(counts_match=not infos)
        if training:
            self._set_batch_loss_weight(1.0)

    def _check_subclass_batches(self, counts_match: bool) -> None:
        """Check that a `DataLoader` subclass has yielded exactly the requested batches. Local.

        Raises:
            UsageError: It read them in another thread, or the batch counts do not match.
        """
        name = type(self._wrapped).__name__
        if self._rank_sampler.wrong_thread:
            raise UsageError(
                f"{name} reads its data in a thread, whose random transforms would disturb the "
                "loop's RNG; give it num_workers=1 or more"
            )
        if not counts_match:
            raise UsageError(
                f"{name} overrides how it iterates over its data, and yields more or fewer batches "
                "than its sampler: share(loader) cannot tell whose samples they are. Give it a "
                f"plain DataLoader, and do in the loop what {name} does"
            )

    def state_dict(self) -> dict[str, Any]:
        """Return the loader's epoch, batch and sampler RNG state for a checkpoint. Local.

        The result can be restored at any world size.
        """
        rng = self._find_sampler_generator()
        rng_state = self._pass_start
        if rng_state is None and rng is not None:
            rng_state = rng.get_state()
        return super().state_dict() | {"seed": self._seed, "sampler": rng_state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the data loader's position, so that it continues at the saved batch. Local."""
        super().load_state_dict(upgrade_loader_position(state, self._batches_per_step))
        self._seed = state["seed"]
        self._pass_start = state["sampler"]
        self._adapt_to_changed_sizes(state)
        if state.get("fingerprint", {}).get("ranks") != self._comm.size:
            self.collate_state.load_for_new_world_size(state, self._comm.rank)

    def _iter_local_indices(
        self, consumed: int, training: bool, infos: deque[_BatchInfo]
    ) -> Iterator[list[tuple[Any, int]]]:
        """Yield this rank's (sample index, transform seed) pairs for each batch. Collective.

        Also appends each batch's `_BatchInfo` to `infos`.
        """
        batches = self._broadcast_batch_indices(training)
        if consumed:
            batches = self._fingerprint.verify_sample_order(batches)
        offset = sum(len(batch) for batch in islice(batches, consumed))
        while group := list(islice(batches, self._batches_per_step)):
            batch = [index for indices in group for index in indices]
            places = np.arange(offset, offset + len(batch))
            offset += len(batch)
            consumed += len(group)
            start, stop = shard_bounds(len(batch), self._comm.rank, self._comm.size)
            if start == stop and not training:
                continue
            fingerprint = (consumed, group[-1][:FINGERPRINT_INDICES])
            infos.append((stop - start, len(batch), fingerprint))
            # A rank without samples gets one padding sample of weight 0, to join all collectives.
            local = slice(start, stop) if start < stop else slice(0, 1)
            seeds = per_sample_seeds(RngPurpose.AUGMENT, self._seed, self.num_passes, places[local])
            yield list(zip(batch[local], seeds.tolist(), strict=True))

    def _broadcast_batch_indices(self, training: bool) -> Iterator[list[Any]]:
        """Yield the index batches that rank 0's sampler draws, on all ranks. Collective.

        A validation pass is broadcast all at once: ranks consume different numbers of its batches,
        and one that leaves early would miss a later broadcast.
        """
        steps = _BROADCAST_BATCHES
        if not training:
            steps = max(steps, (self.length or 0) + 1)  # a block that is not full ends the pass
        size = steps * self._batches_per_step
        is_last = False
        batches = self._draw_batch_indices()
        blocks = draw_batches_in_seeded_chunks(batches, size, self._seed, self.num_passes)
        while not is_last:
            block = next(blocks) if self._comm.rank == 0 else []
            message = [len(block) < size, block]
            is_last, block = broadcast_object(self._comm, message, "a sampler's index")
            yield from block

    def _draw_batch_indices(self) -> Iterator[list[Any]]:
        """Yield the sample indices of each batch from the loader's batch sampler, on rank 0.

        The sampler's generator is first set to its state at the start of the epoch, so that a
        resumed epoch has the same order.
        """
        if (generator := self._find_sampler_generator()) is not None:
            if self._pass_start is None:
                self._pass_start = generator.get_state()
            generator.set_state(self._pass_start)
        assert self._wrapped.batch_sampler is not None
        yield from map(list, self._wrapped.batch_sampler)

    def _find_sampler_generator(self) -> torch.Generator | None:
        """Return the sampler's `torch.Generator`, or None if it uses the global RNG. Local."""
        batches = self._wrapped.batch_sampler
        for owner in (batches, getattr(batches, "sampler", None), self._wrapped):
            if isinstance(generator := getattr(owner, "generator", None), torch.Generator):
                return generator
        return None


def _check_batches_splittable(loader: DataLoader[Any]) -> None:
    """Check that the loader's batches can be split across ranks. Local.

    Raises:
        UsageError: The batches cannot be split. The message says what to change.
    """
    if not isinstance(loader, DataLoader):
        raise UsageError(f"share takes a torch DataLoader; got a {type(loader).__name__}")
    if isinstance(loader.dataset, IterableDataset):
        raise UsageError(
            "share cannot split an IterableDataset, which has no indices. Use the loader without "
            "share, and let the dataset yield only this rank's part: "
            "islice(samples, hpctrain.rank(), None, hpctrain.size())"
        )
    inner = getattr(loader.batch_sampler, "sampler", None)
    if isinstance(loader.sampler, DistributedSampler) or isinstance(inner, DistributedSampler):
        raise UsageError(
            "the loader's DistributedSampler divides the data already, and share(loader) would "
            "divide it again; leave it out, and give the loader shuffle=True instead"
        )
    if loader.batch_sampler is None:
        raise UsageError("a loader with batch_size=None has no batches to divide; give it a size")
