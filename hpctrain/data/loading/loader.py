"""The training data loader, which prefetches batches in background threads."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, TypeVar

import torch

from hpctrain.data.array_dataset import InMemoryArrayDataset
from hpctrain.data.loading.device_prefetch import AsyncGpuCopier, GpuCopy
from hpctrain.data.loading.nested_batch import BatchData, NestedBatch
from hpctrain.data.loading.opaque_batch import OpaqueBatch
from hpctrain.data.loading.sampler import GlobalBatchRange, GlobalBatchSampler
from hpctrain.data.spec import CompactDataset, Samples
from hpctrain.state import State, shard_bounds

_DIRECT_BYTES = 1 << 16


@dataclass
class MicroBatches:
    """One rank's batch for a step, iterated as micro-batches for gradient accumulation.

    Micro-batches are as equal in size as possible: a remainder could be a single sample, which
    batch normalization cannot handle.

    With a GPU the batch stays in pinned host memory. The first micro-batch is copied during the
    previous step, and each later one while its predecessor is computed. GPU memory use therefore
    grows neither with the batch size nor with the prefetch depth.
    """

    inputs: BatchData
    """(B, ...) inputs of all micro-batches."""
    targets: BatchData
    """(B, ...) targets of all micro-batches."""
    size: int
    """Maximum number of samples per micro-batch."""
    copier: AsyncGpuCopier | None = None
    """Copies micro-batches to the GPU; None leaves them on the host."""
    first_transfer: GpuCopy | None = None
    """The first micro-batch's copy to the GPU, once started."""

    def __post_init__(self) -> None:
        self._count = math.ceil(len(self.targets) / self.size)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[tuple[BatchData, BatchData]]:
        if self.copier is None:
            yield from map(self._get_micro_batch, range(len(self)))
            return
        pending = self.prefetch_first_to_gpu()
        for index in range(1, len(self)):
            following = self.copier.start_copy_to_gpu(*self._get_micro_batch(index))
            yield pending.wait()
            pending = following
        yield pending.wait()

    def prefetch_first_to_gpu(self) -> GpuCopy:
        """Start copying the first micro-batch to the GPU, unless already started."""
        if self.first_transfer is None:
            assert self.copier is not None
            self.first_transfer = self.copier.start_copy_to_gpu(*self._get_micro_batch(0))
        return self.first_transfer

    def _get_micro_batch(self, index: int) -> tuple[BatchData, BatchData]:
        rows = slice(*shard_bounds(len(self.targets), index, len(self)))
        return self.inputs[rows], self.targets[rows]

    def host_batches(self) -> list[tuple[BatchData, BatchData]]:
        """Return all samples in host memory, in as few (inputs, targets) as possible."""
        return [(self.inputs, self.targets)]

    def is_finite(self, *, has_gaps: bool = False) -> bool:
        """Return True if the batch has no inf or NaN.

        With `has_gaps`, NaN in the targets marks a missing value and is allowed.
        """
        tensors: list[torch.Tensor] = []
        for inputs, targets in self.host_batches():
            if has_gaps and isinstance(targets, torch.Tensor):
                targets = targets[~targets.isnan()]
            for part in (inputs, targets):
                tensors += part.dense_tensors() if isinstance(part, NestedBatch) else [part]
        return all(bool(tensor.isfinite().all()) for tensor in tensors)

    def as_two_micro_batches(self) -> MicroBatches:
        """Return the same batch, divided into two micro-batches of about equal size."""
        return replace(self, size=math.ceil(len(self.targets) / 2), first_transfer=None)


@dataclass(kw_only=True)
class OpaqueMicroBatches(MicroBatches):
    """Micro-batches that are read and collated separately, since their batch cannot be sliced.

    `inputs` and `targets` only give the number of samples. `as_two_micro_batches` reads the samples
    again.
    """

    read: Callable[[slice], tuple[BatchData, BatchData]]
    """Reads and collates a range of the batch's samples."""

    def __post_init__(self) -> None:
        super().__post_init__()
        bounds = (shard_bounds(len(self.targets), index, len(self)) for index in range(len(self)))
        self._parts = [self.read(slice(start, stop)) for start, stop in bounds]

    def _get_micro_batch(self, index: int) -> tuple[BatchData, BatchData]:
        return self._parts[index]

    def host_batches(self) -> list[tuple[BatchData, BatchData]]:
        return self._parts


