"""Elastic averaging: replicas and a centre are drawn to each other by a spring.

    every `every` steps, at the parameters x_i where the gradient was taken:
        x_i <- x_i - (beta / M) * (x_i - c)
        c   <- c + beta * (mean of x_i - c)          (x_i before the line above)

Without gradients the sum of all x_i and c is conserved: what replicas lose the centre gains. The
centre starts where the replicas start and is what is evaluated beside their average. Above SGD with
Nesterov momentum this is EAMSGD. Per meeting and rank: one all-reduce; memory: one vector.

Source: Zhang, Choromanska, LeCun 2015, "Deep learning with Elastic Averaging SGD", arXiv 1412.6651,
equations 5 and 6 with alpha = beta / M; every rank keeps the centre instead of a server, and a
single replica is left alone.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING

from torch import Tensor

from hpctrain.errors import NonFinite
from hpctrain.models import vector_ops
from hpctrain.state import Placed, State
from hpctrain.sync.centre_variable import CentredRule
from hpctrain.sync.rule import PeriodicRule, Phase, RuleContext, StepInfo

if TYPE_CHECKING:
    from hpctrain.sync.config import Elastic


class ElasticRule(PeriodicRule):
    """Runs `Elastic`.

    Attributes:
        centre_N: (N,) equal on all members.
    """

    phase: Phase = "before_update"

    def __init__(self, config: Elastic, context: RuleContext) -> None:
        super().__init__(config, context)
        self._config = config
        self.centre_N = context.payload.pack().clone()

    def meet(self, at: StepInfo, vector_N: Tensor) -> None:
        """As `Rule.meet`. Tells sqrt(mean of |x_i - c|^2)."""
        if self.members.size == 1:
            self.held(at, {})
            return
        mean_N = vector_N.clone()
        self.members.mean(mean_N.numpy())
        apart = float(vector_ops.distance(vector_N, self.centre_N) ** 2)
        distance = math.sqrt(self.members.gather([apart]).mean())
        if not math.isfinite(distance):
            raise NonFinite("the parameters of a replica are inf or NaN")
        vector_N.lerp_(self.centre_N, self._config.beta / self.members.size)
        self.centre_N.lerp_(mean_N, self._config.beta)
        self.held(at, {"centre_distance": distance})

    def state(self) -> State:
        """The centre. Local."""
        centre = Placed(self.centre_N)
        return State({"centre": centre}, self._trigger.counters())

    def load_state(self, state: State) -> None:
        """Local."""
        self.centre_N.copy_(state.tensors["centre"].tensor)
        self._trigger.load_counters(state.counters)


class PolledElasticRule(CentredRule):
    """Runs `Elastic` with `asynchronous = true`: the centre lies in pieces.

        every `every` steps of its own a member asks for the centre; when it has come, steps later:
            e = alpha * (x_i - c);   x_i <- x_i - e;   c <- c + e        (alpha = beta / M)

    Each member goes at its own pace. c is put together of pieces that their owners may have changed
    meanwhile; what one member takes the centre gains, so the sum of all x_i and c is conserved. Per
    exchange a member sends and receives the vector once each.

    Source: as the module, algorithm 1. Differences: the member trains on while its question is
    answered; the centre has no server.

    Args:
        period: Epoch -> this member's steps between two questions.
        alpha: Stiffness of the spring.
        context: What to work with.
    """

    def __init__(self, period: Callable[[float], int], alpha: float, context: RuleContext) -> None:
        super().__init__(period, alpha, context)
        self._alpha = alpha

    def follow(self, vector_N: Tensor) -> None:
        """As `CentredRule.follow`: what this member is pulled by, the centre gains."""
        n_params, centre_N = self._payload.n_params, self.centre.arrived_N
        told_N = vector_N.clone()
        told_N[:n_params].sub_(centre_N[:n_params]).mul_(self._alpha)
        vector_N.lerp_(centre_N, self._alpha)
        self.centre.add(told_N)
