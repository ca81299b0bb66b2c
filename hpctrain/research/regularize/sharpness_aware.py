"""Sharpness-aware minimization (SAM): compute the gradient at perturbed parameters.

    ascent:   e = rho * g / |g|,  g the gradient at w of this rank's local batch
    average:  e = rho * z / sqrt(P),  z standard normal, identical on the ranks of a replica
    w <- w - lr * (gradient at w + e)

"ascent" minimizes the worst loss in a neighborhood and costs a second forward and backward pass.
"average" minimizes the mean loss in a neighborhood and costs only the random numbers. rho is the
norm of e (its root mean square for "average"). The logged loss is the loss at w + e.

Source: Foret et al. 2021, arXiv 2010.01412, algorithm 1 with m = batch_local (ascent; each rank has
its own e, as in the paper's distributed experiments); Zhu et al. 2023, arXiv 2306.02913, theorem 1:
decentralized SGD is the average form with the replicas' own covariance in place of rho^2 / P.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from hpctrain.params.flat import FlatModel
from hpctrain.regularize.regularizers import Regularizer

if TYPE_CHECKING:
    from hpctrain.regularize.config import Sam

_SEED_STRIDE = 1_000_003
"""Multiplies a replica's seed before the step is added, to keep the replicas' seeds apart."""


class SharpnessAwarePerturbation(Regularizer):
    """Perturbs the parameters while the gradient is computed, for sharpness-aware training.

    Args:
        config: The [[regularizer]] section.
        flat: The model.
        replica_seed: A seed that is identical on the ranks of a replica.
    """

    def __init__(self, config: Sam, flat: FlatModel, replica_seed: int) -> None:
        self._config = config
        self._flat = flat
        self._seed = replica_seed
        self._saved_P: Tensor | None = None

    @torch.no_grad()
    def perturb(self, step: int, gradient: Callable[[], None]) -> None:
        """Save the parameters, then move them by rho along the gradient or a random direction.

        Args:
            step: This rank's step, which seeds the random direction.
            gradient: Adds this rank's gradient to the flat gradient. Only "ascent" calls it, and
                zeroes the flat gradient afterwards.
        """
        params_P = self._flat.params_P
        self._saved_P = params_P.clone()
        if self._config.form == "average":
            generator = torch.Generator(params_P.device)
            generator.manual_seed((self._seed * _SEED_STRIDE + step) % 2**63)
            noise_P = torch.empty_like(params_P).normal_(generator=generator)
            params_P.add_(noise_P, alpha=self._config.rho / len(params_P) ** 0.5)
            return
        with torch.enable_grad():
            gradient()
        norm = self._flat.grad_norm()
        if norm > 0.0:
            params_P.add_(self._flat.grads_P, alpha=self._config.rho / norm)
        self._flat.zero_grad()

    @torch.no_grad()
    def restore(self) -> None:
        """Restore the parameters that were saved before the perturbation."""
        assert self._saved_P is not None
        self._flat.params_P.copy_(self._saved_P)
