"""Formulas for the period, outer learning rate and drift of OrthoLoCo's rule = "scheduled".

At step t, after a round of h steps, M replicas have the parameter changes d_i with the mean d. d'
and h' belong to the previous round. beta is the inner optimizer's momentum coefficient. The drift
is the weight with which the outer step adds the update that was not orthogonalized.

    D = mean of |d_i|^2 / |d|^2                                 the diversity
    outer learning rate = 1 + sqrt(D) / 2
    v(h) = h (1 - beta^2) - 2 beta (1 - beta^h)
    n = beta (1 - beta^h) (1 - beta^h') / sqrt(v(h) v(h'))      the cosine that momentum causes
    drift = max(0, (cos(d, d') - n) / (1 - n))                  0 in the first round
    next period = min(4 lr_peak / lr, t / 10), from 3 to 64     the first is 3

lr_peak is the largest inner learning rate so far. The rule is ours, and its constants were chosen
in simulations of small GPTs. This module does not import torch.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

SHORTEST_PERIOD = 3
PERIOD_AT_PEAK = 4
LONGEST_PERIOD = 64
_MAX_MOMENTUM = 0.9999
"""Keeps beta below 1, where v(h) is 0 and the drift would divide by it."""


def next_period(step: float, lr: float, lr_peak: float) -> int:
    """Return the number of steps of the round that follows `step`. Pure."""
    # A learning rate of 0 can only rise, so it must not start a long round.
    fall = lr_peak / lr if lr > 0.0 else 1.0
    period = min(PERIOD_AT_PEAK * fall, step / 10, LONGEST_PERIOD)
    return max(round(period), SHORTEST_PERIOD)


def outer_lr(diversity: float) -> float:
    """Return the outer learning rate for the diversity of a round's changes. Pure."""
    return 1.0 + math.sqrt(diversity) / 2


def drift(cosine: float, beta: float, steps: float, previous_steps: float) -> float:
    """Return the part of the cosine between two rounds that momentum does not explain. Pure.

    Args:
        cosine: The cosine between the mean changes of this round and the previous one.
        beta: The inner optimizer's momentum coefficient.
        steps: The length of this round, at least 1.
        previous_steps: The length of the previous round, at least 1.
    """
    beta = min(beta, _MAX_MOMENTUM)
    # This is n of the module's docstring, and `variance` is v(h).
    momentum_cosine = beta
    for length in (steps, previous_steps):
        renewed = 1.0 - math.pow(beta, length)
        variance = length * (1.0 - beta * beta) - 2.0 * beta * renewed
        momentum_cosine *= renewed / math.sqrt(variance)
    return max(0.0, (cosine - momentum_cosine) / (1.0 - momentum_cosine))


def largest_momentum(groups: Iterable[Mapping[str, Any]]) -> float:
    """Return the largest momentum coefficient in the settings of parameter groups, or 0.

    With a smaller coefficient, `drift` would mistake some groups' momentum for steady progress, and
    enlarge the outer step.
    """
    largest = 0.0
    for group in groups:
        # Optimizers call the coefficient betas[0], beta1 or momentum.
        betas = group.get("betas") or [group.get("beta1")]
        for coefficient in (betas[0], group.get("momentum")):
            largest = max(largest, float(coefficient or 0.0))
    return largest
