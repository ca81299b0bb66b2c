"""The last stage of top-k's step: applies the sum to the weights, or makes it the gradient."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from itertools import groupby

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.kernel_threads import concatenate_parts
from hpctrain.compress.numba_fallback import ChosenKernel
from hpctrain.compress.topk.error_feedback_gpu import numpy_to_device
from hpctrain.compress.topk.sparse_vector import SparseVector
from hpctrain.exchange.buckets import GradientBucket
from hpctrain.exchange.topk.dense_sums_gpu import GpuDenseSums
from hpctrain.exchange.topk.gradient_route import GradientRoute
from hpctrain.exchange.topk.gradient_shards import BucketMode, GradientShard
from hpctrain.exchange.topk.sparse_collectives_batched import BatchedSparseCollective
from hpctrain.params.flat import FlatModel

_MAX_SPARSE_DENSITY = 0.05
"""Up to this density, visiting the received elements is faster than a pass over all elements."""

_NO_ENTRIES = np.empty(0, np.int64), np.empty(0, np.float32)

_Shards = Sequence[GradientShard]


class UpdateWriter(ABC):
    """Writes each bucket's sum over all ranks into the model.

    Every rank adds the senders' values in the same order, so the results are bitwise identical.

    Args:
        flat: The model.
        route: Says where the sum goes. A gradient gets zeros where nothing was sent.
    """

    def __init__(self, flat: FlatModel, route: GradientRoute) -> None:
        self._flat = flat
        self._subtracts = route.target == "weights"
        self._sign = -1 if self._subtracts else 1
        self.weight_decay = 0.0
        """AdamW's decoupled weight decay, if top-k applies that optimizer. It is identical on all
        ranks, so it is neither communicated nor kept in a residual.
        """

    def write_step(
        self,
        buckets: Iterable[tuple[GradientBucket, _Shards, BucketMode]],
        step: int,
        lr: float,
        unused: Sequence[slice],
    ) -> list[float]:
        """Write a step's sums, and return the seconds that each bucket took.

        Collective over a node's GPUs in a quantized step, and otherwise local.

        Args:
            buckets: Each bucket, its shards, and how it was summed.
            step: The step number.
            lr: The learning rate, for the weight decay.
            unused: The slices of the flat vector whose parameters got no gradient.
        """
        self.begin_step()
        # As in torch's optimizers, a parameter without a gradient must not move.
        kept = [(region, self._vector_P[region].clone()) for region in unused if self._subtracts]
        if self.weight_decay:
            for parameter in self._flat.typed_views(self._vector_P):
                if parameter.dim() >= 2:  # biases and normalization weights do not decay
                    parameter.mul_(1.0 - lr * self.weight_decay)
        seconds = []
        for bucket, shards, mode in buckets:
            began = time.perf_counter()
            if mode == "dense":
                self.write_dense(bucket, shards)
            elif mode == "quantized":
                self.write_quantized(bucket, shards)
            else:
                self.write_sparse(bucket, shards, step)
            seconds.append(time.perf_counter() - began)
        self.end_step()
        for region, values in kept:
            self._flat.params_P[region] = values
        return seconds

    def begin_step(self) -> None:
        """Prepare to write the buckets of a step."""
        self._vector_P = self._flat.params_P if self._subtracts else self._flat.grads_P

    def write_dense(self, bucket: GradientBucket, shards: _Shards) -> None:
        """Write the sum of a bucket that was all-reduced."""
        for shard in shards:
            sum_N = torch.from_numpy(shard.sum_N)
            if self._vector_P.is_cuda:
                sum_N = numpy_to_device(shard.sum_N, self._vector_P.device)
            part_N = self._vector_P[shard.layout.start : shard.layout.stop]
            if self._subtracts:
                part_N.sub_(sum_N)
            else:
                part_N.copy_(sum_N)

    def write_quantized(self, bucket: GradientBucket, shards: _Shards) -> None:
        """Make the sums that lie in `GradientShards.dense_sum` a bucket's gradient."""
        self.write_dense(bucket, shards)

    @abstractmethod
    def write_sparse(self, bucket: GradientBucket, shards: _Shards, step: int) -> None:
        """Decode a bucket's messages, and write their sum."""

    def end_step(self) -> None:
        """Complete the writes, and let go of the vector, which may lie in shared memory."""
        del self._vector_P

    def summed_gradient(self, position: int) -> Tensor | SparseVector:
        """Return a parameter's written gradient: (N,), or coalesced if its entries are known."""
        return self.dense_gradient(position)

    def dense_gradient(self, position: int) -> Tensor:
        """Return the (N,) memory in which the optimizer finds a parameter's gradient."""
        return self._flat.grads_P[self._flat.slices[position]]


