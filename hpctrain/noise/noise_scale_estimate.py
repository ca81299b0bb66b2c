"""Estimate the gradient noise from the mean gradients of several groups of samples in one step.

g_j     mean gradient of the b_j samples of group j, j = 1..K (a rank's batch or a micro-batch)
gbar    sum_j b_j g_j / B,  B = sum_j b_j: the gradient that the step uses
s2      trace of the covariance of one sample's gradient
mu2     |E g|², the squared norm of the noise-free gradient
B_S     1 + s2 / mu2 = E|g_i|² / |E g|²: Yin's bound on the batch size

s2_hat  = (sum_j b_j |g_j|² - B |gbar|²) / (K - 1)        unbiased
mu2_hat = |gbar|² - s2_hat / B                            unbiased, may be negative

Both follow from E |g_j|² = mu2 + s2 / b_j and E |gbar|² = mu2 + s2 / B. So two squared norms, one
before and one after the all-reduce, replace the per-sample gradients in Yin's definition
(`gradient_diversity.py`). One step's estimates are noisy, and `running_average.py` averages them.

Source: McCandlish et al. 2018, "An Empirical Model of Large-Batch Training", arXiv 1812.06162, who
write tr(Sigma) for s2, |G|² for mu2 and B_simple for s2 / mu2. Difference: our groups may have
unequal sizes.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class GroupSums:
    """One step's squared gradient norms, from which the gradient noise is estimated.

    They are summed over the step's groups of samples, which are its ranks or its micro-batches.

    Identical on all ranks after the all-reduce.
    """

    groups: float
    """Number K of groups with at least one sample."""
    samples: float
    """Total number B of samples in all groups."""
    weighted_sq: float
    """Sum of the groups' squared gradient norms, weighted by their sizes: sum_j b_j |g_j|²."""
    mean_sq: float
    """Squared norm of the step's mean gradient, |gbar|²."""

    def moments(self) -> tuple[float, float]:
        """Return unbiased estimates of the gradient variance and squared mean, (s2, mu2).

        Pure.

        Raises:
            ValueError: there are fewer than two groups, so the variance is undefined.
        """
        if self.groups < 2:
            raise ValueError(
                f"estimating the gradient noise needs two groups of samples; got {self.groups:g}"
            )
        # This equals sum_j b_j |g_j - gbar|², which has K - 1 degrees of freedom.
        between_groups_sq = self.weighted_sq - self.samples * self.mean_sq
        s2 = between_groups_sq / (self.groups - 1.0)
        variance_of_mean = s2 / self.samples
        mu2 = self.mean_sq - variance_of_mean
        return s2, mu2


@dataclass(frozen=True)
class NoiseEstimate:
    """The current estimate of B_S (gradient noise scale + 1), with a 90 % confidence interval."""

    b_s: float
    """Point estimate of B_S from the averaged moments; use it only if `resolved` is true."""
    low: float
    """Lower end of the interval, at least 1; a one-sided 95 % lower bound if not resolved."""
    high: float
    """Upper end of the confidence interval; inf if the estimate is not resolved."""
    resolved: bool
    """True if the mean gradient is distinguishable from noise well enough for a point estimate."""
    s2: float
    """Averaged per-sample gradient variance, rescaled to the latest step's gradient magnitude."""
    mu2: float
    """Averaged squared norm of the mean gradient, rescaled likewise; may be negative if unresolved.
    """
    steps: int
    """Number of measured steps that the averages cover."""
