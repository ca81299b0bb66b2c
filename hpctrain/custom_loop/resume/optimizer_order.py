"""Matches a saved optimizer state to parameters by name, where torch would match by position.

A script may build its optimizer in another order at a resume, because its layers have changed
places or because it iterates over a set. Every function is local.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from hpctrain.errors import ConfigError

_BY_PARAMETER = ("params", "param_names")
"""The entries of a parameter group that are not settings."""
_REMEDY = "Give the optimizer its parameters in the earlier order"


def match_by_name(
    saved_names: Sequence[str | None], parameters: Sequence[Tensor], named: Mapping[str, Tensor]
) -> list[int]:
    """Return the position that each of an optimizer's parameters had in a checkpoint.

    Parameters without a name keep their order among themselves.

    Args:
        saved_names: The name of each parameter in the checkpoint, or None.
        parameters: The optimizer's parameters now.
        named: The parameters of all tracked modules by name.

    Raises:
        ConfigError: The optimizer has trained a parameter that it does not have now.
    """
    if len(saved_names) != len(parameters):
        return list(range(len(parameters)))  # loading then reports the sizes of the groups
    held = set(map(id, parameters))
    places: dict[int, list[int]] = {}  # a list, since a group may hold a parameter twice
    unnamed = []
    for position, name in enumerate(saved_names):
        if name is None or name not in named:
            unnamed.append(position)
        elif id(named[name]) in held:
            places.setdefault(id(named[name]), []).append(position)
        else:
            _, _, short_name = name.partition("/")
            raise ConfigError(f"it trained {short_name}, and now trains another parameter instead")
    positions = []
    for parameter in parameters:
        candidates = places.get(id(parameter)) or unnamed
        positions.append(candidates.pop(0))
    return positions


def reorder_state_dict(state: Any, optimizer: Any, positions: Sequence[int]) -> Any:
    """Return a saved `state_dict()` whose groups list the parameters in the optimizer's order.

    The groups' settings stay in their places, as do those that a scheduler keeps for each group.

    Args:
        state: The saved `state_dict()`.
        optimizer: The optimizer that will load it.
        positions: The result of `match_by_name`.

    Raises:
        ConfigError: The state has a form of its own, or a parameter would get other settings.
    """
    has_same_order = list(positions) == sorted(positions)
    if has_same_order:
        return state
    if not (isinstance(state, dict) and state.keys() == {"state", "param_groups"}):
        raise ConfigError(
            f"its parameters are in another order, and {type(optimizer).__name__} keeps state that "
            f"cannot be matched by name. {_REMEDY}"
        )
    saved_groups = state["param_groups"]
    if len(saved_groups) != len(optimizer.param_groups):
        return state  # loading then reports the sizes of the groups
    # For each saved position: its group, and its place in that group.
    origins = [(group, place) for group in saved_groups for place in range(len(group["params"]))]
    remaining = iter(positions)
    groups = []
    for number, (saved, now) in enumerate(zip(saved_groups, optimizer.param_groups, strict=True)):
        members = [origins[next(remaining)] for _ in now["params"]]
        if any(_settings(origin) != _settings(saved) for origin, _ in members):
            raise ConfigError(
                f"its groups are in another order, or group {number} has parameters of a group "
                f"with other settings. {_REMEDY}"
            )
        group = dict(saved)
        for key in saved.keys() & _BY_PARAMETER:
            group[key] = [origin[key][place] for origin, place in members]
        groups.append(group)
    return state | {"param_groups": groups}


def _settings(group: Mapping[str, Any]) -> dict[str, str]:
    """Return a group's settings as text, which can be compared even if a value is a tensor."""
    return {key: repr(value) for key, value in group.items() if key not in _BY_PARAMETER}
