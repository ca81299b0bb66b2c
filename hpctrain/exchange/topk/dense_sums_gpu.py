"""The dense sums of top-k on GPUs, over NCCL: within a node, and of the uncompressed buckets.

NCCL can deadlock if ranks interleave the collectives of two process groups differently. So only one
thread at a time launches them, in the order in which the buckets start: the autograd thread during
the backward pass, and afterwards the thread of `exchange/bucket_pipeline.py`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, cast

import torch
import torch.distributed as dist
from torch import Tensor

from hpctrain.exchange.bucket_pipeline import make_exchange_stream
from hpctrain.exchange.buckets import GradientBucket
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import GpuReducer

if TYPE_CHECKING:
    from hpctrain.exchange.config import TopkSettings


def make_gpu_dense_sums(
    config: TopkSettings, context: ExchangeContext, buckets: Sequence[GradientBucket]
) -> GpuDenseSums | None:
    """Connect the GPUs, or return None if NCCL would not carry a dense all-reduce. Collective."""
    if context.on_host or config.dense_backend != "auto":
        return None
    reducer = context.make_reducer("auto", "native", [bucket.name for bucket in buckets])
    if reducer and reducer.name == "nccl":
        nodes = config.summing_nodes(context.comm)
        return GpuDenseSums(cast("GpuReducer", reducer), nodes, context, buckets)
    if reducer:
        reducer.close()
    return None


class GpuDenseSums:
    """Sums buckets in place on the current stream. Construction and all sums are collective.

    A bucket has one shard for each rank of the smallest node, as in `Senders`.

    Args:
        reducer: The NCCL reducer of all ranks.
        nodes: The result of `TopkSettings.summing_nodes`.
        context: The model and its ranks.
        buckets: The buckets, for which NCCL's connections are opened before training.
    """

    def __init__(
        self,
        reducer: GpuReducer,
        nodes: Sequence[Sequence[int]],
        context: ExchangeContext,
        buckets: Sequence[GradientBucket],
    ) -> None:
        self._reducer = reducer
        self._comm = context.comm
        self._flat = context.flat
        self._buckets = buckets
        self._works: dict[int, dist.Work | None] = {}
        """The sums within the node that this step has started, by bucket."""
        self._world = reducer.make_group_collectives()
        self._node = reducer.make_group_collectives(nodes) if nodes else None
        self._n_shards = min(map(len, nodes), default=1)
        grads_P = context.flat.grads_P
        self._device = grads_P.device
        self._stream = make_exchange_stream(self._device)
        """Carries the sums that the hooks launch, so that no sparse bucket queues behind them."""
        # Run each collective once to open its connections. This is not counted as traffic.
        self._counts_bytes = False
        for size in sorted({bucket.stop - bucket.start for bucket in buckets}):
            zeros_N = grads_P.new_zeros(size)
            self.sum_in_node(zeros_N)
            self.all_gather_in_node(zeros_N)
            self.all_reduce_shards(zeros_N)
        self._counts_bytes = True

    @contextmanager
    def use_side_stream(self) -> Iterator[None]:
        """Run a `with` block on a side stream, after the current stream's work. Local."""
        if self._stream is None:
            yield
            return
        self._stream.wait_stream(torch.cuda.current_stream(self._device))
        with torch.cuda.stream(self._stream):
            yield

    def start_sum_in_node(self, bucket: int) -> None:
        """Start to sum this rank's shard of a gradient bucket over the node, once per step.

        The rest of the bucket becomes undefined.
        """
        if bucket not in self._works:
            region = self._buckets[bucket]
            gradient_N = self._flat.grads_P[region.start : region.stop]
            self._works[bucket] = self._start_reduce_scatter(gradient_N)

    def wait_for_sum_in_node(self, bucket: int) -> None:
        """Make the current stream wait for a bucket's sum over the node, starting it if needed."""
        self.start_sum_in_node(bucket)
        if work := self._works[bucket]:
            work.wait()

    def sum_in_node(self, vector_N: Tensor) -> None:
        """Sum this rank's shard of any vector over the node. The rest becomes undefined."""
        if work := self._start_reduce_scatter(vector_N):
            work.wait()

    def end_step(self) -> None:
        """Note that all of the step's sums have been awaited. Local."""
        self._works.clear()

    def all_gather_in_node(self, bucket_N: Tensor) -> None:
        """Fill in the shards that the node's other ranks hold."""
        if self._node is None:
            return
        if self._divides_evenly(bucket_N):
            self._node.all_gather(bucket_N)
        else:
            self._zero_other_shards(bucket_N)
            self._node.start_all_reduce(bucket_N).wait()
        self._count_bytes_in_node(bucket_N)

    def all_reduce_shards(self, bucket_N: Tensor) -> None:
        """Sum each shard over the ranks that hold it, and give every rank all sums.

        This is one all-reduce of all ranks, so nodes exchange as many bytes as with DDP.
        """
        # On a single node, the shards already hold the sums of all ranks.
        if self._n_shards == self._comm.size:
            self.all_gather_in_node(bucket_N)
            return
        self._zero_other_shards(bucket_N)
        self._world.start_all_reduce(bucket_N).wait()
        topology = self._comm.topology
        intra, inter = topology.ring_allreduce_bytes(self._comm.rank, bucket_N.nbytes)
        self._count_bytes(intra, inter)

    def close(self) -> None:
        """Release NCCL's process groups, unless an exception left sums in flight. Collective."""
        if not self._works:
            self._reducer.close()

    def _start_reduce_scatter(self, bucket_N: Tensor) -> dist.Work | None:
        if self._node is None:
            return None
        self._count_bytes_in_node(bucket_N)
        if self._divides_evenly(bucket_N):
            return self._node.start_reduce_scatter(bucket_N)
        return self._node.start_all_reduce(bucket_N)

    def _divides_evenly(self, bucket_N: Tensor) -> bool:
        """Return True if all ranks of this node have shards of the same length."""
        assert self._node is not None
        return self._node.size == self._n_shards and len(bucket_N) % self._n_shards == 0

    def _zero_other_shards(self, bucket_N: Tensor) -> None:
        if self._node is not None:  # for a rank without a shard, the bounds lie beyond the end
            start, stop = shard_bounds(len(bucket_N), self._node.rank, self._n_shards)
            bucket_N[:start].zero_()
            bucket_N[stop:].zero_()

    def _count_bytes_in_node(self, bucket_N: Tensor) -> None:
        assert self._node is not None
        # An all-reduce has two phases: a reduce-scatter and an all-gather.
        phases = 1 if self._divides_evenly(bucket_N) else 2
        size = self._node.size
        self._count_bytes(intra=phases * bucket_N.nbytes * (size - 1) // size, inter=0)

    def _count_bytes(self, intra: int, inter: int) -> None:
        if self._counts_bytes:
            self._comm.ledger.add(intra=intra, inter=inter, source="formula")
