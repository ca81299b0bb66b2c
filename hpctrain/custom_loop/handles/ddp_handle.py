"""The handle of `track(..., sync=...)`, for a DDP or FSDP2 script with replicas."""

from __future__ import annotations

import torch

from hpctrain.custom_loop.handles.replica_handle import ReplicaHandle
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel
from hpctrain.transport.communicator import Communicator


class DdpReplicaHandle(ReplicaHandle):
    """A `ReplicaHandle` that watches the forward passes, and averages when the loop ends."""

    _name = "track"
    _loss_remedy = "call track.record(loss=loss) in every step, on every rank"
    _scaler_remedy = "give it to hpctrain.track(..., scaler=scaler)"

    def __init__(self, comm: Communicator, model: CheckpointedModel) -> None:
        super().__init__(comm, model)
        self._awaits_loss = False
        """True from a training forward pass until the script records its loss."""
        on_forward = torch.compiler.disable(self._before_forward)
        called = model.user_model if model.ddp is None else model.ddp
        # This hook runs first, because the replicas must not synchronize after FSDP2's hook has
        # gathered the parameters.
        model.cleanup.enter_context(called.register_forward_pre_hook(on_forward, prepend=True))

    def equalize_replicas(self) -> None:
        if self._is_postponed or not self._is_averaged:
            self._average_replicas()

    def _takes_recorded_loss(self) -> bool:
        awaited = self._awaits_loss
        self._awaits_loss = False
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
