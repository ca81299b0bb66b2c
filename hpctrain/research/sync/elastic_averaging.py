"""Elastic averaging SGD (EASGD): replicas and a center variable are pulled towards each other.

    every `every` steps, at the parameters x_i where the gradient was computed:
        x_i <- x_i - (beta / M) * (x_i - c)
        c   <- c + beta * (mean of x_i - c)          (x_i before the line above)

Without gradients the sum of all x_i and c is conserved. The center starts at the replicas' initial
parameters and is evaluated in addition to their average. On top of SGD with Nesterov momentum this
is EAMSGD. Each round costs one all-reduce; the rule keeps one extra vector.

Source: Zhang, Choromanska, LeCun 2015, "Deep learning with Elastic Averaging SGD", arXiv 1412.6651,
equations 5 and 6 with alpha = beta / M. Differences: every rank keeps the center instead of a
server, and a single replica is left unchanged.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from torch import Tensor

from hpctrain.research.sync.parameter_server import ParameterServerRule
from hpctrain.state import Placed, State
from hpctrain.sync.rule import (
    PeriodicRule,
    Phase,
    RuleContext,
    TrainingStepInfo,
    rms_distance_over_replicas,
)

if TYPE_CHECKING:
    from hpctrain.sync.config import Elastic


class ElasticAveragingRule(PeriodicRule):
    """Synchronous elastic averaging SGD (EASGD), with a copy of the center variable on each rank.

    Attributes:
        center_N: (N,) the center variable, identical on all replicas.
    """

    phase: Phase = "before_update"
    keeps_weights = True
    is_idle_alone = True

    def __init__(self, config: Elastic, context: RuleContext) -> None:
        super().__init__(config, context)
        self._config = config
        self.centre_N = context.payload.pack().clone()

    def run_sync_round(self, at: TrainingStepInfo, vector_N: Tensor) -> None:
        """Run one EASGD step: move this replica and the center variable towards each other.

        The center variable is the consensus copy of the parameters that all replicas share. Logs
        the distance to it, sqrt(mean of |x_i - c|^2). Collective over the group.
        """
        if self.members.size == 1:
            self.record_sync_round(at, {})
            return
        mean_N = vector_N.clone()
        self.members.mean(mean_N.numpy())
        distance = rms_distance_over_replicas(self.members, vector_N, self.centre_N)
        vector_N.lerp_(self.centre_N, self._config.beta / self.members.size)
        self.centre_N.lerp_(mean_N, self._config.beta)
        self.record_sync_round(at, {"centre_distance": distance})

    def restart_parameters(self, vector_N: Tensor, where: slice) -> None:
        """Take `vector_N[where]` as the center variable. Local."""
        self.centre_N[where] = vector_N[where]

    def state(self) -> State:
        """Return EASGD's center variable and the time of the last sync, to checkpoint. Local."""
        center = Placed(self.centre_N, is_common=self.members.size > 1)
        return State({"centre": center}, self._trigger.checkpoint_counters())

    def load_state(self, state: State) -> None:
        """Restore EASGD's center variable and the last sync time from a checkpoint. Local."""
        self.centre_N.copy_(state.tensors["centre"].tensor)
        self._trigger.load_checkpoint_counters(state.counters)


class AsyncElasticAveragingRule(ParameterServerRule):
    """Asynchronous elastic averaging SGD, with the center variable sharded over the replicas.

        every `every` local steps a replica requests the center; when it arrives, steps later:
            e = alpha * (x_i - c);   x_i <- x_i - e;   c <- c + e        (alpha = beta / M)

    No replica waits. c is assembled from shards that their owners may have updated in the meantime.
    The center gains what a replica loses, so the sum of all x_i and c is conserved. Per exchange a
    replica sends and receives the vector once each.

    Source: Zhang et al. 2015, arXiv 1412.6651, algorithm 1. Differences: the replica keeps training
    during a fetch, and there is no dedicated server.

    Args:
        period: Maps the epoch to this replica's number of steps between two fetches.
        alpha: Strength of the elastic pull (the moving rate).
        context: The replica group and the payload.
    """

    def __init__(self, period: Callable[[float], int], alpha: float, context: RuleContext) -> None:
        super().__init__(period, alpha, context)
        self._alpha = alpha

    def apply_server_params(self, vector_N: Tensor) -> None:
        """Move the local parameters towards those fetched from the parameter server (EASGD).

        The server is sent the opposite update, which moves its parameters towards this replica's.
        """
        n_params = self._payload.n_params
        center_N = self.centre.fetched_N
        update_N = vector_N.clone()
        # Parameters are sent as the difference e, but buffers and momentum as their values.
        update_N[:n_params].sub_(center_N[:n_params]).mul_(self._alpha)
        vector_N.lerp_(center_N, self._alpha)
        self.centre.push_update(update_N)
