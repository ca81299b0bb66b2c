"""The distributed batch sampler: each step's samples as a function of (seed, epoch, cursor).

    iid:     permutation_e = shuffle of 0..n-1 by PCG64(seed, epoch e)
             step: the next B = batch_global entries; rank r of R takes [B·r//R, B·(r+1)//R) of them
    shards:  rank r owns a fixed part of the samples and shuffles it afresh each epoch;
             of positions c = 0, 1, 2, ... of an epoch, rank c mod R takes its next sample

The order does not depend on B, so a batch size policy may change B at any step. An array whose name
ends in `_R` has one entry per rank.

Above `MAX_SHUFFLED` samples, the entries of the iid permutation are computed when they are needed.

The last batch of an epoch is short or skipped, never padded, and no batch spans two epochs. Under
iid the sequence does not depend on the number of ranks. Under shards a rank that has used up its
own part waits for the others: the true size of such a batch is smaller, and every rank can compute
it.

Batch normalization cannot take a single sample. With `never_single` a rank gets none or at least
two. Steps in which that holds anyway are what they are without it; in the others

    iid:     a last batch of one takes another from the batch before it, or joins a batch of two;
             fewer ranks share a batch of less than two for each
    shards:  a rank takes the last two of its part together, and a step grows until no rank has
             a single sample
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from zlib import crc32

import numpy as np
import torch

from hpctrain.data.loading.index_permutation import IndexPermutation
from hpctrain.data.stateless_rng import RngPurpose, make_seeded_generator
from hpctrain.errors import ConfigError
from hpctrain.state import Counter, Placed, State

MAX_SHUFFLED = 1 << 24
"""The most samples whose order every rank keeps in memory, at 4 bytes each."""

_Bounds = tuple[int, int]
"""The (start, stop) offsets of a global batch in the epoch's sample order."""


@dataclass(frozen=True)
class SamplerPosition:
    """How far training has advanced through the data: the epoch and the offset within it.

    It is identical on all ranks.
    """

    epoch: int = 0
    cursor: int = 0
    """Positions passed in this epoch; under iid, the number of samples consumed."""


@dataclass(frozen=True)
class GlobalBatchRange:
    """The slice of an epoch's shuffled sample order that forms one step's global batch.

    It is identical on all ranks.
    """

    start: SamplerPosition
    stop: int
    batch_global: int
    """Actual number of samples over all ranks."""
    after: SamplerPosition
    starts_epoch: bool


@dataclass(frozen=True)
class RankSampleIndices:
    """One rank's sample indices for a training step, with the step's batch sizes."""

    epoch: int
    indices: np.ndarray
    """This rank's sample indices; may be empty."""
    batch_global: int
    """Actual number of samples over all ranks."""
    batch_replica: int
    """Number of samples over the ranks of this rank's replica."""
    starts_epoch: bool


