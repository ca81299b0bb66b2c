"""The dense sums of top-k's step: within a node, and of what all senders send whole.

Shapes: N elements of a bucket or a shard, F elements of the low-rank factors.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Iterator, Sequence
from typing import cast

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from hpctrain.exchange.bucket_pipeline import BucketTask
from hpctrain.exchange.buckets import GradientBucket
from hpctrain.exchange.topk.dense_sums_gpu import GpuDenseSums
from hpctrain.exchange.topk.gradient_shards import BucketMode, GradientShards, OwnShard
from hpctrain.params.flat import FlatModel
from hpctrain.transport.bundled_transfers import BundlingCommunicator, DenseRoute, portable_sum
from hpctrain.transport.communicator import AsyncOpHandle, BucketwiseReducer, DenseReducer
from hpctrain.transport.dense_reducer import horovod_step_metrics
from hpctrain.transport.pinned_memory import AsyncHostCopy

_BFLOAT16_LIMIT_BITS = 0x7F00
"""The bits of 2^127, above which lie inf and NaN. Two smaller magnitudes have a finite sum."""
_FiniteTask = Generator[AsyncOpHandle, None, bool]
"""A task that returns False if its result has inf or NaN."""


class NodeSum:
    """Lets each rank read the node's sum of its shard of a bucket. Collective over the node.

    A step calls `start` for each bucket, `complete` for the buckets of each task, `end_backward`
    once all buckets have started, and `end_step` once all are complete.

    This class leaves the additions to the selection, which reads the other ranks' gradients in
    shared memory as it goes. Its sums over the senders go through MPI.
    """

    description = ""
    """The backend and its algorithm for the start-up log, unless the device implies them."""

    def __init__(
        self, flat: FlatModel, buckets: Sequence[GradientBucket], shards: GradientShards
    ) -> None:
        self._flat = flat
        self._buckets = buckets
        self._shards = shards

    @property
    def awaited_bucket_index(self) -> int:
        """The index of the bucket for which `end_backward` is waiting, or -1."""
        return -1

    def start(self, bucket: int, *, is_timed: bool) -> None:
        """Start to sum a bucket. `is_timed` is True if the buckets' tasks run one by one."""

    def complete(self, buckets: Sequence[int], divisor: int) -> BucketTask:
        """Wait for the sums of these buckets within their task, and divide them by `divisor`."""
        self._divide(buckets, divisor)
        self._shards.memory.fence()
        yield from ()

    def end_backward(self, *, needs_all: bool) -> None:
        """Note that all buckets have started. With `needs_all`, wait for their sums."""
        if needs_all:
            self._shards.memory.fence()

    def end_step(self) -> None:
        """Note that all buckets are complete."""

    def sum_whole(self, bucket: int, route: DenseRoute | None) -> _FiniteTask:
        """Sum a bucket's accumulators and partial sums over the senders, in float32. Collective.

        Each sender sends 2 (M - 1) / M times its shard. Without a `route`, the call blocks, because
        the non-blocking reductions of MPI libraries are slow.
        """
        own = self._shards.own.get(bucket)
        if own is None:
            return True
        is_finite = self._accumulate(own)
        copy = AsyncHostCopy(own.feedback.acc_N)
        if own.feedback.acc_N.is_cuda:
            yield copy
        total_N = copy.wait_and_get_tensor()
        comm = self._shards.senders.phase_comms[-1]
        if comm.size > 1 and route:
            yield from route.allreduce(total_N)
        elif comm.size > 1:
            comm.allreduce(total_N.numpy())
        is_finite = (is_finite and comm.size == 1) or bool(np.isfinite(total_N.numpy()).all())
        # Torch skips this copy if the sum is there already.
        own.shard.sum_N.copy_(total_N, non_blocking=True)
        return is_finite

    def collect_sums(self, bucket: int, mode: BucketMode) -> Iterator[tuple[slice, Tensor]]:
        """Yield the pieces of a bucket's dense or quantized sum, with their places in the model."""
        for shard in self._shards.by_bucket[bucket]:
            sum_N = shard.sum_N if mode == "dense" else shard.device_sum_N
            yield slice(shard.layout.start, shard.layout.stop), sum_N

    def sum_factors(self, factors_F: Tensor, route: DenseRoute) -> BucketTask:
        """Sum all ranks' low-rank factors in place, for `collect_factors`. Collective.

        Each rank with a shard sums one slice over its node, and all-reduces it along `route`.
        """
        senders = self._shards.senders
        node = senders.intra_comm
        self._factors_F = factors_F
        if node.size == 1:
            yield from self._sum_slice(factors_F, route)
            return
        hops = BundlingCommunicator(node)
        width = math.ceil(len(factors_F) / senders.n_shards)
        slices = pad(factors_F, (0, node.size * width - len(factors_F))).view(node.size, width)
        received = yield from hops.alltoall_hop.send(slices.numpy(), tag=0)
        slice_F = portable_sum(torch.from_numpy(received), 0)
        if senders.shard_id is not None:
            yield from self._sum_slice(slice_F, route)
        sums = yield from hops.allgather_hop.send(slice_F.numpy()[None], tag=0)
        self._factors_F = torch.from_numpy(sums).view(-1)[: len(factors_F)]

    def collect_factors(self) -> Tensor:
        """Return the (F,) result of `sum_factors`. Collective over the node."""
        return self._factors_F

    def _sum_slice(self, slice_F: Tensor, route: DenseRoute) -> BucketTask:
        last_RB = yield from route.allreduce(slice_F, in_bfloat16=True)
        largest_bits = (last_RB.view(np.uint16) & 0x7FFF).max()
        self._shards.note_factors(finite=largest_bits < _BFLOAT16_LIMIT_BITS)

    def _accumulate(self, own: OwnShard) -> bool:
        """Complete what a rank sends whole, and return True if it was seen to be finite."""
        is_finite = own.feedback.compute_accumulator(self._shards.kernels)
        own.partial_sums.flush_into(own.feedback.acc_N)
        return is_finite

    def metrics_to_log(self) -> dict[str, float]:
        """Return the backend's metrics of the last step. Local."""
        return {}

    def close(self) -> None:
        """Free the backend's threads and connections."""

    def gradient(self, bucket: int) -> Tensor:
        """Return a bucket's (N,) part of the flat gradient. Local."""
        region = self._buckets[bucket]
        return self._flat.grads_P[region.start : region.stop]

    def _divide(self, buckets: Sequence[int], divisor: int) -> None:
        if divisor != 1:
            for bucket in buckets:
                self.gradient(bucket).div_(divisor)


