"""Shifts the weights by the updates that top-k has not sent yet, while a gradient is computed.

It applies to AdamW with gives = "update". With M senders, the shift is half of this sender's
residual, times M:

    w_m = w - M / 2 * residual_m

A gradient evaluated at w would ignore the updates that its own sender has computed but not sent,
and repeat them. Source: step-ahead partial error feedback (openreview.net/forum?id=ejnVWfknCm),
after Xu, Huo, Huang 2020, who apply the full residual.
"""

from __future__ import annotations

from collections.abc import Iterator

from torch import Tensor

from hpctrain.exchange.topk.dense_sums_gpu import GpuDenseSums
from hpctrain.exchange.topk.gradient_shards import GradientShards
from hpctrain.params.flat import FlatModel

_LOOK_AHEAD_FRACTION = 0.5


class WeightShift:
    """Shifts a model's weights, and keeps a (P,) copy from which it restores them."""

    def __init__(self, flat: FlatModel, shards: GradientShards, sums: GpuDenseSums | None) -> None:
        self._sums = sums
        self._flat = flat
        self._shards = shards
        self._saved_params_P = flat.params_P.clone()

    def shift(self) -> None:
        """Subtract the sender's share of its residual from the weights. Collective."""
        params_P = self._flat.params_P
        self._saved_params_P.copy_(params_P)
        factor = _LOOK_AHEAD_FRACTION * self._shards.senders.count
        for region, residual_N in self._iter_residuals():
            params_P[region].sub_(residual_N, alpha=factor)

    def restore(self) -> None:
        """Restore the weights bit for bit. Local."""
        self._flat.params_P.copy_(self._saved_params_P)

    def _iter_residuals(self) -> Iterator[tuple[slice, Tensor]]:
        """Yield the sender's residuals with their slices of the model. Collective."""
        if self._sums is None and self._shards.senders.intra_comm.size > 1:
            yield from self._shards.read_shared_residuals()
            return
        for bucket, shards in enumerate(self._shards.by_bucket):
            if not shards[0].layout.max_k:
                continue  # an always dense bucket has no residual
            start = shards[0].layout.start
            stop = shards[-1].layout.stop
            own = self._shards.own.get(bucket)
            if own and self._shards.senders.intra_comm.size == 1:
                yield slice(start, stop), own.feedback.residual_N
                continue
            assert self._sums is not None
            bucket_N = self._flat.grads_P.new_empty(stop - start)
            if own:
                layout = own.shard.layout
                bucket_N[layout.start - start : layout.stop - start].copy_(own.feedback.residual_N)
            self._sums.all_gather_in_node(bucket_N)
            yield slice(start, stop), bucket_N
