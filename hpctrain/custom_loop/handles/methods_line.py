"""Prints the line that confirms to a script's user which methods are in effect."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hpctrain.config_base import Table
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel
from hpctrain.errors import warn_user


def confirm_methods(
    model: CheckpointedModel | None, measurement: Mapping[str, Any], n_ranks: int
) -> None:
    """Print a model's exchange and rules, `batch=` and `diversity=`, if there are any."""
    parts = []
    if model and model.exchange_config:
        parts.append(f"exchange {_as_call(model.exchange_config)}")
    if model and model.synchronizer:
        parts.append(f"sync {describe_rules(model)}")
    if model and model.replicas:
        parts.append(f"{model.replicas.n_replicas} replica(s)")
    if batch := measurement.get("batch"):
        parts.append(f"batch {_as_call(batch)}")
    if measurement.get("diversity"):
        parts.append("gradient diversity")
    if parts:
        warn_user(f"methods on {n_ranks} rank(s): {'; '.join(parts)}")


def describe_rules(model: CheckpointedModel) -> str:
    """Return a model's rules with the settings that they use now, or "" without rules."""
    if model.synchronizer is None:
        return ""
    rules = model.synchronizer.rules.resolve(model.rule_configs)
    return ", ".join(rule.describe() for rule in rules)


def _as_call(config: Table) -> str:
    """Return a method as a script writes it, such as `Dense(wire_dtype='int4')`."""
    changed = config.model_dump(exclude_defaults=True, exclude={"kind"})
    arguments = ", ".join(f"{name}={value!r}" for name, value in changed.items())
    return f"{type(config).__name__}({arguments})"
