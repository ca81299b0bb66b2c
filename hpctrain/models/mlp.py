"""Multi-layer perceptron on the flattened inputs."""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING

import torch
from torch import nn

from hpctrain.data.spec import Spec

if TYPE_CHECKING:
    from hpctrain.models.config import Mlp

_ACTIVATIONS: dict[str, type[nn.Module]] = {"relu": nn.ReLU, "tanh": nn.Tanh, "gelu": nn.GELU}


def make_mlp(config: Mlp, spec: Spec) -> nn.Module:
    """Build the multi-layer perceptron, which maps (B, *input_shape) to (B, n_outputs)."""
    layers: OrderedDict[str, nn.Module] = OrderedDict(flatten=nn.Flatten())
    width = torch.Size(spec.input_shape).numel()
    for depth, next_width in enumerate(config.widths, start=1):
        layers[f"hidden{depth}"] = nn.Linear(width, next_width)
        layers[f"{config.activation}{depth}"] = _ACTIVATIONS[config.activation]()
        if config.dropout > 0.0:
            layers[f"dropout{depth}"] = nn.Dropout(config.dropout)
        width = next_width
    layers["head"] = nn.Linear(width, spec.n_outputs)
    return nn.Sequential(layers)
