"""The gradient diversity of per-sample gradients that are few enough to fit in one matrix."""

from __future__ import annotations

from torch import Tensor

from hpctrain.research.noise.gradient_diversity import GradientDiversity, from_sums


def gradient_diversity_of_matrix(g_ND: Tensor) -> GradientDiversity:
    """Compute the gradient diversity of an (n, d) matrix of per-sample gradients. Pure."""
    g = g_ND.double()
    sizes = [g.shape[1]]
    return from_sums(len(g), len(g), ["all"], sizes, g.square().sum()[None], g.sum(0))
