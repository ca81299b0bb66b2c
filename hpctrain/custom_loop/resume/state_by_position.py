"""Refuses a resume if layers were reordered and some saved state depends on their order.

Modules and optimizers are restored by name. The flat vectors of a gradient exchange or a
synchronization rule, and lists of weights in the script's own objects, are restored by position.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping

from torch import Tensor

from hpctrain.custom_loop.resume.optimizer_state import NAMES_KEY
from hpctrain.errors import ConfigError
from hpctrain.state import CONTENT, State


def refuse(
    parts: Mapping[str, State],
    modules: Collection[str],
    parameters: Mapping[str, Tensor],
    reordering: str,
) -> None:
    """Raise `ConfigError` if a component holds state for the parameters by position.

    Args:
        parts: The components of the checkpoint.
        modules: The names of the components that are modules.
        parameters: The modules' parameters, by "MODULE/PARAMETER".
        reordering: Says which layers have changed places.
    """
    for name, state in parts.items():
        if name not in modules and _is_by_position(name, state, parameters):
            raise ConfigError(
                f"{reordering}, and {name.removesuffix('.0')} keeps its state by position. Define "
                "the layers in the earlier order"
            )


def _is_by_position(name: str, state: State, parameters: Mapping[str, Tensor]) -> bool:
    if name.startswith(("exchange.", "sync.")):
        return _method_has_flat_vector(state, parameters)
    if NAMES_KEY in state.counters:
        return _optimizer_trains_copies(state, parameters)
    return _object_lists_weights(state, parameters)


def _method_has_flat_vector(state: State, parameters: Mapping[str, Tensor]) -> bool:
    # A rule has small tensors too, such as its count of rounds.
    tensors = state.tensors.values()
    return any(placed.pieces or placed.shape.numel() >= len(parameters) for placed in tensors)


def _optimizer_trains_copies(state: State, parameters: Mapping[str, Tensor]) -> bool:
    names_per_optimizer = json.loads(str(state.counters[NAMES_KEY]))
    if all(None not in names for names in names_per_optimizer):
        return False
    shapes = [placed.shape for key, placed in state.tensors.items() if key.startswith("param.")]
    return _are_weights(shapes, parameters)


def _object_lists_weights(state: State, parameters: Mapping[str, Tensor]) -> bool:
    content = str(state.counters.get(CONTENT, ""))
    # An object whose state mentions a parameter's name, without "MODULE/", is restored by name.
    if not content or any(key.partition("/")[2] in content for key in parameters):
        return False
    shapes = [placed.shape for placed in state.tensors.values()]
    return _are_weights(shapes, parameters)


def _are_weights(shapes: Collection[object], parameters: Mapping[str, Tensor]) -> bool:
    """Return True if several tensors have the shapes of parameters that are not scalars."""
    known = {parameter.shape for parameter in parameters.values() if parameter.dim()}
    return sum(shape in known for shape in shapes) > 1
