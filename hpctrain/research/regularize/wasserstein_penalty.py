"""Wasserstein regularization: keep each layer's values close to their initial distribution.

    R = sum over parameters of W2^2,   W2^2 = 1/d * sum over i of (w_(i) - w0_(i))^2
    the loss is increased by strength * R

w_(i) is the i-th smallest of a parameter's d values, and w0_(i) the i-th smallest initial value. In
one dimension, the squared 2-Wasserstein distance between two samples of equal size is the mean
squared difference of their sorted values. The gradient for the i-th smallest value is 2/d (w_(i) -
w0_(i)). Any permutation of the initial values costs nothing, so this constrains a network less than
a pull towards the initial weights. A parameter that starts constant, such as a norm layer's scale,
is pulled towards that constant. Because of the 1/d, a strength of d pulls as hard as an L2 term of
weight one.

The gradient of R is added once after the gradient exchange (`regularizers.py`), so it affects
neither the logged loss nor the measured noise. Each update sorts every parameter, O(P log P) for
any batch size. The state is one copy of the parameters, which checkpoints include.

Source: Lewandowski, Kumar, Schuurmans, Gyorgy, Machado 2024, arXiv 2406.06811 version 1, section 4
(version 2 omits it). Each parameter tensor, weight or bias, is sorted separately. In a warm start,
the loaded parameters are the initial values.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from hpctrain.errors import ConfigError
from hpctrain.params.flat import FlatModel
from hpctrain.regularize.regularizers import Regularizer
from hpctrain.state import Placed, State

if TYPE_CHECKING:
    from hpctrain.regularize.config import Wasserstein


class WassersteinPenalty(Regularizer):
    """Regularizer that penalizes each parameter's drift from its initial distribution.

    Args:
        config: The [[regularizer]] section.
        flat: The model at its initial parameters.
    """

    def __init__(self, config: Wasserstein, flat: FlatModel) -> None:
        flat.refuse_complex("the wasserstein regularizer", "Remove this [[regularizer]] section")
        self._config = config
        self._flat = flat
        self._initial_P = torch.cat([flat.params_P[span].sort().values for span in flat.slices])
        self._last_penalty: Tensor | None = None

    @torch.no_grad()
    def adjust_gradient(self, step: int, samples: int) -> None:
        """Add the gradient of the Wasserstein penalty to the flat gradient in place."""
        strength = self._config.strength
        total = self._flat.params_P.new_zeros(())
        for span in self._flat.slices:
            values_D = self._flat.params_P[span]
            order_D = fast_argsort(values_D)
            diff_D = values_D[order_D] - self._initial_P[span]
            total = total + diff_D.square().mean()
            scale = 2.0 * strength / len(diff_D)
            self._flat.grads_P[span].index_add_(0, order_D, diff_D, alpha=scale)
        self._last_penalty = strength * total

    def metrics_to_log(self) -> dict[str, float]:
        """Return the weighted Wasserstein penalty before the last update, for metrics.jsonl."""
        return {} if self._last_penalty is None else {"penalty": float(self._last_penalty)}

    def state(self) -> State:
        """Return each parameter's sorted initial values, which are identical on all ranks."""
        pairs = zip(self._flat.names, self._flat.slices, strict=True)
        return State({f"sorted.{name}": Placed(self._initial_P[span]) for name, span in pairs})

    def load_state(self, state: State) -> None:
        """Restore the sorted initial values from a checkpoint.

        Raises:
            ConfigError: the checkpoint's values belong to another model.
        """
        tensors = self.state().tensors
        if tensors.keys() != state.tensors.keys():
            raise ConfigError(
                "the checkpoint does not have the initial values of this model's parameters that "
                "the wasserstein regularizer compares with. Resume with the [[regularizer]] and "
                "[model] tables the run was started with"
            )
        for name, placed in tensors.items():
            placed.tensor.copy_(state.tensors[name].tensor)


def fast_argsort(values_D: Tensor) -> Tensor:
    """Return the (D,) int64 indices that sort the values in ascending order. Pure."""
    if values_D.device.type == "cpu":  # NumPy's sort is vectorized, five times as fast as torch's.
        return torch.from_numpy(np.argsort(values_D.numpy()))
    return values_D.argsort(stable=True)
