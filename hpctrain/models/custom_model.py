"""A user's own model: `kind = "package.module:function"`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from torch import nn
from torch.nn.parameter import is_lazy

from hpctrain.config_base import load_function
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError
from hpctrain.models.pretrained import load_pretrained, prepare_pretrained

if TYPE_CHECKING:
    from hpctrain.models.config import CustomModel


def make_model(table: CustomModel, spec: Spec) -> nn.Module:
    """What the user's function returns for `spec`. Local.

    Raises:
        ConfigError: the module or function is missing, the arguments do not fit, or what it
            returned is not a module.
    """
    if table.pretrained:
        module = load_pretrained(table)
    else:
        module = load_function("model", table.kind, spec, **table.args)(spec, **table.args)
    if not isinstance(module, nn.Module):
        raise ConfigError(
            f'model.kind = "{table.kind}" returned {type(module).__name__}; '
            "it must return a torch.nn.Module."
        )
    if any(map(is_lazy, module.parameters())):
        raise ConfigError(
            f'model.kind = "{table.kind}" returned a module with lazy layers, whose sizes are '
            "not known yet; let the function call it once, on torch.zeros(2, *spec.input_shape)"
        )
    if table.pretrained:
        prepare_pretrained(module, spec)
    return module
