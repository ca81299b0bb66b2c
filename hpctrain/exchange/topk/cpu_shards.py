"""Top-k's shards on CPUs, where a node's ranks read each other's gradients in shared memory."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import cast

import numpy as np
import torch

from hpctrain.compress.numba_fallback import TOPK, ChosenKernel, choose_numba_or_numpy
from hpctrain.compress.topk.error_feedback import ErrorFeedback
from hpctrain.exchange.topk.gradient_shards import KINDS, GradientShard, GradientShards, ShardLayout
from hpctrain.exchange.topk.slice_leaders import SliceLeaderCollective
from hpctrain.exchange.topk.sparse_collective import SparseCollective

_MIN_ELEMENTS_TO_ACCUMULATE_WITH_NUMBA = 1 << 20


class CpuShards(GradientShards):
    """The shards of a CPU model. Construction moves its gradients into the node's shared memory."""

    _shares_vectors = True

    def iter_residuals(self) -> Iterator[tuple[slice, torch.Tensor]]:
        self.memory.fence()  # the other ranks must have committed their residuals
        for shard in chain.from_iterable(self.by_bucket):
            layout = shard.layout
            if layout.max_k:  # an always dense shard has no residual
                residual_N = self._shared_floats(shard.shard_id, layout.residual)
                yield slice(layout.start, layout.stop), torch.from_numpy(residual_N)

    def dense_sum(self, shard: GradientShard) -> torch.Tensor:
        return torch.from_numpy(shard.sum_N)

    def close(self) -> None:
        zeros_P = np.zeros(self._flat.n_params, np.float32)  # takes no memory until written
        self._flat.place_gradients(torch.from_numpy(zeros_P), is_zero=True)
        super().close()

    def _shared_floats(self, rank: int, byte_range: slice) -> np.ndarray:
        return self.memory.slices[rank][byte_range].view(np.float32)

    def _gradient_of(self, rank: int) -> np.ndarray:
        """Return the (P,) flat gradient of one of the node's ranks."""
        return self._shared_floats(rank, slice(self._flat.n_params * torch.float32.itemsize))

    def _prepare_device(self) -> ChosenKernel:
        # Backward then writes straight into the memory that the node's other ranks read.
        own_gradient_P = self._gradient_of(self.senders.intra_comm.rank)
        self._flat.place_gradients(torch.from_numpy(own_gradient_P), is_zero=True)

        n = self._flat.n_params
        if self.senders.count > 1:
            return choose_numba_or_numpy(TOPK, n, self.config.kernel)
        # A single sender only accumulates, which gains less, and never insists on numba.
        if self.config.kernel == "numpy" or n < _MIN_ELEMENTS_TO_ACCUMULATE_WITH_NUMBA:
            return "numpy"
        return choose_numba_or_numpy(TOPK, n)

    def _dense_sum_buffer(self, layout: ShardLayout, shard_id: int) -> np.ndarray:
        if not layout.max_k:
            return self._shared_floats(shard_id, layout.inbox)
        # The inbox is sized for sparse messages, so a dense step reuses the gradient's memory.
        return self._gradient_of(shard_id)[layout.start : layout.stop]

    def _build_collective(self, n: int, inbox: np.ndarray, me: int | None) -> SparseCollective:
        arguments = (n, self.senders.count, self._coding, inbox, me)
        if self._leaders:
            return SliceLeaderCollective(*arguments, self._leaders)
        return KINDS[self.kind](*arguments)

    def _build_error_feedback(self, shard: GradientShard) -> ErrorFeedback:
        layout = shard.layout
        region = slice(layout.start, layout.stop)
        peer_grads = []
        if self.config.dense_backend != "horovod":  # Horovod gives every rank the node's sum
            for rank in range(self.senders.intra_comm.size):
                if rank != shard.shard_id:
                    peer_grads.append(self._gradient_of(rank)[region])
        shared_residual_N = None
        if layout.residual.stop > layout.residual.start:
            shared_residual_N = self._shared_floats(shard.shard_id, layout.residual)
        return ErrorFeedback(
            self._rule,
            grad_N=self._gradient_of(shard.shard_id)[region],
            peer_grads=peer_grads,
            params_N=self._decayed_parameters(layout).numpy(),
            dense_N=None if layout.max_k else shard.sum_N,
            second_moment=self._create_adam_second_moment(layout),
            residual_N=shared_residual_N,
            selector=self.selector,
        )

    def _squared_shard_norms(self) -> list[float]:
        return [cast("ErrorFeedback", own.feedback).grad_norm_sq() for own in self.own.values()]
