"""Decentralized SGD: each replica averages with its neighbors, without a global all-reduce.

    every `every` steps:  x_i <- sum over j of W[i, j] x_j
    order = "before": on the parameters where the gradient was computed, so that a step is
                      x_i(t+1) = sum_j W[i, j] x_j(t) - lr * g_i(x_i(t))     (adapt while combine)
    order = "after":  on the parameters after the optimizer step             (adapt then combine)

W is doubly stochastic, so the mean of all replicas moves as under exact averaging. In each round a
replica sends its vector to every neighbor and buffers one vector per neighbor. `gossip_mixing.py`
defines the graphs.

Source: Lian et al. 2017, arXiv 1705.09056, algorithm 1; Zhu et al. 2023, arXiv 2306.02913, equation
1, show that the order "before" minimizes the loss averaged over perturbations with the replicas'
own covariance (`sharpness_aware.py` has that form).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from hpctrain.research.sync.gossip_mixing import build_mixing_matrix
from hpctrain.state import State
from hpctrain.sync.rule import (
    PeriodicRule,
    Phase,
    RuleContext,
    TrainingStepInfo,
    rms_distance_over_replicas,
)

if TYPE_CHECKING:
    from hpctrain.sync.config import Gossip


# This checkpoint key must not change, so that earlier checkpoints still load.
_N_ROUNDS_KEY = "held"


class GossipRule(PeriodicRule):
    """Gossip averaging: sets each replica to a weighted mean of itself and its neighbors."""

    def __init__(self, config: Gossip, context: RuleContext) -> None:
        self.phase: Phase = "before_update" if config.order == "before" else "after_update"
        super().__init__(config, context)
        self._config = config
        self._n_rounds = 0

    def run_sync_round(self, at: TrainingStepInfo, vector_N: Tensor) -> None:
        """Run one gossip step: average this replica's parameters with its graph neighbors'.

        The weighted average replaces `vector_N` in place. Collective over the group.
        """
        members = self.members
        metrics = self._metrics  # the last measurement is logged until there is a new one
        if self._config.measure_every and self._n_rounds % self._config.measure_every == 0:
            metrics = {"consensus_distance": self._consensus_distance(vector_N)}
        weights = self._current_mixing_matrix()
        rank = members.rank
        if self._config.graph == "full" and self._config.matrix is None:
            members.mean(vector_N.numpy())
        else:
            sources = [j for j in range(members.size) if j != rank and weights[rank, j]]
            dests = [i for i in range(members.size) if i != rank and weights[i, rank]]
            arrived = members.receive(vector_N.numpy(), dests, sources)
            vector_N.mul_(float(weights[rank, rank]))
            for source, received in zip(sources, arrived, strict=True):
                vector_N.add_(torch.from_numpy(received), alpha=float(weights[rank, source]))
        self._n_rounds += 1
        self.record_sync_round(at, metrics)

    def state(self) -> State:
        """Return the number of gossip steps and the time of the last, to checkpoint. Local."""
        return State(counters=self._trigger.checkpoint_counters() | {_N_ROUNDS_KEY: self._n_rounds})

    def load_state(self, state: State) -> None:
        """Restore the number of gossip steps and the time of the last from a checkpoint. Local."""
        self._trigger.load_checkpoint_counters(state.counters)
        self._n_rounds = int(state.counters.get(_N_ROUNDS_KEY) or 0)

    def _current_mixing_matrix(self) -> np.ndarray:
        if self._config.matrix is not None:
            return np.array(self._config.matrix)
        return build_mixing_matrix(self._config.graph, self.members.size, self._n_rounds)

    def _consensus_distance(self, vector_N: Tensor) -> float:
        """Return the RMS distance of the replicas' parameters from their mean.

        This is the consensus distance, sqrt(mean of |x_i - mean|^2).

        Collective over the group.
        """
        mean_N = vector_N.clone()
        self.members.mean(mean_N.numpy())
        return rms_distance_over_replicas(self.members, vector_N, mean_N)
