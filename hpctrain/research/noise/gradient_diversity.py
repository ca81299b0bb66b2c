"""Exact gradient diversity, computed from per-sample gradients at one set of parameters.

    g_i        gradient of sample i's loss, i = 1..n
    Delta_S    sum_i |g_i|² / |sum_i g_i|²                  gradient diversity
    B_S        n Delta_S = 1 + s2 / mu2                     bound on the batch size
    mu2, s2    |mean of g_i|², and the trace of the covariance of the g_i (divided by n)

1 <= B_S <= inf. It is 1 if all gradients are equal, n if they are orthogonal, and larger if they
cancel, as they do near a minimum. Mini-batch SGD that sums gradients (that is, scales the learning
rate linearly with the batch size) matches serial SGD per sample up to a batch size of delta B_S +
1, at (1 + delta / 2) times its error.

On m samples drawn without replacement the same sums are biased: m Delta never exceeds about m. So
we use

    S2  = (sum |g_i|² - m |gbar|²) / (m - 1)                unbiased
    mu2 = |gbar|² - S2 (1/m - 1/n)                          unbiased, may be negative
    s2  = S2 (n - 1) / n

which are the exact values if m = n.

Source: D. Yin, A. Pananjady, M. Lam, D. Papailiopoulos, K. Ramchandran, P. Bartlett, "Gradient
diversity: a key ingredient for scalable distributed learning", AISTATS 2018, arXiv 1706.05699,
definitions 1 and 2 and theorem 1. The correction for m < n is not theirs; it is the usual finite
population correction.

Some papers use the name gradient diversity for a different quantity; see `effective_rank`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(frozen=True)
class PerSampleGradientStats:
    """Statistics of per-sample gradients, from which their variance and diversity follow.

    They are sums over m of a dataset's n samples, for one layer or for the whole model.
    """

    samples: int
    """Number m of samples whose gradients were measured."""
    population: int
    """Number n of samples in the full dataset."""
    sum_sq: float
    """Sum of the squared gradient norms, sum_i |g_i|², over the measured samples."""
    sum_norm_sq: float
    """Squared norm of the summed gradient, |sum_i g_i|², over the measured samples."""

    def __post_init__(self) -> None:
        if not 2 <= self.samples <= self.population:
            raise ValueError(
                f"diversity needs 2 samples or more out of {self.population}; got {self.samples}"
            )

    @property
    def s2(self) -> float:
        """Per-sample gradient variance (trace of the covariance) over the full dataset."""
        m = self.samples
        n = self.population
        sample_variance = (self.sum_sq - self.sum_norm_sq / m) / (m - 1)
        return max(sample_variance, 0.0) * (n - 1) / n

    @property
    def noise(self) -> float:
        """Expected sampling error in the squared norm of the measured mean gradient.

        It comes from measuring only a subset of the dataset, and is 0 if all samples were used.
        """
        m = self.samples
        n = self.population
        return 0.0 if m == n else self.s2 * n / (n - 1) * (1.0 / m - 1.0 / n)

    @property
    def mu2(self) -> float:
        """Unbiased estimate of the squared norm of the full-dataset gradient; may be negative."""
        return self.sum_norm_sq / self.samples**2 - self.noise

    @property
    def resolved(self) -> bool:
        """True if the measured mean gradient stands out from the sampling noise.

        That holds if at least half of its squared norm is signal, or if all samples were measured.
        """
        return self.samples == self.population or self.mu2 >= self.noise

    @property
    def b_s(self) -> float:
        """The batch size up to which SGD scales well: dataset size times gradient diversity.

        This is the bound B_S = n Delta_S.

        If not `resolved`, it is an underestimate that uses the uncorrected |gbar|². It is inf if
        the gradients cancel, and NaN if all are zero.
        """
        mean_sq = self.mu2 if self.resolved else self.mu2 + self.noise
        return _safe_divide(self.s2, mean_sq) + 1.0

    @property
    def delta_s(self) -> float:
        """Gradient diversity of the full dataset: how much its per-sample gradients differ.

        It is Delta_S = sum_i |g_i|² / |sum_i g_i|², which equals B_S / n.
        """
        return self.b_s / self.population


@dataclass(frozen=True)
class GradientDiversity(PerSampleGradientStats):
    """Gradient diversity of a model on a dataset, in total and for each parameter tensor."""

    layers: tuple[tuple[str, PerSampleGradientStats], ...] = ()
    """The (name, moments) of each parameter tensor; their sums add up to the model's."""


