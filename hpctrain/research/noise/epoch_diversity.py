"""DiveBatch's biased estimator of gradient diversity, accumulated over one epoch.

    num  += sum of |g_i|² over the batch
    vec_P += batch size x mean gradient of the batch
    n Delta_hat = n num / |vec_P|²                       at the end of an epoch of n samples

Each g_i is computed at the parameters of its own step, so this is not B_S at any one point. For
plain SGD with an unscaled learning rate lr, vec_P telescopes:

    vec_P = batch / lr x (parameters at the start - parameters at the end)

The denominator is thus the distance moved in the epoch, whatever the reason. If the parameters
fluctuate around a minimum they move little, and the estimate is far too large, the more so for a
larger lr. If the mean gradient shrinks during the epoch, the estimate is too small for the final
parameters.

Source: Chen, Wang, Sundaram, "DiveBatch", 2025, arXiv 2509.16173, and their released code.
Deliberate differences: a batch's mean gradient is weighted by its size, which changes nothing for
equal batches and follows the definition for a shorter last one; no 1e-10 is added to the
denominator (no movement gives inf); sums are float64.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from hpctrain.state import Placed, State


class EpochDiversity:
    """Accumulates DiveBatch's gradient diversity estimate over the steps of one epoch.

    It implements `Stateful` and holds P float64 numbers. Its inputs must be identical on all ranks.
    At the end of an epoch call `b_s()`, then `reset()`.

    Args:
        n_params: P, the number of model parameters.
        device: The device of the mean gradients.
    """

    def __init__(self, n_params: int, device: torch.device | None = None) -> None:
        self.vec_P = torch.zeros(n_params, dtype=torch.float64, device=device)
        self.sum_sq = 0.0
        self.samples = 0

    def add(self, sum_sq: float, samples: int, mean_grad_P: Tensor) -> None:
        """Add one step's gradient and squared norms to the epoch's gradient diversity estimate.

        Args:
            sum_sq: sum_i |g_i|² over the step's samples, at the step's parameters.
            samples: Number of those samples, over all ranks.
            mean_grad_P: (P,) their mean gradient, before clipping and weight decay.
        """
        self.vec_P.add_(mean_grad_P, alpha=samples)
        self.sum_sq += sum_sq
        self.samples += samples

    def b_s(self) -> float:
        """Return DiveBatch's estimate of the largest useful batch size, since the last reset.

        This biased bound, n Delta_hat, is the number of samples times their gradient diversity.

        It is inf if the gradients sum to zero, and NaN if nothing was added.
        """
        norm_sq = float(self.vec_P @ self.vec_P)
        if norm_sq == 0.0:
            return math.inf if self.sum_sq > 0.0 else math.nan
        return self.samples * self.sum_sq / norm_sq

    def reset(self) -> None:
        """Clear the accumulated gradients and squared gradient norms to start a new epoch."""
        self.vec_P.zero_()
        self.sum_sq = 0.0
        self.samples = 0

    def state(self) -> State:
        """Return the gradients and squared norms summed so far in this epoch, to checkpoint."""
        counters = {"sum_sq": self.sum_sq, "samples": self.samples}
        return State({"vec_P": Placed(self.vec_P)}, dict(counters))

    def load_state(self, state: State) -> None:
        """Restore the epoch's summed gradients and squared gradient norms from a checkpoint."""
        self.vec_P.copy_(state.tensors["vec_P"].tensor)
        self.sum_sq = float(state.counters["sum_sq"] or 0.0)
        self.samples = int(state.counters["samples"] or 0)