class HorovodSum(NodeSum):
    """All-reduces each bucket with Horovod.

    No fence is needed: a finished sum shows that all ranks have read the last step's messages.
    """

    def __init__(
        self,
        flat: FlatModel,
        buckets: Sequence[GradientBucket],
        shards: GradientShards,
        reducer: DenseReducer,
    ) -> None:
        super().__init__(flat, buckets, shards)
        self._reducer = cast("BucketwiseReducer", reducer)
        self._handles: dict[int, AsyncOpHandle] = {}
        self.description = f"{reducer.name}: {reducer.algorithm}"

    @property
    def awaited_bucket_index(self) -> int:
        return self._reducer.awaited_bucket_index

    def start(self, bucket: int, *, is_timed: bool) -> None:
        self._reducer.start_bucket_reduce(bucket, self.gradient(bucket))
        self._handles[bucket] = self._reducer.bucket_handle(bucket)

    def complete(self, buckets: Sequence[int], divisor: int) -> BucketTask:
        for bucket in buckets:
            yield self._handles.pop(bucket)
        self._divide(buckets, divisor)

    def end_backward(self, *, needs_all: bool) -> None:
        # This ends the reducer's step. The background thread selects from finished sums meanwhile.
        self._reducer.wait_for_all_buckets()

    def metrics_to_log(self) -> dict[str, float]:
        return horovod_step_metrics(self._reducer)

    def close(self) -> None:
        self._reducer.close()


class NcclSum(NodeSum):
    """Reduce-scatters each bucket with NCCL. Only streams wait for it, and never the host."""

    def __init__(
        self,
        flat: FlatModel,
        buckets: Sequence[GradientBucket],
        shards: GradientShards,
        sums: GpuDenseSums,
    ) -> None:
        super().__init__(flat, buckets, shards)
        self._sums = sums

    def start(self, bucket: int, *, is_timed: bool) -> None:
        if not is_timed:  # a timed task launches its own collectives
            self._sums.start_sum_in_node(bucket)

    def complete(self, buckets: Sequence[int], divisor: int) -> BucketTask:
        for bucket in buckets:
            self._sums.wait_for_sum_in_node(bucket)
        self._divide(buckets, divisor)
        yield from ()

    def end_backward(self, *, needs_all: bool) -> None:
        if needs_all:
            for bucket in self._buckets:
                self._sums.wait_for_sum_in_node(bucket.index)

    def end_step(self) -> None:
        self._sums.end_step()

    def sum_whole(self, bucket: int, route: DenseRoute | None) -> _FiniteTask:
        if own := self._shards.own.get(bucket):
            self._accumulate(own)
            own.shard.device_sum_N.copy_(own.feedback.acc_N)
        gradient_N = self.gradient(bucket)
        self._sums.all_reduce_shards(gradient_N)
        # Any inf or NaN shows in the sum, so only one number has to reach the host.
        total = AsyncHostCopy(gradient_N.sum())
        yield total
        return math.isfinite(total.wait_and_get_tensor())

    def collect_sums(self, bucket: int, mode: BucketMode) -> Iterator[tuple[slice, Tensor]]:
        if mode == "quantized":  # each rank has its own shard's sum in the gradient
            self._sums.all_gather_in_node(self.gradient(bucket))
        region = self._buckets[bucket]
        yield slice(region.start, region.stop), self.gradient(bucket)

    def sum_factors(self, factors_F: Tensor, route: DenseRoute) -> BucketTask:
        senders = self._shards.senders
        self._n_factors = len(factors_F)
        self._factors_F = pad(factors_F, (0, -len(factors_F) % senders.n_shards))
        self._sums.sum_in_node(self._factors_F)
        if senders.shard_id is not None:
            slice_F = self._factors_F.view(senders.n_shards, -1)[senders.shard_id]
            yield from self._sum_slice(slice_F, route)

    def collect_factors(self) -> Tensor:
        # Within the task, this would race with the collectives that other tasks launch.
        self._sums.all_gather_in_node(self._factors_F)
        return self._factors_F[: self._n_factors]

    def close(self) -> None:
        self._sums.close()
