"""Converts between the `state_dict()` of a transformers model and its published tensors.

transformers 5 renames, fuses and splits the tensors of some architectures when it loads them, and
`save_pretrained` converts them back. Other readers of the files know only the published form.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor

from hpctrain.params.module_state import unwrapped_state_dict

_LOADING = "transformers.core_model_loading"
"""The module with the conversions. Without it, transformers uses the published tensors itself."""


def to_published(model: Any, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return what `save_pretrained` would write if `tensors` were the model's `state_dict()`.

    The model may be on the meta device. A tensor that is only renamed stays the same object.
    """
    if not find_spec(_LOADING):
        return dict(tensors)
    omitted = set(model._keys_to_ignore_on_save or ())
    own = unwrapped_state_dict(model)
    # A user's own architecture lacks the attribute if it does not call `post_init`.
    for name, source in getattr(model, "all_tied_weights_keys", {}).items():
        is_tied = name in tensors and source in tensors and own.get(name) is own.get(source)
        # A model that was rebuilt from its config may tie what the trained one did not.
        if is_tied and (tensors[name].is_meta or torch.equal(tensors[name], tensors[source])):
            omitted.add(name)
    kept = {name: tensor for name, tensor in tensors.items() if name not in omitted}
    return dict(import_module(_LOADING).revert_weight_conversion(model, kept))


def map_published_names(model: Any) -> dict[str, str | None]:
    """Return the `state_dict()` name of each published tensor, or None if it must be computed.

    It reads no weights, so the model may be sharded.
    """
    shapes = {
        name: torch.empty(value.shape, dtype=value.dtype, device="meta")
        for name, value in unwrapped_state_dict(model).items()
        if isinstance(value, Tensor)
    }
    name_by_id = {id(tensor): name for name, tensor in shapes.items()}
    return {key: name_by_id.get(id(tensor)) for key, tensor in to_published(model, shapes).items()}


def from_published(model: Any, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Convert published tensors to entries of a model's `state_dict()`; leave others unchanged.

    `from_pretrained` cannot do this, because it builds a new model.
    """
    own = unwrapped_state_dict(model)
    if not find_spec(_LOADING) or tensors.keys() == own.keys():
        return dict(tensors)
    loading = import_module(_LOADING)
    rules = import_module("transformers.conversion_mapping").get_model_conversion_mapping(model)
    renamings = [rule for rule in rules if isinstance(rule, loading.WeightRenaming)]
    converters = [rule for rule in rules if isinstance(rule, loading.WeightConverter)]
    converter_of = {pattern: rule for rule in converters for pattern in rule.source_patterns}
    state = {}
    pending: dict[str, Any] = {}
    # Experts are stacked in the order in which they are added.
    for key in sorted(tensors, key=loading.dot_natural_key):
        name, pattern = loading.rename_source_key(
            key, renamings, converters, model.base_model_prefix, own
        )
        if name not in own:
            state[key] = tensors[key]
        elif pattern is None:
            state[name] = tensors[key]
        else:
            converter = pending.setdefault(name, copy.deepcopy(converter_of[pattern]))
            converter.add_tensor(name, key, pattern, tensors[key])
    for first_name, converter in pending.items():
        for name, value in converter.convert(first_name, model=model, config=model.config).items():
            state[name] = value[0] if isinstance(value, list) else value
    return state
