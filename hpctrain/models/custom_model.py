"""Builds a user-defined model from `kind = "package.module:function"`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from torch import nn
from torch.nn.parameter import is_lazy

from hpctrain.config_base import import_user_function
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError
from hpctrain.models.pretrained import load_pretrained_model, prepare_pretrained_model

if TYPE_CHECKING:
    from hpctrain.models.config import CustomModel


def make_custom_model(config: CustomModel, spec: Spec) -> nn.Module:
    """Create a model by calling the user's own function, and validate the result. Local.

    The function receives `spec`, the description of the dataset's shapes and task.

    Raises:
        ConfigError: The function cannot be imported or rejects the arguments, or its result is not
            a module or has uninitialized lazy layers.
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
    if config.uses_from_pretrained:
        prepare_pretrained_model(module, spec)
    return module