class CpuUpdateWriter(UpdateWriter):
    """Applies the sum on a CPU, at a cost that follows the number of received elements.

    Args:
        flat: The model.
        route: See `UpdateWriter`.
        kernel: The implementation of the sparse operations.
        borrowed: The gradients that are overwritten in place of the flat vector, by the
            parameter's index. The caller fills it in each step.
    """

    def __init__(
        self,
        flat: FlatModel,
        route: GradientRoute,
        kernel: ChosenKernel,
        borrowed: dict[int, Tensor],
    ) -> None:
        super().__init__(flat, route)
        self._kernel = kernel
        self._borrowed = borrowed
        self._writes_gradient = route.target == "gradient"
        self._sparse_sums: dict[int, SparseVector] = {}

    def begin_step(self) -> None:
        super().begin_step()
        self._sparse_sums.clear()

    def write_sparse(self, bucket: GradientBucket, shards: _Shards, step: int) -> None:
        received = self._decode(bucket, shards, step)
        if self._subtracts:
            received.add_to(self._vector_P.numpy()[bucket.start : bucket.stop], sign=-1)
            return
        total = received.coalesce()
        density = sum(shard.k for shard in shards) / total.n
        keeps_entries = not self._writes_gradient or density <= _MAX_SPARSE_DENSITY
        for position in bucket.parameters:
            region = self._flat.slices[position]
            part = total.narrow(region.start - bucket.start, region.stop - bucket.start)
            if keeps_entries:
                self._sparse_sums[position] = part
            if self._writes_gradient:
                part.add_to(self.dense_gradient(position).zero_().numpy())

    def summed_gradient(self, position: int) -> Tensor | SparseVector:
        return self._sparse_sums.get(position) or self.dense_gradient(position)

    def dense_gradient(self, position: int) -> Tensor:
        if position in self._borrowed:
            return self._borrowed[position]
        return self._flat.grads_P[self._flat.slices[position]]

    def _decode(self, bucket: GradientBucket, shards: _Shards, step: int) -> SparseVector:
        """Return the entries of all of a bucket's messages, in the order of their senders."""
        parts = []
        for shard in shards:
            if shard.sparse is None:
                continue  # an empty shard has no collective
            offset = shard.layout.start - bucket.start
            for indices_K, values_K in shard.sparse.results(step, bucket.index):
                parts.append((np.add(indices_K, offset, dtype=np.int64), values_K))
        indices_K, values_K = concatenate_parts(parts or [_NO_ENTRIES])
        return SparseVector(bucket.stop - bucket.start, indices_K, values_K, self._kernel)


class GpuUpdateWriter(UpdateWriter):
    """Applies the sum on a GPU without waiting for it.

    With the `sums` of NCCL, the all-reduce of a dense bucket has left its sum in the gradient.
    """

    def __init__(self, flat: FlatModel, route: GradientRoute, sums: GpuDenseSums | None) -> None:
        super().__init__(flat, route)
        self._sums = sums

    def write_dense(self, bucket: GradientBucket, shards: _Shards) -> None:
        if not self._sums:
            super().write_dense(bucket, shards)
        elif self._subtracts:
            region = slice(bucket.start, bucket.stop)
            self._vector_P[region].sub_(self._flat.grads_P[region])

    def write_quantized(self, bucket: GradientBucket, shards: _Shards) -> None:
        if self._sums:  # each rank has its own shard's sum in the gradient
            self._sums.all_gather_in_node(self._vector_P[bucket.start : bucket.stop])

    def write_sparse(self, bucket: GradientBucket, shards: _Shards, step: int) -> None:
        if not self._subtracts:
            self._vector_P[bucket.start : bucket.stop] = 0.0
        # Adjacent shards of equal size are decoded together.
        for _, neighbors in groupby(shards, lambda shard: (shard.layout.numel, shard.k)):
            same_size = list(neighbors)
            collective = same_size[0].sparse
            if not isinstance(collective, BatchedSparseCollective):
                continue  # empty shards have no collective
            start = same_size[0].layout.start
            stop = same_size[-1].layout.stop
            inboxes = [shard.inbox for shard in same_size]
            collective.add_results(inboxes, step, self._vector_P[start:stop], self._sign)
