"""Linear models: logistic regression, softmax regression, least squares.

    outputs_B = inputs_B · weight + bias

Two classes have one output, the log-odds of class 1, and the binary cross-entropy, which is convex
in the parameters; with `weight_decay` of the SGD optimizer as l2 term it is strongly convex. More
classes have one output each and the softmax cross-entropy. Regression minimizes
½‖outputs - targets‖² (`models/loss.py`). All parameters start at zero, whatever the seed.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING

import torch
from torch import nn

from hpctrain.data.spec import Spec

if TYPE_CHECKING:
    from hpctrain.models.config import Logistic


def make_logistic(config: Logistic, spec: Spec) -> nn.Module:
    """Build a zero-initialized linear model; binary classification gets one output."""
    binary = spec.task == "classification" and spec.n_outputs == 2
    binary = binary and spec.ignore_index is None  # ignore_index needs the softmax loss
    n_inputs = torch.Size(spec.input_shape).numel()
    linear = nn.Linear(n_inputs, 1 if binary else spec.n_outputs, bias=config.bias)
    for parameter in linear.parameters():
        nn.init.zeros_(parameter)
    return nn.Sequential(OrderedDict(flatten=nn.Flatten(), linear=linear))
