"""Builds a user-defined model from `kind = "package.module:function"`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from torch import nn
from torch.nn.parameter import is_lazy

from hpctrain.config_base import import_user_function
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError
from hpctrain.models.hugging_face import find_hf_models
from hpctrain.models.pretrained import (
    check_language_models,
    load_pretrained_model,
    switch_off_kv_cache,
)
from hpctrain.models.training_modes import switch_hf_models_to_training

if TYPE_CHECKING:
    from hpctrain.models.config import CustomModel


def make_custom_model(config: CustomModel, spec: Spec, *, is_new_run: bool = True) -> nn.Module:
    """Create a model by calling the user's own function, and validate the result. Local.

    The function receives `spec`, the description of the dataset's shapes and task. A run that has
    begun gets the checks and modes of release 0.6.0, whose checkpoints do not record the modes.

    Raises:
        ConfigError: The function cannot be imported or rejects the arguments, or its result is not
            a module, has uninitialized lazy layers or does not fit the data.
    """
    if config.uses_from_pretrained:
        module = load_pretrained_model(config)
    else:
        build = import_user_function("model", config.kind, spec, **config.args)
        module = build(spec, **config.args)
    if not isinstance(module, nn.Module):
        raise ConfigError(
            f'model.kind = "{config.kind}" returned {type(module).__name__}; '
            "it must return a torch.nn.Module."
        )
    if any(map(is_lazy, module.parameters())):
        raise ConfigError(
            f'model.kind = "{config.kind}" returned a module with lazy layers, whose sizes are '
            "not known yet; let the function call it once, on torch.zeros(2, *spec.input_shape)"
        )
    if is_new_run and find_hf_models(module):
        check_language_models(module, spec, is_loaded=config.uses_from_pretrained)
        switch_hf_models_to_training(module)
    elif config.uses_from_pretrained:
        check_language_models(module, spec, is_loaded=True)
        module.train()
    switch_off_kv_cache(module)
    return module
