"""Outer optimizers for local SGD (SlowMo, DiLoCo), which step on the averaged parameter change.

    delta = x_start - mean       (x_start: the parameters at the start of the round)
    none:      x <- mean
    slowmo:    u <- momentum * u + delta / lr_inner;   x <- x_start - lr * lr_inner * u
    nesterov:  u <- momentum * u + delta;              x <- x_start - lr * (delta + momentum * u)

`orthogonal.py` describes the third kind. SlowMo keeps u independent of the inner learning rate.
With lr = 1 and momentum = 0, SlowMo and Nesterov reduce to plain averaging.

Source: Wang et al. 2019, arXiv 1910.00643, algorithm 1 (SlowMo; the rule's `momentum` key decides
what happens to the inner optimizer's state); Douillard et al. 2023, arXiv 2311.08105, algorithm 1
(DiLoCo: nesterov with lr = 0.7 and momentum = 0.9 on top of an inner AdamW).
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import Field

from hpctrain.config_base import Table, TaggedConfigUnion

if TYPE_CHECKING:
    from torch import Tensor


class SlowMo(Table):
    """The SlowMo (slow momentum) outer optimizer for local SGD: [sync.outer] kind = "slowmo"."""

    kind: Literal["slowmo"] = "slowmo"
    """Use slow momentum (SlowMo) as the outer optimizer."""
    lr: float = Field(default=1.0, gt=0.0)
    """Outer (slow) learning rate."""
    momentum: float = Field(default=0.5, ge=0.0, lt=1.0)
    """Outer (slow) momentum coefficient. The authors of fairscale's SlowMo use 0 below 4 replicas,
    0.2 at 4, 0.5 at 8 and 0.6 at 16.
    """

    def step(self, start_P: Tensor, mean_P: Tensor, slow_P: Tensor, lr_inner: float) -> None:
        """Apply one SlowMo outer step in place; all replicas compute the same result.

        Args:
            start_P: (P,) parameters at the start of the round; overwritten with the new ones.
            mean_P: (P,) the replicas' average at its end; overwritten with the new parameters.
            slow_P: (P,) the outer momentum buffer; updated in place.
            lr_inner: Mean learning rate of the inner optimizer over the round; positive.
        """
        delta_P = mean_P.neg_().add_(start_P)  # start - mean, without a further vector
        slow_P.mul_(self.momentum).add_(delta_P, alpha=1.0 / lr_inner)
        start_P.sub_(slow_P, alpha=self.lr * lr_inner)
        mean_P.copy_(start_P)


class Nesterov(Table):
    """DiLoCo's outer optimizer, SGD with Nesterov momentum: [sync.outer] kind = "nesterov"."""

    kind: Literal["nesterov"] = "nesterov"
    """Use SGD with Nesterov momentum as the outer optimizer (DiLoCo)."""
    lr: float = Field(default=0.7, gt=0.0)
    """Learning rate of the outer optimizer."""
    momentum: float = Field(default=0.9, ge=0.0, lt=1.0)
    """Momentum coefficient of the outer optimizer."""

    def step(self, start_P: Tensor, mean_P: Tensor, slow_P: Tensor, lr_inner: float) -> None:
        """Apply one Nesterov outer step in place; all replicas compute the same result.

        Args:
            start_P: (P,) parameters at the start of the round; overwritten with the new ones.
            mean_P: (P,) the replicas' average at its end; overwritten with the new parameters.
            slow_P: (P,) the outer momentum buffer; updated in place.
            lr_inner: Unused; SlowMo needs it.
        """
        delta_P = mean_P.neg_().add_(start_P)  # start - mean, without a further vector
        slow_P.mul_(self.momentum).add_(delta_P)
        start_P.sub_(delta_P.add_(slow_P, alpha=self.momentum), alpha=self.lr)
        mean_P.copy_(start_P)


class Orthogonal(Table):
    """Nesterov momentum, orthogonalized for each matrix: [sync.outer] kind = "orthogonal"."""

    kind: Literal["orthogonal"] = "orthogonal"
    """Orthogonalize the outer update of each weight matrix, as Muon does, and keep its norm."""
    lr: float | None = Field(default=None, gt=0.0)
    """Learning rate of the outer optimizer. By default, the key `rule` of [[sync]] chooses it."""
    momentum: float = Field(default=0.5, ge=0.0, lt=1.0)
    """Momentum coefficient of the outer optimizer. It does not change the length of a steady step.
    """


def orthogonal_period(replicas: int) -> int:
    """Return the steps per round that rule = "fixed" uses for this number of replicas.

    More replicas share the same batch, so each drifts faster. This and `orthogonal_lr` are fitted
    to a small GPT with AdamW (docs/methods/local-sgd-and-diloco.md).
    """
    return min(max(round(56 / math.pow(replicas, 0.75)), 3), 32)


def orthogonal_lr(replicas: int) -> float:
    """Return the outer learning rate that rule = "fixed" uses for this number of replicas."""
    return 1.5 * math.pow(min(replicas, 64), 0.2)


OuterConfig = Annotated[SlowMo | Nesterov | Orthogonal, TaggedConfigUnion("sync.outer")]
"""Type of the [sync.outer] configuration section: the union of the outer optimizers."""
