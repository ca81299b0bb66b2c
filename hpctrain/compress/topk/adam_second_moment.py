"""AdamW's second moment for one gradient shard, updated locally before top-k selection.

Let g be this sender's (node's or rank's) share of the mean gradient, M the number of
senders, u the velocity of `error_feedback.py` with momentum b1, and t the number of updates
including this one. Each step computes:

    v <- b2 * v + (1 - b2) * M g²
    d = (1 - b1) / (1 - b1^t) * u / (sqrt(M v / (1 - b2^t)) + eps)

This is 1 / M of AdamW's direction for the gradient M g, so the sum over senders is the mean of
their directions. When gradients are mostly noise, M g² does not depend on the number of senders at
a fixed global batch size, so the mean v of all senders is valid after resuming with another number.

Source: Loshchilov, Hutter 2017 (arXiv 1711.05101, algorithm 2), without the weight decay, which
only acts on the parameters.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor


@dataclass(frozen=True)
class AdamHyperparams:
    """AdamW's betas and epsilon, and the number of nodes or ranks that each apply AdamW locally."""

    betas: tuple[float, float]
    """AdamW's decay rates; the first is the momentum of the update direction."""
    eps: float
    n_senders: int
    """Number of senders (nodes or ranks) that select elements independently."""


class AdamSecondMoment:
    """AdamW's running average of squared gradients, for one contiguous part of the model.

    With top-k sparsification, it turns the gradient into an AdamW update before the largest
    elements are selected. It is stored on the gradient's device.

    Args:
        scaling: AdamW's hyperparameters.
        params_N: The shard's parameters; only their length and device are used.
        updates_R: (R,) float64; number of updates so far of each parameter of the model. The
            caller increments it.
        lengths_R: (R,) number of elements of each parameter that lie in the shard.
    """

    def __init__(
        self,
        scaling: AdamHyperparams,
        params_N: Tensor,
        updates_R: np.ndarray,
        lengths_R: np.ndarray,
    ) -> None:
        self.exp_avg_sq_N = torch.zeros_like(params_N)
        """The second moment v after the last committed step."""
        self._next_N = torch.zeros_like(params_N)
        self._scaling = scaling
        self._updates_R = updates_R
        self._lengths_R = lengths_R
        self._factor_N: float | Tensor = 1.0
        self._eps_N: float | Tensor = 0.0

    def compute_bias_corrections(self) -> None:
        """Compute Adam's bias corrections for the coming optimizer step.

        They are scalars, or per-element tensors if the parameters' update counts differ.
        """
        b1, b2 = self._scaling.betas
        t_R = self._updates_R + 1.0
        # Both corrections move into the denominator: d = u / (factor * sqrt(v) + eps / first).
        first_R = (1.0 - b1) / (1.0 - b1**t_R)
        factor_R = np.sqrt(self._scaling.n_senders / (1.0 - b2**t_R)) / first_R
        self._factor_N = self._per_param_to_per_element(factor_R)
        self._eps_N = self._per_param_to_per_element(self._scaling.eps / first_R)

    def adam_direction(
        self, direction_K: Tensor, grad_K: Tensor, region: slice, *, dry_run: bool = False
    ) -> Tensor:
        """Return Adam's update direction: the momentum divided by the second moment's root.

        The result is a new tensor.

        Args:
            direction_K: The velocity u of the elements `region`.
            grad_K: The gradient g of the same elements.
            region: The elements of the shard to process.
            dry_run: Do not store the updated v for the next `commit_second_moment`.
        """
        b2 = self._scaling.betas[1]
        out = None if dry_run else self._next_N[region]
        moment_K = torch.mul(self.exp_avg_sq_N[region], b2, out=out)
        moment_K.addcmul_(grad_K, grad_K, value=(1.0 - b2) * self._scaling.n_senders)
        parts = self._factor_N, self._eps_N
        factor, eps = (part if isinstance(part, float) else part[region] for part in parts)
        root = moment_K.sqrt().mul_(factor).add_(eps)
        return torch.div(direction_K, root, out=root)

    def _per_param_to_per_element(self, values_R: np.ndarray) -> float | Tensor:
        """Repeat each parameter tensor's value, such as a bias correction, for all its elements.

        A single float is returned if all parameters in the shard have the same value.
        """
        present = values_R[self._lengths_R > 0]
        if not len(present):
            return 0.0  # the shard is empty, so any value will do
        if (present == present[0]).all():
            return float(present[0])
        return torch.from_numpy(values_R.repeat(self._lengths_R)).to(self.exp_avg_sq_N)

    def commit_second_moment(self, frozen: Sequence[slice] = ()) -> None:
        """Keep the squared-gradient average computed in this step, as the step was not skipped.

        The slices `frozen` keep their previous values.
        """
        for region in frozen:
            self._next_N[region] = self.exp_avg_sq_N[region]
        self.exp_avg_sq_N, self._next_N = self._next_N, self.exp_avg_sq_N
