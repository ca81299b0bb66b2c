"""DOWNPOUR: members push what they have learnt to a centre and go on from the centre.

    every `every` steps of its own a member pushes x_i - base to the centre, c <- c + (x_i - base),
    and asks for it; when it has come, some steps later:
        x_i <- c + (x_i - base);   base <- c            (base: x_i at the push, or c since)

With every = 1 it is asynchronous SGD. The centre lies in pieces on the members, nobody waits, and a
push is as old as the member's last fetch. The members' steps add up, so the step size must be small
or divided by their number. Buffers and momentum that travel are no steps: a push moves the centre's
1 / M of the way to the member's, which takes the centre's as they come. Per exchange a member sends
and receives the vector once each.

Source: Dean et al. 2012, "Large Scale Distributed Deep Networks", NeurIPS 25, algorithm 1.
Differences: updates are pushed, not gradients for a server's optimiser; the member trains on while
its question is answered and keeps what it learns meanwhile for the next push; no server.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from torch import Tensor

from hpctrain.state import State
from hpctrain.sync.centre_variable import CentredRule
from hpctrain.sync.rule import RuleContext

if TYPE_CHECKING:
    from hpctrain.sync.config import Downpour


class DownpourRule(CentredRule):
    """Runs `Downpour`."""

    def __init__(self, config: Downpour, context: RuleContext) -> None:
        super().__init__(config.period, 1.0 / context.members.size, context)
        self._base_P = context.payload.pack()[: context.payload.n_params].clone()

    def follow(self, vector_N: Tensor) -> None:
        """As `CentredRule.follow`: the centre, and what was learnt since the last push."""
        learnt_P = vector_N[: len(self._base_P)] - self._base_P
        self._begin_at(vector_N.copy_(self.centre.arrived_N))
        vector_N[: len(learnt_P)] += learnt_P

    def push(self) -> None:
        """Collective over the replica. Add what has been learnt to the centre."""
        vector_N = self._payload.pack()
        told_N = vector_N.clone()
        told_N[: len(self._base_P)] -= self._base_P
        self.centre.add(told_N)
        self._begin_at(vector_N)

    def finish_pending(self) -> None:
        """As `Rule.finish_pending`. All last steps are pushed; all go on from one centre."""
        if self.members.size == 1:
            return
        self.centre.finish_pending()
        self.push()
        self.centre.finish_pending()
        self._begin_at(self._payload.pack().copy_(self.centre.gather()))
        self._payload.unpack()

    def load_state(self, state: State) -> None:
        """As `CentredRule.load_state`."""
        super().load_state(state)
        self._begin_at(self._payload.pack())

    def _begin_at(self, vector_N: Tensor) -> None:
        """What a member learns from now on is counted from there."""
        self._base_P.copy_(vector_N[: len(self._base_P)])
