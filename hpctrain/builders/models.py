"""Builds the model that the [model] section describes."""

from __future__ import annotations

from typing import cast

from torch import nn

from hpctrain.data.spec import Spec
from hpctrain.models.config import (
    Cnn,
    CustomModel,
    Gpt,
    Logistic,
    Mlp,
    ModelConfig,
    ModelTable,
    Resnet20,
    Unet,
)


def build_module(config: ModelConfig, spec: Spec, *, is_new_run: bool = True) -> nn.Module:
    """Create the module for the dataset that `spec` describes, from torch's global seed. Local.

    Args:
        config: The [model] section.
        spec: The shapes and the task of the data.
        is_new_run: False skips the checks and the mode changes that a user's model gets only at
            the start of a run.

    Raises:
        ConfigError: The model does not fit the data, or the user's function cannot be used.
    """
    if hasattr(config, "build"):
        return cast("nn.Module", config.build(spec))
    if isinstance(config, ModelTable):
        config.require_fit(spec)

    match config:
        case Logistic():
            from hpctrain.models.logistic import make_logistic

            return make_logistic(config, spec)
        case Mlp():
            from hpctrain.models.mlp import make_mlp

            return make_mlp(config, spec)
        case Cnn():
            from hpctrain.models.cnn import make_cnn

            return make_cnn(config, spec)
        case Resnet20():
            from hpctrain.models.resnet20 import make_resnet20

            return make_resnet20(config, spec)
        case Unet():
            from hpctrain.models.unet import UnetModule

            return UnetModule(config.channels, spec)
        case Gpt():
            from hpctrain.models.gpt import make_gpt

            return make_gpt(config, spec)
        case CustomModel():
            from hpctrain.models.custom_model import make_custom_model
            from hpctrain.models.named_data import fit_config_to_data

            module = make_custom_model(config, spec, is_new_run=is_new_run)
            fit_config_to_data(module, spec)
            return module
