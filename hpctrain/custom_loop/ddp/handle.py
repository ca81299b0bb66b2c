"""The handle of a DDP script whose replicas are synchronized by rules: `track(..., sync=...)`."""

from __future__ import annotations

import torch

from hpctrain.custom_loop.model_registration import CheckpointedModel
from hpctrain.custom_loop.replica_handle import ReplicaHandle
from hpctrain.transport.communicator import Communicator


class DdpReplicaHandle(ReplicaHandle):
    """A `ReplicaHandle` that watches DDP's forward passes, and averages when the loop ends."""

    _name = "track"
    _loss_remedy = "call track.record(loss=loss) in every step, on every rank"
    _scaler_remedy = "give it to hpctrain.track(..., scaler=scaler)"

    def __init__(self, comm: Communicator, model: CheckpointedModel) -> None:
        super().__init__(comm, model)
        assert model.ddp is not None
        self._awaits_loss = False
        """True from a training forward pass until the script records its loss."""
        on_forward = torch.compiler.disable(self._before_forward)
        model.cleanup.enter_context(model.ddp.register_forward_pre_hook(on_forward))

    def equalize_replicas(self) -> None:
        if self._is_postponed or not self._is_averaged:
            self._average_replicas()

    def _takes_recorded_loss(self) -> bool:
        awaited, self._awaits_loss = self._awaits_loss, False
        return awaited

    def _remove_model_hooks(self, *, collective: bool) -> None:
        if collective:
            self.equalize_replicas()
            self._sync.broadcast_late_changes()
        super()._remove_model_hooks(collective=collective)

    def _before_forward(self, *_: object) -> None:
        if torch.is_grad_enabled():
            self._run_postponed()
            self._awaits_loss = True
