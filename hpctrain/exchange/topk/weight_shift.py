"""Shifts the weights by the updates that top-k has not sent yet, while a gradient is computed.

It applies to AdamW with gives = "update". With M senders, the shift is half of this sender's
residual, times M:

    w_m = w - M / 2 * residual_m

A gradient evaluated at w would ignore the updates that its own sender has computed but not sent,
and repeat them. Source: step-ahead partial error feedback (openreview.net/forum?id=ejnVWfknCm),
after Xu, Huo, Huang 2020, who apply the full residual.
"""

from __future__ import annotations

from hpctrain.exchange.topk.gradient_shards import GradientShards
from hpctrain.params.flat import FlatModel

_LOOK_AHEAD_FRACTION = 0.5


class WeightShift:
    """Shifts a model's weights, and keeps a (P,) copy from which it restores them."""

    def __init__(self, flat: FlatModel, shards: GradientShards) -> None:
        self._flat = flat
        self._shards = shards
        self._saved_params_P = flat.params_P.clone()

    def shift(self) -> None:
        """Subtract the sender's share of its residual from the weights. Collective."""
        params_P = self._flat.params_P
        self._saved_params_P.copy_(params_P)
        factor = _LOOK_AHEAD_FRACTION * self._shards.senders.count
        for region, residual_N in self._shards.iter_residuals():
            params_P[region].sub_(residual_N, alpha=factor)

    def restore(self) -> None:
        """Restore the weights bit for bit. Local."""
        self._flat.params_P.copy_(self._saved_params_P)
