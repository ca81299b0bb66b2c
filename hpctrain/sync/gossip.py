"""Decentralised SGD: every replica mixes with its neighbours; nobody ever averages all.

    every `every` steps:  x_i <- sum over j of W[i, j] x_j
    order = "before": on the parameters where the gradient was taken, so that a step is
                      x_i(t+1) = sum_j W[i, j] x_j(t) - lr * g_i(x_i(t))     (adapt while combine)
    order = "after":  on what the update left                                (adapt then combine)

W is doubly stochastic, so the mean of all replicas moves as under exact averaging. Per meeting a
replica sends its vector to each neighbour (graphs: `mixing`); memory: a vector per neighbour.

Source: Lian et al. 2017, arXiv 1705.09056, algorithm 1; Zhu et al. 2023, arXiv 2306.02913, equation
1, show that the order "before" minimises the loss averaged over perturbations with the replicas'
own covariance (`regularise.sam` has that form).
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from hpctrain.errors import NonFinite
from hpctrain.models import vector_ops
from hpctrain.state import State
from hpctrain.sync.gossip_mixing import mixing_matrix
from hpctrain.sync.rule import PeriodicRule, Phase, RuleContext, StepInfo

if TYPE_CHECKING:
    from hpctrain.sync.config import Gossip


class GossipRule(PeriodicRule):
    """Runs `Gossip`."""

    def __init__(self, config: Gossip, context: RuleContext) -> None:
        self.phase: Phase = "before_update" if config.order == "before" else "after_update"
        super().__init__(config, context)
        self._config = config
        self._context = context
        self._n_held = 0

    def meet(self, at: StepInfo, vector_N: Tensor) -> None:
        """As `Rule.meet`."""
        members = self.members
        tally = self._tally
        if self._config.measure_every and self._n_held % self._config.measure_every == 0:
            tally = {"consensus_distance": self._measure(vector_N)}
        weights = self._weights()
        me = members.rank
        if self._config.graph == "full" and self._config.matrix is None:
            members.mean(vector_N.numpy())
        else:
            sources = [j for j in range(members.size) if j != me and weights[me, j]]
            dests = [i for i in range(members.size) if i != me and weights[i, me]]
            arrived = members.receive(vector_N.numpy(), dests, sources)
            vector_N.mul_(float(weights[me, me]))
            for source, received in zip(sources, arrived, strict=True):
                vector_N.add_(torch.from_numpy(received), alpha=float(weights[me, source]))
        self._n_held += 1
        self.held(at, tally)

    def state(self) -> State:
        """Local."""
        return State(counters=self._trigger.counters() | {"held": self._n_held})

    def load_state(self, state: State) -> None:
        """Local."""
        self._trigger.load_counters(state.counters)
        self._n_held = int(state.counters.get("held") or 0)

    def _weights(self) -> np.ndarray:
        if self._config.matrix is not None:
            return np.array(self._config.matrix)
        return mixing_matrix(self._config.graph, self.members.size, self._n_held)

    def _measure(self, vector_N: Tensor) -> float:
        """Collective. The consensus distance, sqrt(mean of |x_i - mean|^2)."""
        mean_N = vector_N.clone()
        self.members.mean(mean_N.numpy())
        apart = float(vector_ops.distance(vector_N, mean_N) ** 2)
        distance = math.sqrt(self.members.gather([apart]).mean())
        if not math.isfinite(distance):
            raise NonFinite("the parameters of a replica are inf or NaN")
        return distance