class GlobalBatchSampler:
    """A resumable sampler that shuffles each epoch and divides each global batch among ranks.

    No method communicates, but all ranks must make the same calls.

    Args:
        n_samples: The size of the training set.
        seed: The run's seed.
        rank, size: This rank and the world size.
        shards: Each rank's sample indices (see `non_iid_partition.py`), with every sample in
            exactly one shard; None = iid.
        replica: The ranks whose gradients are all-reduced with this rank's; None = all.

    Raises:
        ConfigError: There are no samples, or not one shard per rank.
    """

    def __init__(
        self,
        n_samples: int,
        seed: int,
        rank: int,
        size: int,
        shards: Sequence[np.ndarray] | None = None,
        replica: Sequence[int] | None = None,
    ) -> None:
        if n_samples < 1:
            raise ConfigError("the training set has no samples; raise data.limit_train or add data")
        if shards is not None and len(shards) != size:
            raise ConfigError(f"{len(shards)} shards for {size} ranks; make one shard per rank")
        self.n_samples = n_samples
        self.position = SamplerPosition()
        self.asynchronous = False
        """True if ranks advance independently; a checkpoint then holds each rank's position. After
        a change of world size, all ranks resume from rank 0's.
        """
        self.min_last_batch = 0
        """Under iid, the minimum size of the last batch of an epoch or of the run; the step before
        it shrinks to leave that many samples.
        """
        self.never_single = False
        """True if no rank may get exactly one sample in a step. A run limited by `samples_left`
        then takes a few more samples if it would end with a single one.
        """
        self.tiny_batch = 0
        """Under iid, a last batch of at most this size, and of at most a quarter of the usual one,
        shares the samples equally with the step before it.
        """
        self.drops_last = False
        """True if the caller skips incomplete batches with `skip_incomplete_batch`; iid only."""
        self._seed = seed
        self._rank = rank
        self.size = size
        self._replica = range(size) if replica is None else replica
        self._shard_sizes_R: np.ndarray | None = None
        """The number of samples in each rank's shard; None under iid."""
        self._end = n_samples
        """The cursor at the end of an epoch, counting the positions of exhausted shards too."""
        self._local_shard = np.empty(0, np.uint32)
        self._shards_crc32 = 0
        if shards is not None:
            self._shard_sizes_R = np.array([len(shard) for shard in shards], np.int64)
            # Rank r takes its sample k at position k R + r.
            ends_R = (self._shard_sizes_R - 1) * size + np.arange(size) + 1
            self._end = int(ends_R[self._shard_sizes_R > 0].max())
            self._local_shard = shards[rank]
            for shard in shards:
                self._shards_crc32 = crc32(shard.tobytes(), self._shards_crc32)
        self._computes_order = shards is None and n_samples > MAX_SHUFFLED
        self._shuffled: tuple[int, np.ndarray] | None = None

    @property
    def samples_seen(self) -> int:
        """Number of samples consumed since the start, over all ranks and epochs."""
        return self.position.epoch * self.n_samples + self._samples_used(self.position.cursor)

    def next_batch_indices(
        self, batch_global: int, samples_left: int | None = None
    ) -> RankSampleIndices:
        """Return this rank's sample indices for the next step, and advance the sampler.

        Args:
            batch_global: Samples to take over all ranks; fewer come at the end of an epoch.
            samples_left: Take no more than these, over all ranks.

        Raises:
            ConfigError: batch_global or samples_left is below 1.
        """
        step = self.compute_batch_range(self.position, batch_global, samples_left)
        indices = self.indices_for_this_rank(step)
        self.position = step.after
        return indices

    def skip_incomplete_batch(self, batch_global: int, samples_left: int | None) -> int:
        """Pass the rest of the epoch or the run if it does not fill a batch; return its size.

        The first batch of an epoch is never skipped for the epoch's end, and that of the run never
        at all, or a large batch would leave nothing to train on.
        """
        at = self.position
        rest = self.n_samples - at.cursor
        skipped = rest if at.cursor and rest < batch_global else 0
        if samples_left is not None and samples_left < min(batch_global, rest + 1):
            is_whole_epoch = samples_left == self.n_samples
            skipped = 0 if at == SamplerPosition() or is_whole_epoch else samples_left
        epochs, cursor = divmod(at.cursor + skipped, self.n_samples)
        self.position = SamplerPosition(at.epoch + epochs, cursor)
        return skipped

    def compute_batch_range(
        self, at: SamplerPosition, batch_global: int, samples_left: int | None = None
    ) -> GlobalBatchRange:
        """Compute which slice of the epoch's sample order forms the next global batch.

        The batch starts at position `at`. The sampler does not advance, so a loader can look ahead.

        Raises:
            ConfigError: batch_global or samples_left is below 1.
        """
        if batch_global < 1 or (samples_left is not None and samples_left < 1):
            raise ConfigError(
                f"a step takes at least one sample; got batch_global = {batch_global}, "
                f"samples left = {samples_left}"
            )
        if self._shard_sizes_R is None:
            start, stop = self._iid_bounds(at.cursor, batch_global, samples_left)
        else:
            start, stop = self._sharded_bounds(at.cursor, batch_global, samples_left)

        used_before = self._samples_used(start)
        used_after = self._samples_used(stop)
        if used_after == self.n_samples:
            after = SamplerPosition(at.epoch + 1, 0)
        else:
            after = SamplerPosition(at.epoch, stop)
        return GlobalBatchRange(
            start=SamplerPosition(at.epoch, start),
            stop=stop,
            batch_global=used_after - used_before,
            after=after,
            starts_epoch=used_before == 0,
        )

    def _iid_bounds(self, start: int, batch_global: int, samples_left: int | None) -> _Bounds:
        """Return the (start, stop) offsets of the next global batch in the epoch's sample order.

        This is for iid sampling, where all ranks draw from one shuffle of the whole dataset.
        """
        end = self._end
        if samples_left is not None:  # the run may end before the epoch does
            end = min(end, start + samples_left)
        if self.never_single:
            batch_global = max(batch_global, 2)
        stop = min(start + batch_global, end)
        if self.drops_last and stop - start == batch_global:
            return start, stop

        if 0 < end - stop <= min(self.tiny_batch, batch_global // 4):
            stop = (start + end + 1) // 2
        leaves_too_few = 0 < end - stop < self.min_last_batch
        has_enough_for_two_batches = end - start >= 2 * self.min_last_batch
        if leaves_too_few and has_enough_for_two_batches:
            stop = end - self.min_last_batch
        if not self.never_single:
            return start, stop

        if end - stop == 1:
            if stop - start > 2:
                stop -= 1  # leave two samples for the last batch
            else:
                stop += 1  # This batch is too small to shrink, so it takes the last sample too.
        if stop - start == 1:
            if stop < self._end:
                stop += 1  # exceed the run's length by one sample
            else:
                # The run has resumed one sample before the end of the epoch, so one is repeated.
                start = max(start - 1, 0)
        return start, stop

    def _sharded_bounds(self, start: int, batch_global: int, samples_left: int | None) -> _Bounds:
        """Return the (start, stop) offsets of the next global batch in the epoch's sample order.

        This is for non-IID sampling, where the ranks take turns to draw from their own fixed shards
        of the dataset.
        """
        stop = min(start + batch_global, self._end)
        # Skip positions that belong only to ranks with exhausted shards.
        while self._samples_used(stop) == self._samples_used(start):
            start = stop
            stop = min(start + batch_global, self._end)

        used_before = self._samples_used(start)
        if samples_left is not None and self._samples_used(stop) - used_before > samples_left:
            # The run ends within this batch. Positions of exhausted shards hold no sample, so
            # bisect for the cursor at which `samples_left` samples are used.
            cursors = range(start, stop + 1)
            n_allowed = bisect_right(cursors, used_before + samples_left, key=self._samples_used)
            stop = cursors[n_allowed - 1]
        if self.never_single:
            while stop < self._end and (stop == start or self._has_batch_of_one(start, stop)):
                stop += 1
        return start, stop

    def _has_batch_of_one(self, start: int, stop: int) -> bool:
        """Return True if a global batch would leave some rank with exactly one sample.

        Batch normalization cannot handle that. `start` and `stop` are the batch's offsets in the
        epoch.
        """
        batch_sizes_R = self._samples_used_per_rank(stop) - self._samples_used_per_rank(start)
        return 1 in batch_sizes_R

    def indices_for_this_rank(self, step: GlobalBatchRange) -> RankSampleIndices:
        """Return the dataset indices of this rank's share of the global batch `step`.

        One background thread may call it.
        """
        epoch = step.start.epoch
        start = step.start.cursor
        stop = step.stop
        shuffled = self._epoch_permutation(epoch)
        if self._shard_sizes_R is None:
            active_ranks = self.size
            if self.never_single:
                active_ranks = _count_ranks_with_two_samples(stop - start, self.size)

            def bounds(rank: int) -> _Bounds:
                # The other ranks get empty slices at the end of the batch.
                first = start + (stop - start) * min(rank, active_ranks) // active_ranks
                return first, start + (stop - start) * min(rank + 1, active_ranks) // active_ranks

        else:
            # These are offsets in each rank's own shard.
            starts_R = self._samples_used_per_rank(start)
            stops_R = self._samples_used_per_rank(stop)

            def bounds(rank: int) -> _Bounds:
                return starts_R[rank], stops_R[rank]

        batch_replica = step.batch_global
        if len(self._replica) < self.size:
            batch_replica = sum(last - first for first, last in map(bounds, self._replica))
        return RankSampleIndices(
            epoch=epoch,
            indices=shuffled[slice(*bounds(self._rank))],
            batch_global=step.batch_global,
            batch_replica=int(batch_replica),
            starts_epoch=step.starts_epoch,
        )

    def samples_in_next_steps(self, steps: int, batch_global: int) -> int:
        """Return the number of samples, over all ranks, that the next `steps` steps will use.

        Batches are short at the end of an epoch or of a shard.
        """
        if self.drops_last:  # the skipped samples count too
            rest = self.n_samples - self.position.cursor
            later_steps = steps - rest // batch_global
            if later_steps <= 0:
                return steps * batch_global
            if batch_global > self.n_samples:
                return rest % self.n_samples + steps * self.n_samples
            epochs, extra_steps = divmod(later_steps - 1, self.n_samples // batch_global)
            return rest + epochs * self.n_samples + (extra_steps + 1) * batch_global
        if self.never_single or self.tiny_batch:
            # Samples move between neighboring batches to avoid a tiny one, so the batch sizes
            # must be computed step by step.
            this_epoch = list(self._iter_batch_sizes(self.position, batch_global))
            if steps <= len(this_epoch):
                return sum(this_epoch[:steps])
            whole_epoch = list(self._iter_batch_sizes(SamplerPosition(), batch_global))
            epochs, extra_steps = divmod(steps - len(this_epoch), len(whole_epoch))
            return sum(this_epoch) + epochs * self.n_samples + sum(whole_epoch[:extra_steps])

        cursor = self.position.cursor
        used = self._samples_used(cursor)
        # Both numbers of steps are rounded up, because a short last batch is a step too.
        steps_to_epoch_end = math.ceil((self._end - cursor) / batch_global)
        steps_per_epoch = math.ceil(self._end / batch_global)
        if steps < steps_to_epoch_end:
            return self._samples_used(cursor + steps * batch_global) - used
        epochs, extra_steps = divmod(steps - steps_to_epoch_end, steps_per_epoch)
        in_this_epoch = self.n_samples - used
        in_last_epoch = self._samples_used(extra_steps * batch_global)
        return in_this_epoch + epochs * self.n_samples + in_last_epoch

    def _iter_batch_sizes(self, at: SamplerPosition, batch_global: int) -> Iterator[int]:
        """Yield the global batch size of each step from position `at` to the epoch's end."""
        epoch = at.epoch
        while at.epoch == epoch:
            step = self.compute_batch_range(at, batch_global)
            yield step.batch_global
            at = step.after

    def check_no_batch_of_one(self, batch_global: int) -> None:
        """Check that this global batch size leaves no rank with exactly one sample.

        Batch normalization cannot handle that. Nothing is checked unless `never_single` is set.

        Raises:
            ConfigError: A rank would; the message says what to change.
        """
        why = "leaves a rank a single sample, and batch normalization cannot normalize that"
        if not self.never_single:
            return
        if self.n_samples == 1:
            raise ConfigError(f"a training set of one sample {why}; add data (data.limit_train)")
        if self._shard_sizes_R is not None and 1 in self._shard_sizes_R:
            raise ConfigError(
                f'data.partition {why}: set data.partition = "iid", or choose another normalization'
            )
        if batch_global >= self.n_samples:
            return  # a batch of the whole dataset is shared by fewer ranks if necessary
        if self._shard_sizes_R is None:
            cuts = batch_global * np.arange(self.size + 1) // self.size
            shares_R = np.diff(cuts)
        else:
            shares_R = self._samples_used_per_rank(batch_global)
        if 1 in shares_R:
            raise ConfigError(
                f"batch.batch_global = {batch_global} on {self.size} rank(s) {why}: set it to "
                f"{2 * self.size} or more, start fewer ranks, or choose another normalization"
            )

    def state(self) -> State:
        """Return the epoch and the offset within it, to be saved in a checkpoint.

        The dataset size, seed and partition are included, so that a resume can verify them.
        """
        epoch = self.position.epoch
        cursor = self.position.cursor
        counters = {"epoch": epoch, "cursor": cursor, **self._settings_to_match_on_resume()}
        if self._computes_order:
            counters["computes_order"] = True
        if not self.asynchronous:
            return State(counters=counters)
        rank_position = Placed(torch.tensor([epoch, cursor]), "per_rank", "reset")
        return State({"own": rank_position}, counters)

    def load_state(self, state: State) -> None:
        """Restore the epoch and the offset within it from a checkpoint.

        The world size may have changed, unless each rank has a fixed shard of the dataset.

        Raises:
            ConfigError: The checkpoint has another dataset size, seed or partition.
        """
        saved = state.counters
        for name, current in self._settings_to_match_on_resume().items():
            if saved[name] != current:
                raise ConfigError(_format_resume_mismatch(name, saved[name], current))
        self._computes_order = "computes_order" in saved  # the cursor is a place in that order
        self.position = SamplerPosition(int(saved["epoch"] or 0), int(saved["cursor"] or 0))
        if "own" in state.tensors:  # asynchronous ranks have each saved their own position
            self.position = SamplerPosition(*state.tensors["own"].tensor.tolist())

    def _settings_to_match_on_resume(self) -> dict[str, Counter]:
        """Return the settings that determine the sample order: dataset size, seed and sharding.

        They must be the same when training resumes from a checkpoint.
        """
        return {
            "n_samples": self.n_samples,
            "seed": self._seed,
            "shards": 0 if self._shard_sizes_R is None else self.size,
            "shards_crc32": self._shards_crc32,
        }

    def _samples_used(self, cursor: int) -> int:
        """Return how many samples all ranks together have used up to an offset in the epoch."""
        if self._shard_sizes_R is None:
            return cursor
        return int(self._samples_used_per_rank(cursor).sum())

    def _samples_used_per_rank(self, cursor: int | np.ndarray) -> np.ndarray:
        """Return how many samples of its data shard each rank has used up to an epoch offset."""
        # Rank r has had a turn at each of the positions r, r + R, r + 2 R, ... below the cursor.
        turns_R = (cursor + self.size - 1 - np.arange(self.size)) // self.size
        assert self._shard_sizes_R is not None
        used_R: np.ndarray = np.minimum(turns_R, self._shard_sizes_R)
        if self.never_single:
            # A shard's last two samples are taken in the same step.
            has_one_left_R = (used_R == self._shard_sizes_R - 1) & (self._shard_sizes_R > 1)
            used_R = np.where(has_one_left_R, self._shard_sizes_R, used_R)
        return used_R

    def _epoch_permutation(self, epoch: int) -> np.ndarray | IndexPermutation:
        """Return the epoch's shuffled sample indices; only the latest epoch is cached."""
        if self._computes_order:
            rng = make_seeded_generator(RngPurpose.ORDER, self._seed, epoch)
            return IndexPermutation(self.n_samples, rng)
        if self._shuffled is None or self._shuffled[0] != epoch:
            self._shuffled = None  # free the old permutation first: it can be large
            if self._shard_sizes_R is None:
                fits_32_bits = self.n_samples <= 2**32
                entries = np.arange(self.n_samples, dtype=np.uint32 if fits_32_bits else np.int64)
                rng = make_seeded_generator(RngPurpose.ORDER, self._seed, epoch)
            else:
                entries = self._local_shard.copy()
                rng = make_seeded_generator(RngPurpose.SHARD_ORDER, self._seed, epoch, self._rank)
            rng.shuffle(entries)
            self._shuffled = (epoch, entries)
        return self._shuffled[1]


def eval_batch_indices(
    n_samples: int, rank: int, size: int, batch: int, *, never_single: bool
) -> list[np.ndarray]:
    """Return the sample indices of each validation batch that this rank evaluates.

    Args:
        n_samples: The size of the validation set.
        rank: This rank.
        size: The number of ranks that evaluate.
        batch: The maximum batch size; exceeded by one if `never_single` requires it.
        never_single: Avoid batches of exactly one sample.
    """
    if never_single:
        batch = max(batch, 2)
        size = _count_ranks_with_two_samples(n_samples, size)
    # Ranks from `size` on get an empty range.
    start = n_samples * min(rank, size) // size
    stop = n_samples * min(rank + 1, size) // size
    cuts = [*range(start, stop, batch), stop]
    if never_single and len(cuts) > 2 and stop - cuts[-2] == 1:
        del cuts[-2]  # the single last sample joins the batch before it
    return [np.arange(*cut) for cut in pairwise(cuts)]


def _count_ranks_with_two_samples(n_samples: int, size: int) -> int:
    """Return how many of `size` ranks can get two samples each, but at least one rank."""
    return max(1, min(size, n_samples // 2))


def _format_resume_mismatch(name: str, saved: Counter, now: Counter) -> str:
    """Return the error message for a sampler setting that differs from the checkpoint's."""
    if name == "n_samples":
        return (
            f"the checkpoint was made with a training set of {saved} samples and this one has "
            f"{now}; continue with the same data, data.limit_train, data.test_fraction and "
            "sync.score, or start a new run. If a file is lost, put a copy of another one in its "
            "place, under its name"
        )
    if name == "seed":
        return (
            f"the checkpoint's sample order has seed {saved}, this run has seed = {now}; continue "
            "with the same seed, or start a new run"
        )
    if name == "shards" and saved and now:  # 0 shards stands for iid
        return (
            f"the checkpoint has {saved} fixed shards, one per rank, and this run {now} ranks; "
            f'continue with {saved} ranks, or start a new run (data.partition = "iid" fits any '
            "number of ranks)"
        )
    return (
        "the checkpoint's data.partition or data.alpha differs from this run's; continue with the "
        "same values, or start a new run"
    )
