"""Warns of optimizers that resemble AdamW, but train worse behind top-k."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch

from hpctrain.exchange.base import Exchange


def describe_unreachable_momentum(
    exchange: Exchange, param_groups: Iterable[Mapping[str, Any]]
) -> str:
    """Return a warning if plain top-k precedes an optimizer with betas, or else ""."""
    name = exchange.parameter_without_adam
    if not name or not any(group.get("betas") for group in param_groups):
        return ""
    return (
        f'top-k cannot reach the momentum of "{name}", because no unmodified Adam or AdamW that '
        "hpctrain was given updates it. The run uses plain top-k, which can cost much loss. Use "
        'AdamW, or a dense exchange with wire_dtype = "int4"; rule = "plain" ends this warning'
    )


def describe_coupled_decay(exchange: Exchange, optimizers: Iterable[torch.optim.Optimizer]) -> str:
    """Return a warning if top-k precedes an Adam that adds weight decay to the gradient."""
    if not getattr(exchange, "selects", False):
        return ""
    relatives = (torch.optim.Adam, torch.optim.NAdam, torch.optim.RAdam, torch.optim.Adamax)
    for optimizer in optimizers:
        if not isinstance(optimizer, relatives) or isinstance(optimizer, torch.optim.AdamW):
            continue
        for group in optimizer.param_groups:
            if group.get("weight_decay") and not group.get("decoupled_weight_decay"):
                return (
                    f"top-k magnifies the weight_decay={group['weight_decay']:g} of "
                    f"{type(optimizer).__name__}: a weight whose gradient is not sent gets only "
                    "the decay, which Adam scales up to a large step toward zero. Use AdamW"
                )
    return ""
