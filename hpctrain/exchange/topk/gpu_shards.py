"""Top-k's shards on GPUs, where only messages and statistics lie in shared memory."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, cast

import numpy as np
import torch

from hpctrain.compress.numba_fallback import ChosenKernel
from hpctrain.compress.topk.error_feedback_gpu import GpuErrorFeedback
from hpctrain.exchange.buckets import GradientBucket
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.senders import Senders
from hpctrain.exchange.topk.dense_sums_gpu import GpuDenseSums
from hpctrain.exchange.topk.gradient_shards import KINDS, GradientShard, GradientShards, ShardLayout
from hpctrain.exchange.topk.partial_sums import HoldsPartialSums
from hpctrain.exchange.topk.slice_leaders import SliceLeaders
from hpctrain.exchange.topk.sparse_collective import SparseCollective
from hpctrain.exchange.topk.sparse_collectives_batched import GPU_COLLECTIVES, GpuSliceLeaders

if TYPE_CHECKING:
    from hpctrain.exchange.config import TopkSettings


class GpuShards(GradientShards):
    """The shards of a model on a GPU. `sums` is None if NCCL is not used."""

    _shares_vectors = False

    def __init__(
        self,
        config: TopkSettings,
        context: ExchangeContext,
        buckets: Sequence[GradientBucket],
        senders: Senders,
        leaders: SliceLeaders | None,
        sums: GpuDenseSums | None,
    ) -> None:
        self._sums = sums
        super().__init__(config, context, buckets, senders, leaders)

    def iter_residuals(self) -> Iterator[tuple[slice, torch.Tensor]]:
        for bucket, shards in enumerate(self.by_bucket):
            if not shards[0].layout.max_k:
                continue  # an always dense bucket has no residual
            start = shards[0].layout.start
            stop = shards[-1].layout.stop
            if self._sums is None or self.senders.intra_comm.size == 1:
                yield slice(start, stop), self.own[bucket].feedback.residual_N
                continue
            bucket_N = self._flat.grads_P.new_empty(stop - start)
            if self.own:
                shard, feedback = self.own[bucket]
                shard_N = bucket_N.narrow(0, shard.layout.start - start, shard.layout.numel)
                shard_N.copy_(feedback.residual_N)
            self._sums.all_gather_in_node(bucket_N)
            yield slice(start, stop), bucket_N

    def dense_sum(self, shard: GradientShard) -> torch.Tensor:
        return self._gradient(shard.layout)

    def write_dense_update(self, bucket: int) -> None:
        """Overwrite this rank's shard of the gradient with its input to an all-reduce. Local.

        That input is the accumulator plus any residual of the sparse collective.
        """
        shard, feedback = self.own[bucket]
        total_N = self._gradient(shard.layout)
        total_N.copy_(cast("GpuErrorFeedback", feedback).device_accumulator())
        if isinstance(shard.sparse, HoldsPartialSums):
            shard.sparse.flush_sums_to_tensor(total_N)

    def _gradient(self, layout: ShardLayout) -> torch.Tensor:
        return self._flat.grads_P[layout.start : layout.stop]

    def _prepare_device(self) -> ChosenKernel:
        return "numpy"  # compile no unused kernel

    def _dense_sum_buffer(self, layout: ShardLayout, shard_id: int) -> np.ndarray:
        # `np.empty` uses no physical memory until an all-reduce on the host writes to it.
        return np.empty(layout.numel if shard_id == self.senders.shard_id else 0, np.float32)

    def _build_collective(self, n: int, inbox: np.ndarray, me: int | None) -> SparseCollective:
        arguments = (n, self.senders.count, self._coding, inbox, me, self._flat.grads_P.device)
        if self._leaders:
            return GpuSliceLeaders(*arguments, self._leaders)
        return GPU_COLLECTIVES[KINDS[self.kind]](*arguments)

    def _build_error_feedback(self, shard: GradientShard) -> GpuErrorFeedback:
        layout = shard.layout
        return GpuErrorFeedback(
            self._rule,
            self._gradient(layout),
            self._decayed_parameters(layout),
            shard.sum_N,
            self._create_adam_second_moment(layout),
            has_residual=layout.max_k > 0,
        )

    def _squared_shard_norms(self) -> list[float]:
        parts = [self._gradient(own.shard.layout) for own in self.own.values()]
        norms = torch.stack([torch.linalg.vector_norm(part) for part in parts])
        return [norm**2 for norm in norms.tolist()]  # the one wait for the GPU
