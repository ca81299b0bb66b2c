"""Add Gaussian noise to the gradient, to induce gradient diversity or for Langevin dynamics.

    g_B <- g_B + sqrt(V_t / (P n)) z        z standard normal in P dimensions
    V_t  = variance / (1 + t)^decay

With per = "sample", n is the number of samples that g_B averages. In distribution this equals
adding noise of expected squared norm V_t to each sample's gradient, since the mean of n independent
normal vectors is normal with 1/n of the variance. Taking the expectation of both terms, the
gradient diversity sum |g_i|^2 / |sum g_i|^2 over n samples becomes

    (sum |g_i|^2 + n V) / (|sum g_i|^2 + n V)

which tends to one as V grows. Larger batches then remain efficient, because there is more noise to
average out. With per = "step", n is 1 and the noise does not depend on the batch size.

z is determined by the seed, the replica and the step, so it is identical on the ranks of a replica
and needs no communication or state. It is added after the gradient has been measured and
all-reduced (`regularizers.py`). B_S in metrics.jsonl is therefore that of the data, and no batch
size policy reacts to the added noise. Each update generates P normal numbers.

Source: Yin et al. 2018, arXiv 1706.05699, on diversity-inducing mechanisms (per = "sample"; they
step along the sum over samples, we along the mean). Welling, Teh 2011, stochastic gradient Langevin
dynamics: with a fixed lr and no momentum, per = "step" and variance = 2 T P / lr samples at
temperature T; here the noise does not follow the learning rate schedule. Neelakantan et al. 2015,
arXiv 1511.06807: per = "step", decay = 0.55, variance = eta P.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import torch

from hpctrain.params.flat import FlatModel
from hpctrain.regularize.regularizers import Regularizer

if TYPE_CHECKING:
    from hpctrain.regularize.config import Noise

_RNG_STREAM = 0x6E6F697365
"""RNG stream id that separates this noise from other random numbers with the same seed and step."""


class GradientNoise(Regularizer):
    """Regularizer that adds Gaussian noise to the all-reduced gradient.

    Args:
        config: The [[regularizer]] section.
        flat: The model.
        replica_seed: A seed that is identical on the ranks of a replica.
    """

    def __init__(self, config: Noise, flat: FlatModel, replica_seed: int) -> None:
        self._config = config
        self._flat = flat
        self._seed = replica_seed
        self._last_variance: float | None = None

    @torch.no_grad()
    def adjust_gradient(self, step: int, samples: int) -> None:
        """Add this step's Gaussian noise to the flat gradient in place."""
        config = self._config
        grads_P = self._flat.grads_P
        variance = config.variance / (1.0 + step) ** config.decay
        self._last_variance = variance / (samples if config.per == "sample" else 1)
        generator = torch.Generator(grads_P.device)
        sequence = np.random.SeedSequence((_RNG_STREAM, self._seed, step))
        generator.manual_seed(int(sequence.generate_state(1, np.uint64)[0]))
        noise_P = torch.empty_like(grads_P).normal_(generator=generator)
        grads_P.add_(noise_P, alpha=(self._last_variance / len(grads_P)) ** 0.5)

    def metrics_to_log(self) -> dict[str, float]:
        """Return the expected squared norm of the last step's noise, for metrics.jsonl."""
        return {} if self._last_variance is None else {"variance": self._last_variance}
