"""Warns if Adam's momentum follows top-k (docs/benchmarks/slow-networks.md has the measurements).

SGD gets no warning, because a lower momentum did not help it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from hpctrain.exchange.base import Exchange

_MAX_FIRST_BETA = 0.6
"""The highest value that stayed close to dense training."""


def describe_high_momentum(exchange: Exchange, param_groups: Iterable[Mapping[str, Any]]) -> str:
    """Return a warning if an optimizer with these groups does not suit top-k, or else "". Local."""
    # Only `TopkExchange` has the attribute, and importing it would load its kernels in every run.
    if not getattr(exchange, "sparsifies_most_gradients", False):
        return ""
    betas = [float(group["betas"][0] or 0.0) for group in param_groups if group.get("betas")]
    beta = max(betas, default=0.0)
    if beta <= _MAX_FIRST_BETA:
        return ""
    return (
        f"top-k's error feedback delays gradients, and the optimizer's first beta of {beta:g} "
        "delays them again, which can cost a transformer much loss. Try a first beta of 0.3, with "
        "a warm-up of a fifth of the run, dense training's learning rate and a density of 0.02. "
        "Compare both, because some models need their momentum"
    )
