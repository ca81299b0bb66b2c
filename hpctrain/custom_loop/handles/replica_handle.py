"""Base class of the handles that `reconcile` and `track(sync=...)` return.

A replica is a model copy that trains independently. A rule, such as `Average`, synchronizes the
replicas in periodic rounds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from hpctrain.custom_loop.core.watchdog import SYNC_ROUND_PHASE, SyncPoint
from hpctrain.custom_loop.handles.base_loop_handle import LoopHandle
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel
from hpctrain.custom_loop.updates.counter import UpdateCounter
from hpctrain.custom_loop.updates.hooks import Event, OptimizerStep, Stage
from hpctrain.errors import UsageError, warn_user
from hpctrain.state import Placed, State, Stateful
from hpctrain.transport.communicator import Communicator

_MAX_UNCOUNTED_STEPS = 100
"""Consecutive steps of other optimizers after which the given one counts as replaced."""


class ReplicaHandle(LoopHandle):
    """Runs a model's rules around each update, and averages its replicas at the end.

    A `GradScaler` skips a step only on the replica that has overflowed. With a scaler, each
    `scaler.update()` therefore counts as one update, and the rules run before the next batch.

    Args:
        comm: All ranks.
        model: The model, which must have a synchronizer.
    """

    _name: str
    """The name of the handle in messages."""
    _loss_remedy: str
    """The advice in the error about a missing loss, which says how to report the loss."""
    _scaler_remedy: str
    """The advice in the error about a `GradScaler` that was not passed to hpctrain."""

    def __init__(self, comm: Communicator, model: CheckpointedModel) -> None:
        super().__init__(comm, model)
        assert model.synchronizer is not None
        self._sync = model.synchronizer
        self.watchdog.replica_handle_name = self._name
        self._counter = UpdateCounter(model.hooks, self._before_update, self._after_update)
        self._counter.includes_others = True
        self._counter.counts_every_step = self._sync.averages_every_step
        model.checkpoint_blockers.append(lambda: self._counter.is_in_update)
        self._is_postponed = False
        """True if a loop with a scaler has made an update whose rules have not run yet."""
        self._uncounted_steps = 0
        self._listeners: list[Callable[[], None]] = []
        self._new_losses = 0.0, 0
        """The sum and the weight of the losses that were recorded since the last update."""
        self._latest_losses = 0.0, 0
        """The loss sum and its weight for the last update in which a loss was recorded."""
        self._updates_without_loss = 0
        self._is_averaged = True
        """True if no step has been made since all replicas were made equal."""
        self._warned_rules: set[str] = set()
        model.hooks.subscribe(
            Stage.ROUNDS,
            {
                Event.STEP_CALLED: self._on_step_called,
                Event.BEFORE_CLOSURE: self._on_closure,
                Event.BEFORE_UPDATE: self._on_gradients,
                Event.AFTER_UPDATE: self._on_step_done,
                Event.UPDATE_SKIPPED: self._on_step_skipped,
                Event.SCALER_UPDATED: self._on_scaler_updated,
            },
        )

    @contextmanager
    def average(self) -> Iterator[None]:
        """Temporarily set the model's weights to their average over all replicas. Collective.

        To validate or export the averaged model, put that code inside a `with handle.average():`
        block. When the `with` block ends, each replica gets its own weights back.
        """
        self._run_postponed()
        self.watchdog.mark_progress(self._sync.step, f"{self._name}.average()")
        with self._sync.temporarily_averaged():
            yield

    def record_training_loss(self, loss: Any) -> None:
        super().record_training_loss(loss)
        if self._sync.election_period and self._takes_recorded_loss():
            total, count = self._new_losses
            value = float(loss.detach() if isinstance(loss, Tensor) else loss)
            self._new_losses = total + value, count + 1

    def state(self) -> State:
        """Return the latest losses and the optimizers' intervals, for a checkpoint. Local."""
        values = [*self._new_losses, *self._latest_losses]
        losses = Placed(torch.tensor(values, dtype=torch.float64, device="cpu"), "per_rank", "mean")
        steps = Placed(self._counter.history(), "per_rank", "reset")
        return State(
            {"losses": losses, "optimizer_steps": steps}, {"is_averaged": self._is_averaged}
        )

    def load_state(self, state: State) -> None:
        """Restore the result of `state`. Local."""
        self._is_averaged = bool(state.counters.get("is_averaged"))
        if losses := state.tensors.get("losses"):
            new, n_new, latest, n_latest = losses.tensor.tolist()
            self._new_losses = new, round(n_new)
            self._latest_losses = latest, round(n_latest)
        if steps := state.tensors.get("optimizer_steps"):
            self._counter.load_history(steps.tensor)

    def _takes_recorded_loss(self) -> bool:
        """Return True if the recorded loss is a training loss, by which rules rank replicas."""
        return self.model.user_model.training and torch.is_grad_enabled()

    def _checkpointed_components(self) -> dict[str, Stateful]:
        return {f"rounds.{self._context.handles.index(self)}": self}

    def _call_after_updates(self, listener: Callable[[], None]) -> Callable[[], None]:
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)

    def _sync_ranks_at(self, point: SyncPoint) -> None:
        if point is SyncPoint.JOIN:
            self._complete_update()
        self.watchdog.mark_progress(self._sync.step, point.description)

    def _end_batch(self) -> None:
        self._run_postponed()
        self._counter.end_batch()

    def _complete_update(self) -> None:
        self._run_postponed()
        self._counter.end_update()

    def _average_replicas(self) -> None:
        """Complete the last update, and give all replicas their average. Collective."""
        self._complete_update()
        self.watchdog.mark_progress(self._sync.step, "the average of the replicas at the end")
        self._sync.rules.finish_pending()
        self._sync.average_replicas()
        self._is_averaged = True

    def _on_step_called(self, step: OptimizerStep) -> None:
        self._check_scaler(step)
        if _may_perturb_weights(step):
            self._sync.before_step(step.optimizer)
        if self.scaler is None and isinstance(step.optimizer, torch.optim.LBFGS):
            # Run the rules now, since the weights must not change between LBFGS's evaluations.
            self._counter.before_step(step)

    def _on_closure(self, step: OptimizerStep) -> None:
        if _may_perturb_weights(step) and not step.evaluations:
            self._sync.ignore_perturbation(step.optimizer)

    def _on_gradients(self, step: OptimizerStep) -> None:
        self._sync.check_parameters_known(step.optimizer)
        if self.scaler is None:
            self._counter.before_step(step)
        if not step.has_gradients:
            self._sync.before_step(step.optimizer)

    def _on_step_done(self, step: OptimizerStep) -> None:
        self._sync.after_step(step.optimizer)
        self._is_averaged = False
        if self.scaler is not None:
            # The step bypassed the known scaler, whose `update` may therefore never be called.
            if step.scaler is not self.scaler:
                self._is_postponed = True
        elif self._counter.is_counted(step.optimizer):
            self._counter.after_step(step)
        else:
            self._count_step_of_other_optimizer()

    def _on_step_skipped(self, step: OptimizerStep) -> None:
        self._check_scaler(step)
        if step.scaler not in (None, self.scaler):  # another scaler's `update` is not reported
            self._is_postponed = True

    def _on_scaler_updated(self, _: object) -> None:
        self._is_postponed = True
        if self._sync.averages_every_step:  # Lightning's next pass may not go through DDP
            self._run_postponed()

    def _run_postponed(self) -> None:
        """Run the rules for the update that a loop with a scaler has made, if any. Collective."""
        self._sync.finish_restore()
        if self._is_postponed:
            self._is_postponed = False
            self._before_update()
            self._after_update()

    def _check_scaler(self, step: OptimizerStep) -> None:
        if step.scaler is not None and self.scaler is None:
            raise UsageError(
                "a GradScaler skips different steps on each replica, so the others would hang in a "
                f"synchronization round: {self._scaler_remedy}"
            )

    def _count_step_of_other_optimizer(self) -> None:
        self._uncounted_steps += 1
        if self._uncounted_steps == _MAX_UNCOUNTED_STEPS:
            raise UsageError(
                f"another optimizer has made {_MAX_UNCOUNTED_STEPS} steps since the last step of "
                "the one given to hpctrain, which alone synchronizes the replicas. Call join(), "
                "and hpctrain.reconcile or track with the new optimizer"
            )

    def _take_loss(self) -> tuple[float, int]:
        """Return the loss sum and its weight for this update.

        Without a new loss, the latest one is reused for up to one synchronization period.

        Raises:
            UsageError: A rule reads the loss, and there is no such loss.
        """
        self._updates_without_loss += 1
        _, new_weight = self._new_losses
        if new_weight:
            self._latest_losses = self._new_losses
            self._new_losses = 0.0, 0
            self._updates_without_loss = 0
        period = self._sync.election_period
        # One update may always lack a loss, since a loop may record it only after the step.
        if period and self._updates_without_loss >= max(period, 2):
            raise UsageError(
                "a rule such as Leader reads the training loss, which only the loop knows, and the "
                f"last {self._updates_without_loss} updates had none: {self._loss_remedy}"
            )
        loss_sum, weight = self._latest_losses
        return loss_sum, max(weight, 1)

    def _before_update(self) -> None:
        """Run the rules that act before an update. Collective."""
        loss_sum, weight = self._take_loss()
        self.watchdog.mark_progress(self._sync.step + 1, SYNC_ROUND_PHASE)
        self._sync.before_update(loss_sum, weight)

    def _after_update(self) -> None:
        """Run the rules that act after an update, and print their new warnings. Collective."""
        self._sync.after_update()
        self._is_averaged = False
        self._uncounted_steps = 0
        for listener in self._listeners:
            listener()
        if self.rank == 0:
            for text in self._sync.rules.collect_warnings():
                rule, _, _ = text.partition(":")
                if rule not in self._warned_rules:
                    self._warned_rules.add(rule)
                    manager = self._context.resume_manager
                    is_logged = manager is not None and manager.reporter.log_warning(text)
                    if not is_logged:
                        warn_user(f"warning: {text}")
        self.watchdog.mark_progress(self._sync.step, "the loop")


def _may_perturb_weights(step: OptimizerStep) -> bool:
    """Return True if the optimizer may move the weights before its closure; torch's never do."""
    return step.has_closure and not type(step.optimizer).__module__.startswith("torch.optim")
