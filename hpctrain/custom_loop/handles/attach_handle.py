"""The handle that `hpctrain.attach` returns, and its checks of `optimizer.step()`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.optim import Optimizer

from hpctrain import torch_compat
from hpctrain.custom_loop.core.collectives import (
    allreduce_tensor,
    broadcast_object,
    equal_on_all_ranks,
)
from hpctrain.custom_loop.core.multi_optimizer import optimizer_params
from hpctrain.custom_loop.core.watchdog import SyncPoint
from hpctrain.custom_loop.grad_sync import optimizer_step_checks
from hpctrain.custom_loop.grad_sync.backward_hooks import BackwardCoordinator
from hpctrain.custom_loop.grad_sync.gradient_reducer import GradientReducer
from hpctrain.custom_loop.grad_sync.reject_ddp_wrapper import forbid_ddp_wrapping
from hpctrain.custom_loop.handles.base_loop_handle import LoopHandle
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel
from hpctrain.custom_loop.model.rng import broadcast_new_parameters
from hpctrain.custom_loop.updates.counter import call_after_updates
from hpctrain.custom_loop.updates.hooks import Event, OptimizerStep, Stage
from hpctrain.errors import UsageError
from hpctrain.params.checksum import combined_tensor_checksum
from hpctrain.transport.communicator import Communicator

_MAX_CHECK_INTERVAL = 1024
"""Most updates between two cross-rank parameter checks; the interval doubles up to this."""


class GradSyncHandle(LoopHandle):
    """The handle that `attach` returns for data-parallel training with gradient averaging.

    In most training loops, you can call `loss.backward()` and `optimizer.step()` as usual. If ranks
    have different numbers of samples, use the handle's `backward` and `step` methods instead. For
    gradient accumulation, use the handle's `accumulate` method. If you assign gradients manually,
    call the handle's `average_gradients` method. For contrastive losses, use the handle's `gather`
    method. The methods for checkpointing and for communication between ranks are inherited from
    `LoopHandle`.
    """

    def __init__(
        self,
        comm: Communicator,
        model: CheckpointedModel,
        coordinator: BackwardCoordinator,
        reducer: GradientReducer,
    ) -> None:
        super().__init__(comm, model)
        self._coordinator = coordinator
        self._reducer = reducer
        self._optimizer = reducer.optimizer
        self._last_equal_update = 0
        self._updates = 0
        self._known_params = WeakKeyDictionary({o: _params_by_id(o) for o in model.hooks.given})
        """The parameters that each optimizer had at its last step, by id."""
        self._synced_params = {id(p): p for p in reducer.user_model.parameters()}
        """The model's parameters whose gradients are averaged, by id."""
        self._finite_guard = optimizer_step_checks.NonFiniteGradGuard(reducer)
        clear = self._finite_guard.clear_found_inf
        model.hooks.subscribe(
            Stage.RESTORE, {Event.AFTER_UPDATE: clear, Event.UPDATE_SKIPPED: clear}
        )
        model.hooks.subscribe(
            Stage.CHECKS,
            {
                Event.STEP_CALLED: self._register_new_parameters,
                Event.BEFORE_UPDATE: self._check_gradients,
            },
        )
        call_after_updates(model.hooks, Stage.CHECKS, self._check_params_in_sync)
        model.cleanup.enter_context(forbid_ddp_wrapping(model.hooks))

    def backward(self, loss: torch.Tensor | None, samples: int) -> None:
        """Backpropagate a mean loss, weighting each rank by its number of samples. Collective.

        Use this method in place of `loss.backward()` if ranks may have different numbers of samples
        or tokens. The resulting gradient is the mean over all samples that the ranks have processed
        since the last optimizer step. Every sample therefore has the same weight, regardless of
        which rank processed it.

        Args:
            loss: The mean loss over this rank's samples. Pass None if this rank has no samples.
            samples: The number of samples or tokens from which this rank computed `loss`.

        Raises:
            UsageError: You passed `loss=None` although the model is sharded. With a sharded model,
                every rank must compute a loss in every step. This error is also raised if you
                called `attach` with `loss="sum"`.
        """
        if self._coordinator.loss_weight == 0.0:
            samples = 0  # this rank's batch from hpctrain.share is only padding
        self._record_batch_size(samples)
        if (manager := self._context.resume_manager) and manager.measurement:
            manager.measurement.note_weighted_loss()
        reductions = self._coordinator.num_reductions
        weight = samples
        if (shard_comm := self._reducer.shard_comm) is not None:
            if loss is None:
                raise UsageError(
                    "sync.backward got loss=None, but with fully_shard every rank must run the "
                    "model at every step; give a rank without samples the loss of any sample, and "
                    "samples=0"
                )
            samples = int(allreduce_tensor(shard_comm, torch.tensor(samples, device="cpu")))
            weight *= shard_comm.size  # FSDP averages over these ranks
        self._coordinator.add_to_sample_count(samples)
        if loss is not None:
            (loss * weight).backward()
        if self._coordinator.num_reductions == reductions and not self._coordinator.accumulating:
            self._coordinator.sync_ranks_at(SyncPoint.BACKWARD)  # the loss reached no parameter

    @contextmanager
    def accumulate(self) -> Iterator[None]:
        """Accumulate gradients without communication inside a `with` block, like `no_sync`. Local.

        The accumulated gradients are averaged over all ranks in the next backward pass outside the
        `with` block. Calling the handle's `step` method also averages the accumulated gradients.
        """
        self._coordinator.set_no_sync(True)
        try:
            yield
        finally:
            self._coordinator.set_no_sync(False)

    def average_gradients(self) -> None:
        """Average manually assigned `.grad` tensors over all ranks. Collective.

        If you compute gradients without `backward()`, for example with `torch.autograd.grad`, call
        this method before `optimizer.step()`.
        """
        if (factor := self._coordinator.grad_scale) != 1.0:
            for parameter in self._reducer.user_model.parameters():
                if parameter.grad is not None:
                    parameter.grad = parameter.grad * factor
        self._reducer.is_accumulating = True
        self._coordinator.sync_ranks_at(SyncPoint.BACKWARD)

    def step(self, closure: Callable[[], Any] | None = None) -> None:
        """Run `optimizer.step()` with the averaged gradients, then clear the gradients. Collective.

        A rank without samples may call `step` without a preceding backward pass. A rank that skips
        the backward pass contributes zeros when the gradients are averaged. If every rank computes
        a loss in every step, you can call `optimizer.step()` directly instead.

        Args:
            closure: A function that recomputes the loss and the gradients, for optimizers such as
                LBFGS.

        Raises:
            NonFinite: A gradient contains inf or NaN, so the parameters were not updated. With a
                fused optimizer on a GPU, the invalid update is skipped and the error is raised one
                step later.
            UsageError: The optimizer requires a closure, but you passed none. This error is also
                raised if you already called `optimizer.step()` with the same gradients.
        """
        self._coordinator.wait_for_all_ranks_to_step()
        closure_arg = inspect.signature(self._optimizer.step).parameters.get("closure")
        if closure is None and closure_arg and closure_arg.default is inspect.Parameter.empty:
            raise UsageError(
                f"{type(self._optimizer).__name__} computes the loss itself: give it a function "
                "that clears the gradients, calls backward and returns the loss, as "
                "optimizer.step(closure) or sync.step(closure)"
            )
        reducer = self._reducer
        if closure is None and not reducer.grads_averaged and reducer.has_reduced_grads():
            raise UsageError(
                "the optimizer has used these gradients already; call either optimizer.step() (or "
                "scaler.step(optimizer)) or sync.step(), not both"
            )
        try:
            if closure:
                self._optimizer.step(closure)
            else:
                self._optimizer.step()
        finally:
            reducer.zero_grad()

    def gather(self, rows: torch.Tensor) -> torch.Tensor:
        """Concatenate the tensors of all ranks along dimension 0. Collective.

        Gradients flow back through the `gather` operation. Use this method for losses that compare
        the samples of a batch with each other, such as contrastive losses. If every rank computes
        the loss from the complete gathered tensor, you get the same gradients as in single-process
        training.

        Args:
            rows: A tensor with one row for each sample on this rank. Ranks may have different
                numbers of rows, including zero.

        Returns:
            A tensor that contains the rows from all ranks. Every rank receives the same tensor.
        """
        from hpctrain.custom_loop.grad_sync.all_gather import all_gather_rows

        return all_gather_rows(self._comm, rows, self._coordinator)

    def _no_sync(self) -> AbstractContextManager[Any]:
        return self.accumulate()

    def _sync_ranks_at(self, point: SyncPoint) -> None:
        self._coordinator.sync_ranks_at(point)

    def _wait_for_all_ranks(self) -> None:
        """Wait until all ranks have left their training loops. Collective.

        A rank that left early takes part in the others' passes with zero gradients, and then takes
        over the parameters and the optimizer state that they end with.

        Raises:
            NonFinite: a GPU has skipped the last update.
        """
        missed = self._coordinator.join()
        texts = self._reducer.comm.allgather_bytes(str(missed).encode())
        missed_by_rank = [int(text) for text in texts]
        if any(missed_by_rank):
            last_to_finish = missed_by_rank.index(min(missed_by_rank))
            self._reducer.broadcast_model_state(last_to_finish)
        self._finite_guard.raise_if_last_step_skipped()

    def _remove_model_hooks(self, *, collective: bool) -> None:
        """Remove the hooks and, with `collective`, make the buffers equal on all ranks.

        Floating-point buffers are averaged, and the others are broadcast from rank 0.
        """
        self._coordinator.reducers.remove(self._reducer)
        if collective:
            for name, buffer in self._reducer.flat.buffers.items():
                if buffer.is_floating_point() or buffer.is_complex():
                    buffer.copy_(allreduce_tensor(self._comm, buffer) / self.size)
                else:  # a count, a table or a mask
                    buffer.copy_(broadcast_object(self._comm, buffer, name))
        super()._remove_model_hooks(collective=collective)
        if not self._coordinator.reducers:
            self._coordinator.close(collective=collective)

    def _check_gradients(self, step: OptimizerStep) -> None:
        """Before an update, raise if the gradients are not averaged or not finite.

        The loss of a closure is replaced by that of all ranks, so that line searches agree.
        """
        if step.is_given:
            optimizer_step_checks.check_grads_synced(self._reducer, self._coordinator)
        if step.is_given and isinstance(step.loss, (torch.Tensor, float, int)):
            loss = step.loss.detach() if isinstance(step.loss, torch.Tensor) else step.loss
            weight = self._coordinator.last_weight
            if self._coordinator.sums_grads:
                factor = 1 if weight > 0 else 0  # a padding batch adds nothing
                step.loss = self.sum(loss * factor)
            else:
                step.loss = self.mean(loss, weight)
        searches_line = step.optimizer.defaults.get("line_search_fn") and step.evaluations > 1
        if not searches_line:  # a line search itself rejects a trial point whose loss overflows
            self._finite_guard.before_step(step)

    def _check_params_in_sync(self) -> None:
        """Compare the ranks' parameter checksums after updates 1, 2, 4, ..., then periodically."""
        self._updates += 1
        if self._updates < _MAX_CHECK_INTERVAL:
            is_due = self._updates.bit_count() == 1  # a power of two
        else:
            is_due = self._updates % _MAX_CHECK_INTERVAL == 0
        if not is_due:
            return
        comm = self._reducer.comm
        arrivals = self._coordinator.sync_ranks_at(SyncPoint.PARAM_CHECK)
        if arrivals[SyncPoint.PARAM_CHECK] < comm.size:
            # Some ranks have left their loop, so the parameters cannot be compared.
            return
        checksum = combined_tensor_checksum(self._reducer.trainable_tensors())
        if not equal_on_all_ranks(comm, checksum):
            raise UsageError(
                f"the ranks' parameters differ after update {self._updates}, and did not after "
                f"update {self._last_equal_update}. Usual causes: one rank loaded a checkpoint "
                "after hpctrain.attach, learning rates differ, or the loop changes parameters by "
                "random numbers that are not the same on all ranks"
            )
        self._last_equal_update = self._updates

    def _register_new_parameters(self, step: OptimizerStep) -> None:
        """Start averaging parameters that were added to the model and to an optimizer.

        Runs before every optimizer's step, and is collective only if there are such parameters.
        Also rejects a step inside `backward()`.
        """
        optimizer = step.optimizer
        params = _params_by_id(optimizer)
        synced = self._synced_params.keys()
        if torch_compat.backward_pass_id() is not None and params.keys() & synced:
            raise UsageError(
                "an optimizer steps inside backward(), where the gradients are still local: "
                "they are averaged at its end. Call optimizer.step() after it"
            )
        if self._known_params.get(optimizer, {}).keys() == params.keys():
            return
        self._known_params[optimizer] = params
        if step.is_given:
            optimizer_step_checks.check_model_and_optimizer(self._reducer.user_model, optimizer)
        present = {id(p): p for p in self._reducer.user_model.parameters()}
        new = [p for key, p in params.items() if key in present and key not in synced]
        if not new:
            return
        broadcast_new_parameters(self._comm, new)
        self._reducer.add_parameters(new, self._coordinator.grad_scale)
        self._synced_params = {k: p for k, p in present.items() if k in synced or k in params}


def _params_by_id(optimizer: Optimizer) -> dict[int, torch.nn.Parameter]:
    """Return an optimizer's parameters by `id`; holding them keeps the ids unique. Local."""
    return {id(parameter): parameter for parameter in optimizer_params(optimizer)}