@dataclass(frozen=True)
class RankBatch:
    """The samples that one rank trains on in one step, split into micro-batches.

    It also records the epoch and how many samples the step has on this rank and on all ranks.
    """

    epoch: int
    batch_global: int
    """Actual number of samples in this step, over all ranks."""
    batch_replica: int
    """Number of samples over the ranks of this rank's replica; may be 0."""
    batch_local: int
    """Samples on this rank; may be 0."""
    micro_batches: MicroBatches | tuple[()]
    """(inputs, targets) of at most micro_batch samples each; empty when batch_local is 0."""
    starts_epoch: bool
    scale: float = 1.0
    """Factor on each sample's loss, if samples are weighted unequally."""


Key = TypeVar("Key")
Result = TypeVar("Result")


def map_with_prefetch(
    load: Callable[[Key], Result], keys: Sequence[Key], processes: int
) -> Iterator[Result]:
    """Yield `load(key)` for each key in order, loading ahead in background threads.

    There are `processes` threads, one per data-loading process; with 0, nothing is loaded ahead.
    """
    if not processes:
        yield from map(load, keys)
        return
    with ThreadPoolExecutor(processes) as threads:
        depth = 2 * processes
        futures = deque(threads.submit(load, key) for key in keys[:depth])
        for key in keys[depth:]:
            result = futures.popleft().result()
            futures.append(threads.submit(load, key))
            yield result
        while futures:
            yield futures.popleft().result()


class _PendingBatch(NamedTuple):
    step: GlobalBatchRange
    future: Future[RankBatch]


