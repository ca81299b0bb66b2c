"""The handle of a DDP script whose replicas are synchronized by rules: `track(..., sync=...)`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from hpctrain.custom_loop.base_loop_handle import LoopHandle
from hpctrain.custom_loop.ddp.model import DdpModel
from hpctrain.custom_loop.grad_sync.backward_hooks import SyncPoint
from hpctrain.custom_loop.grad_sync.optimizer_step_checks import called_from_grad_scaler
from hpctrain.custom_loop.update_hooks import UpdateHooks
from hpctrain.custom_loop.watchdog import SYNC_ROUND_PHASE
from hpctrain.errors import UsageError
from hpctrain.state import Placed, State, Stateful
from hpctrain.transport.communicator import Communicator


class DdpReplicaHandle(LoopHandle):
    """Runs the rules of a DDP script in `optimizer.step()`, and averages its replicas at the end.

    With a `GradScaler` the rules run just before the next batch instead; see `UpdateHooks`.

    Args:
        comm: All ranks.
        model: The model, which must have rules.
        scaler: The script's enabled `GradScaler`, if it has one.
    """

    def __init__(self, comm: Communicator, model: DdpModel, scaler: Any) -> None:
        super().__init__(comm, model)
        assert model.synchronizer is not None
        assert model.ddp is not None
        self._sync, self._has_scaler = model.synchronizer, scaler is not None
        self.watchdog.has_replicas = True
        self._updates = UpdateHooks(
            model.optimizer, self._before_update, self._after_update, scaler
        )
        self._listeners: list[Callable[[], None]] = []
        on_forward = torch.compiler.disable(self._before_forward)
        self._forward_hook = model.ddp.register_forward_pre_hook(on_forward)
        self._awaits_loss = False
        """True from a training forward pass until the script records its loss."""
        self._new_losses = 0.0, 0
        """The sum and the number of the losses that were recorded since the last update."""
        self._latest_losses = 0.0, 0
        """The same for the last update that had any."""
        self._updates_without_loss = 0
        self._is_averaged = True
        """True if no update has been made since all replicas were made equal."""

    @contextmanager
    def average(self) -> Iterator[None]:
        self._updates.run_postponed()
        self.watchdog.mark_progress(self._sync.step, "track.average()")
        with self._sync.temporarily_averaged():
            yield

    def equalize_replicas(self) -> None:
        self._updates.run_postponed()
        if not self._is_averaged:
            self.watchdog.mark_progress(self._sync.step, "the average of the replicas at the end")
            self._sync.rules.finish_pending()
            self._sync.average_replicas()
            self._is_averaged = True

    def record_training_loss(self, loss: Any) -> None:
        super().record_training_loss(loss)
        if self._awaits_loss and self._sync.election_period:
            total, count = self._new_losses
            value = float(loss.detach() if isinstance(loss, Tensor) else loss)
            self._new_losses, self._awaits_loss = (total + value, count + 1), False

    def state(self) -> State:
        """Return the losses that the next election needs, for a checkpoint. Local."""
        values = [*self._new_losses, *self._latest_losses]
        losses = Placed(torch.tensor(values, dtype=torch.float64, device="cpu"), "per_rank", "mean")
        return State({"losses": losses}, {"is_averaged": self._is_averaged})

    def load_state(self, state: State) -> None:
        """Restore the losses that the next election needs. Local."""
        new, n_new, latest, n_latest = state.tensors["losses"].tensor.tolist()
        self._new_losses, self._latest_losses = (new, round(n_new)), (latest, round(n_latest))
        self._is_averaged = bool(state.counters["is_averaged"])
        self._updates.forget_loss_scale()

    def _checkpointed_components(self) -> dict[str, Stateful]:
        return {f"rounds.{self._context.handles.index(self)}": self}

    def _call_after_updates(self, listener: Callable[[], None]) -> Callable[[], None]:
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)

    @property
    def _seconds_in_rounds(self) -> float:
        return self._sync.elapsed_s

    def _sync_ranks_at(self, point: SyncPoint) -> None:
        if point is not SyncPoint.COLLECTIVE:  # which may come before scaler.update()
            self._updates.run_postponed()
        self.watchdog.mark_progress(self._sync.step, point.description)

    def _remove_model_hooks(self, *, collective: bool) -> None:
        if collective:
            self.equalize_replicas()
        self._updates.close()
        self._forward_hook.remove()
        super()._remove_model_hooks(collective=collective)

    def _before_forward(self, *_: Any) -> None:
        if torch.is_grad_enabled():
            self._updates.run_postponed()
            self._awaits_loss = True

    def _before_update(self) -> None:
        """Run the rules that act before an update, with the latest recorded loss. Collective."""
        if not self._has_scaler and called_from_grad_scaler():
            raise UsageError(
                "a GradScaler skips different steps on each replica, so sync= must know it: "
                "hpctrain.track(..., scaler=scaler)"
            )
        if self._new_losses[1]:
            self._latest_losses, self._new_losses = self._new_losses, (0.0, 0)
        loss_sum, count = self._latest_losses
        self._updates_without_loss += not count
        period = self._sync.election_period
        if period and not count and self._updates_without_loss >= max(period, 2):
            raise UsageError(
                "a leader is elected by the training loss, which only the loop knows: call "
                "track.record(loss=loss) in every step, on every rank"
            )
        self.watchdog.mark_progress(self._sync.step + 1, SYNC_ROUND_PHASE)
        self._sync.before_update(loss_sum, max(count, 1))

    def _after_update(self) -> None:
        self._sync.after_update()
        self._is_averaged = False
        for listener in self._listeners:
            listener()
        self.watchdog.mark_progress(self._sync.step, "the loop")