def from_sums(
    samples: int,
    population: int,
    names: Sequence[str],
    sizes: Sequence[int],
    sq_L: Tensor,
    sum_P: Tensor,
) -> GradientDiversity:
    """Compute the gradient diversity from sums of per-sample gradients. Pure.

    Args:
        samples: m, the number of samples in the sums.
        population: n, the size of the dataset that they were drawn from without replacement.
        names: Names of the L parameter tensors.
        sizes: Their numbers of elements, P in total.
        sq_L: (L,) float64, sum_i |g_i|² for each parameter tensor.
        sum_P: (P,) float64, sum_i g_i with the parameter tensors concatenated.

    Raises:
        ValueError: there are fewer than two samples, or the shapes do not match.
    """
    if len(names) != len(sizes) or sq_L.shape != (len(names),) or sum_P.shape != (sum(sizes),):
        raise ValueError(
            f"{len(names)} names, {len(sizes)} sizes and {sum(sizes)} entries do not match "
            f"sq_L of shape {tuple(sq_L.shape)} and sum_P of shape {tuple(sum_P.shape)}; each "
            "name needs one size and one element of sq_L, and each entry one element of sum_P"
        )
    norm_sq = [float(part @ part) for part in sum_P.split(list(sizes))]
    layers = [
        (name, PerSampleGradientStats(samples, population, square, length))
        for name, square, length in zip(names, sq_L.tolist(), norm_sq, strict=True)
    ]
    return GradientDiversity(samples, population, float(sq_L.sum()), sum(norm_sq), tuple(layers))


def effective_rank(gram_MM: Tensor) -> float:
    """Return the effective rank (grad_erank) of M gradients from their Gram matrix. Pure.

    It is exp(-sum_k p_k log p_k) with p_k = sigma_k / sum sigma, where sigma_k are the singular
    values of the matrix with one gradient per row. It lies between 1 (all parallel) and min(M, P)
    (orthogonal, with equal norms). It counts the directions that the gradients use, whereas Delta_S
    measures how much they cancel: equal gradients, and gradients along one line with both signs,
    both have rank 1 but a B_S of 1 and inf. The continual learning literature calls it gradient
    diversity (A. Lewandowski et al., ICLR 2025, arXiv 2406.06811); the definition is O. Roy and M.
    Vetterli's, EUSIPCO 2007.

    Args:
        gram_MM: (M, M) symmetric float64 matrix of the inner products g_i . g_j.

    Returns:
        NaN if all gradients are zero or some are not finite.
    """
    if not gram_MM.isfinite().all():
        return math.nan
    eigenvalues = torch.linalg.eigvalsh(gram_MM.double()).clamp_min(0.0)
    # Drop eigenvalues that are only rounding error, which the square root would magnify.
    floor = float(eigenvalues.max()) * len(gram_MM) * torch.finfo(torch.float64).eps
    sigma = eigenvalues[eigenvalues > floor].sqrt()
    if not len(sigma):
        return math.nan
    p = sigma / sigma.sum()
    return float(torch.exp(-(p * p.log()).sum()))


def _safe_divide(a: float, b: float) -> float:
    """Return a / b; for b = 0, NaN if a is 0 too and inf otherwise."""
    if b == 0.0:
        return math.nan if a == 0.0 else math.inf
    return a / b