class PrefetchingLoader:
    """The training data loader: returns this rank's batch for each step, reading ahead.

    A `GlobalBatchSampler` decides the order of the samples, and background threads prefetch them.

    It assumes that the next steps request the same batch_global. If they do not, the prefetched
    batches are discarded and no sample is skipped. The prefetch threads use neither the
    communicator nor a global RNG.

    Args:
        samples: The training set.
        sampler: Selects each step's samples; the loader advances it.
        micro_batch: Maximum samples per micro-batch; None = the rank's whole batch.
        prefetch: Number of batches to prefetch; 0 = none, and no thread.
        device: The target device. For CUDA, the thread pins the batches.
        processes: Number of data workers. As many batches are read concurrently, and twice as
            many are prefetched.
    """

    def __init__(
        self,
        samples: Samples,
        sampler: GlobalBatchSampler,
        micro_batch: int | None = None,
        prefetch: int = 1,
        device: torch.device | None = None,
        processes: int = 0,
    ) -> None:
        self._sampler = sampler
        self._micro_batch = micro_batch
        prefetch = max(prefetch, 2 * processes)
        self._depth = prefetch
        self._read = samples.batch
        self._is_opaque = getattr(samples, "is_opaque", False)
        self._copier: AsyncGpuCopier | None = None
        if device is not None and device.type == "cuda":
            expand = None
            if isinstance(samples, CompactDataset):
                self._read = samples.read_raw_batch
                expand = samples.to_model_inputs
            self._copier = AsyncGpuCopier(device, expand)
        self._direct_samples = 0
        """Reading up to this many samples is faster than getting them from a thread."""
        if isinstance(samples, InMemoryArrayDataset) and self._copier is None:
            self._direct_samples = _DIRECT_BYTES * len(samples) // samples.nbytes
        self._pool = ThreadPoolExecutor(max(1, processes), "hpctrain-loader") if prefetch else None
        self._prefetched: deque[_PendingBatch] = deque()
        self._next_step: GlobalBatchRange | None = None
        """The only step whose first micro-batch may be copied to the GPU in advance."""

    @property
    def samples_seen(self) -> int:
        """Number of training samples consumed so far, summed over all ranks and epochs."""
        return self._sampler.samples_seen

    def samples_in_next_steps(self, steps: int, batch_global: int) -> int:
        """Return the number of samples, over all ranks, that the next `steps` steps will use."""
        return self._sampler.samples_in_next_steps(steps, batch_global)

    def skip_incomplete_batch(self, batch_global: int, samples_left: int | None) -> int:
        """Skip the next batch if it has fewer than `batch_global` samples, and return how many."""
        return self._sampler.skip_incomplete_batch(batch_global, samples_left)

    def next_batch(self, batch_global: int, samples_left: int | None = None) -> RankBatch:
        """Return this rank's batch for the next step, blocking until it is ready.

        Args:
            batch_global: Samples to take over all ranks; fewer come at the end of an epoch.
            samples_left: Take no more than these, over all ranks.

        Raises:
            ConfigError: batch_global or samples_left is below 1.
            Exception: whatever reading the samples raised, unchanged; the sampler has not advanced.
        """
        step = self._sampler.compute_batch_range(self._sampler.position, batch_global, samples_left)
        self._next_step = step
        if self._pool is None or batch_global <= self._direct_samples * self._sampler.size:
            batch = self._load_batch(step)
        else:
            if not self._prefetched or self._prefetched[0].step != step:
                self._discard_prefetched()
                future = self._pool.submit(self._load_batch, step)
                self._prefetched.append(_PendingBatch(step, future))
            self._fill_prefetch_queue(batch_global, samples_left)
            batch = self._prefetched.popleft().future.result()
            self._prefetch_next_to_gpu()
        self._sampler.position = step.after
        return batch

    def state(self) -> State:
        """Return the position in the training data, to be saved in a checkpoint.

        Batches that were prefetched but not yet used do not count as consumed.
        """
        return self._sampler.state()

    def load_state(self, state: State) -> None:
        """Restore the sampler's position from a checkpoint and drop prefetched batches.

        Raises:
            ConfigError: The checkpoint has another dataset size, seed or partition.
        """
        self._discard_prefetched()
        self._sampler.load_state(state)

    def close(self) -> None:
        """Cancel prefetching and join the background threads. Idempotent."""
        self._discard_prefetched()
        if self._pool is not None:
            self._pool.shutdown(wait=True)

    def __enter__(self) -> PrefetchingLoader:
        return self

    def __exit__(self, *_: Any) -> None:
        self.close()

    def _fill_prefetch_queue(self, batch_global: int, samples_left: int | None) -> None:
        """Start loading upcoming batches in background threads until enough are queued."""
        assert self._pool is not None
        if samples_left is not None:
            samples_left -= sum(step.batch_global for step, _ in self._prefetched)
        # The queue holds the current step's batch too, so it grows to `_depth` + 1.
        while len(self._prefetched) <= self._depth and (samples_left is None or samples_left > 0):
            position = self._prefetched[-1].step.after
            step = self._sampler.compute_batch_range(position, batch_global, samples_left)
            self._prefetched.append(_PendingBatch(step, self._pool.submit(self._load_batch, step)))
            if samples_left is not None:
                samples_left -= step.batch_global

    def _prefetch_next_to_gpu(self) -> None:
        """Start copying the next step's first micro-batch to the GPU, to overlap with compute.

        If that batch has not been read yet, the thread that reads it starts the copy later.
        """
        if self._copier is not None and self._prefetched:
            self._next_step, job = self._prefetched[0]
            is_loaded = job.done() and not job.exception()
            if is_loaded and (micro_batches := job.result().micro_batches):
                micro_batches.prefetch_first_to_gpu()

    def _discard_prefetched(self) -> None:
        for _, job in self._prefetched:
            # A read that has already started cannot be canceled; its result is dropped.
            job.cancel()
        self._prefetched.clear()

    def _load_batch(self, step: GlobalBatchRange) -> RankBatch:
        """Read this rank's samples for one training step and split them into micro-batches."""
        if self._copier is not None:
            self._copier.set_current_cuda_device()
        local = self._sampler.indices_for_this_rank(step)
        count = len(local.indices)
        micro_batches: MicroBatches | tuple[()] = ()

        def read(rows: slice) -> tuple[BatchData, BatchData]:
            inputs, targets = self._read(local.indices[rows], local.epoch)
            if self._copier is None:
                return inputs, targets
            return inputs.pin_memory(), targets.pin_memory()

        if count:
            size = min(self._micro_batch or count, count)
            n_micro_batches = math.ceil(count / size)
            if self._sampler.never_single and count < 2 * n_micro_batches:
                # A micro-batch would hold a single sample, which batch normalization cannot take.
                # Any larger count can be split into twos and threes.
                size = min(3, count)
            whole = None if self._is_opaque else read(slice(count))
            if whole is None or isinstance(whole[0], OpaqueBatch):
                empty = NestedBatch(None, count)
                micro_batches = OpaqueMicroBatches(empty, empty, size, self._copier, read=read)
            else:
                micro_batches = MicroBatches(*whole, size, self._copier)
            if self._copier is not None and step == self._next_step:
                micro_batches.prefetch_first_to_gpu()
        return RankBatch(
            epoch=local.epoch,
            batch_global=local.batch_global,
            batch_replica=local.batch_replica,
            batch_local=count,
            micro_batches=micro_batches,
            starts_epoch=local.starts_epoch,
        )
