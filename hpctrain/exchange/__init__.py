"""How gradients are combined at every step: table `[exchange]`, one file per `kind`."""

from __future__ import annotations

from hpctrain.exchange.config import (
    Auto,
    Delayed,
    Dense,
    ExchangeConfig,
    ExchangeTable,
    NoExchange,
    PowerSgd,
    Quantise,
    Topk,
)

__all__ = [
    "ExchangeTable",
    "Auto",
    "Delayed",
    "Dense",
    "ExchangeConfig",
    "NoExchange",
    "PowerSgd",
    "Quantise",
    "Topk",
]
