"""DOWNPOUR: replicas asynchronously push parameter updates to a sharded parameter server.

    every `every` local steps a replica pushes x_i - base to the center, c <- c + (x_i - base),
    and requests the center; when it arrives, some steps later:
        x_i <- c + (x_i - base);   base <- c            (base: x_i at the push, or c since)

With every = 1 this is asynchronous SGD. The center is sharded over the replicas, no replica waits,
and a push is as stale as the replica's last fetch. The replicas' updates are summed, so the
learning rate must be small or divided by their number. Buffers and momentum in the payload are not
summed: a push moves the center's values 1 / M of the way to the replica's, and a fetch overwrites
the replica's. Per exchange a replica sends and receives the vector once each.

Source: Dean et al. 2012, "Large Scale Distributed Deep Networks", NeurIPS 25, algorithm 1.
Differences: replicas push parameter updates, not gradients for a server-side optimizer; a replica
keeps training during a fetch and keeps that progress for the next push; there is no dedicated
server.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from torch import Tensor

from hpctrain.research.sync.parameter_server import ParameterServerRule
from hpctrain.state import State
from hpctrain.sync.rule import RuleContext

if TYPE_CHECKING:
    from hpctrain.sync.config import Downpour


class DownpourRule(ParameterServerRule):
    """DOWNPOUR SGD: each replica asynchronously pushes its updates to a parameter server.

    It then fetches the server's parameters (the center variable) and continues training from them.
    """

    def __init__(self, config: Downpour, context: RuleContext) -> None:
        super().__init__(config.period, 1.0 / context.members.size, context)
        self._base_P = context.payload.pack()[: context.payload.n_params].clone()

    def apply_server_params(self, vector_N: Tensor) -> None:
        """Adopt the parameters fetched from the parameter server, keeping local progress.

        The change that this replica made since its last push is added on top of the fetched values.
        """
        delta_P = vector_N[: len(self._base_P)] - self._base_P
        vector_N.copy_(self.centre.fetched_N)
        self._save_baseline_params(vector_N)
        vector_N[: len(delta_P)] += delta_P

    def push_update_to_server(self) -> None:
        """Send this replica's parameter change since its last push to the parameter server.

        Collective over the replica.
        """
        vector_N = self._payload.pack()
        update_N = vector_N.clone()
        update_N[: len(self._base_P)] -= self._base_P
        self.centre.push_update(update_N)
        self._save_baseline_params(vector_N)

    def finish_pending(self) -> None:
        """Push all remaining updates to the parameter server, then load its parameters.

        Afterwards all replicas have identical parameters.

        Collective over the group.
        """
        if self.members.size == 1:
            return
        self.centre.drain_messages()
        self.push_update_to_server()
        self.centre.drain_messages()
        vector_N = self._payload.pack()
        vector_N.copy_(self.centre.gather_shards())
        self._save_baseline_params(vector_N)
        self._payload.unpack()

    def load_state(self, state: State) -> None:
        """Restore the parameter server from a checkpoint.

        The next update is measured from the model's restored parameters.

        Collective over the group.
        """
        super().load_state(state)
        self._save_baseline_params(self._payload.pack())

    def _save_baseline_params(self, vector_N: Tensor) -> None:
        """Store these parameters as the baseline from which the next update is measured."""
        self._base_P.copy_(vector_N[: len(self._base_P)])
