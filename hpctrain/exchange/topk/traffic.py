"""Counts the elements and bytes that a step of top-k sends, for metrics.jsonl."""

from __future__ import annotations

import math
from collections.abc import Sequence

from hpctrain.compress.int4.levels import CHUNK, CODE_BYTES, SCALE_BYTES
from hpctrain.exchange.topk.gradient_shards import (
    BucketMode,
    GradientShards,
    TopkStepStats,
    ring_allreduce_bytes,
)

_INT4_SHARE = (SCALE_BYTES + CODE_BYTES) / (4 * CHUNK)
"""The bytes of a quantized vector, as a share of its bytes in float32."""
_BFLOAT16_SHARE = 0.5


class TrafficMetrics:
    """Counts again only if a step's choices differ from the last one's. Local."""

    def __init__(self, shards: GradientShards, n_params: int) -> None:
        self._shards = shards
        self._n_params = n_params
        self._choices: object = None
        self._traffic: dict[str, float] = {}

    def measure(
        self, modes: Sequence[BucketMode], n_factors: int, stats: TopkStepStats
    ) -> dict[str, float]:
        """Return the share of elements sent, the bytes, the norm of the residuals, and xi.

        Args:
            modes: How each bucket was summed.
            n_factors: The number of elements in the low-rank factors.
            stats: The step's outcome.
        """
        counts = [shard.k for shards in self._shards.by_bucket for shard in shards]
        choices = tuple(modes), n_factors, counts, self._shards.config
        if choices != self._choices:
            self._choices = choices
            self._traffic = self._count_traffic(modes, n_factors)
        metrics = dict(self._traffic)
        # NaN marks a value that this step did not measure.
        if not math.isnan(stats.residual_sq):
            metrics["residual_norm"] = math.sqrt(stats.residual_sq)
        if not math.isnan(stats.xi):
            metrics["xi"] = stats.xi
        return metrics

    def _count_traffic(self, modes: Sequence[BucketMode], n_factors: int) -> dict[str, float]:
        collective = self._shards.collective
        coding = self._shards.config.coding
        sent_elements = 0
        sent_bytes = _BFLOAT16_SHARE * ring_allreduce_bytes(n_factors, collective.n_senders)
        between = round(_BFLOAT16_SHARE * collective.bytes_between_groups(n_factors, coding, 0))
        for shards, mode in zip(self._shards.by_bucket, modes, strict=True):
            share = _INT4_SHARE if mode == "quantized" else 1
            for shard in shards:
                n = shard.layout.numel
                k = shard.k if mode == "sparse" else 0
                if mode == "sparse":
                    sent_elements += k
                    sent_bytes += collective.sent_bytes(coding, k)
                else:
                    sent_elements += n
                    sent_bytes += share * ring_allreduce_bytes(n, collective.n_senders)
                between += round(share * collective.bytes_between_groups(n, coding, k))

        metrics = {"density": sent_elements / self._n_params, "bytes_formula": sent_bytes}
        if collective.has_leaders:
            metrics["bytes_between_groups"] = between
        return metrics
