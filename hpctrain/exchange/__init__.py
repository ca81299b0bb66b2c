"""Gradient exchanges: how the ranks combine their gradients at every step (`[exchange]`).

    dense_allreduce.py      bucketed all-reduce during backward, as in DDP
    int4_allreduce.py       the same in 4 bits per element, with error feedback
    topk/                   top-k sparsification; it selects in hpctrain/compress/topk/select.py

PowerSGD and the other exchanges are in `research/exchange/`.

To add an exchange, subclass `Exchange` (base.py); research/exchange/delayed_allreduce.py is a short
example. Then add its configuration class to config.py, and its case to builders/exchange.py.
docs/development/add-a-method.md has the details.
"""

from __future__ import annotations

from hpctrain.exchange.config import (
    Auto,
    Delayed,
    Dense,
    ExchangeConfig,
    ExchangeTable,
    NoExchange,
    PowerSgd,
    Quantize,
    Topk,
)

__all__ = [
    "Auto",
    "Delayed",
    "Dense",
    "ExchangeConfig",
    "ExchangeTable",
    "NoExchange",
    "PowerSgd",
    "Quantize",
    "Topk",
]
