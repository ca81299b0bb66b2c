"""Warns if top-k cannot apply `adam_rule.py` to an optimizer that resembles Adam."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from hpctrain.exchange.base import Exchange


def describe_unreachable_momentum(
    exchange: Exchange, param_groups: Iterable[Mapping[str, Any]]
) -> str:
    """Return a warning if plain top-k precedes an optimizer with betas, or else "". Local."""
    name = exchange.parameter_without_adam
    if not name or not any(group.get("betas") for group in param_groups):
        return ""
    return (
        f'top-k cannot reach the momentum of "{name}", because no unmodified Adam or AdamW that '
        "hpctrain was given updates it. The run uses plain top-k, which can cost much loss. Use "
        'AdamW, or a dense exchange with wire_dtype = "int4"; rule = "plain" ends this warning'
    )
