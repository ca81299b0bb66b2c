"""The handle that `hpctrain.attach` returns, and its hooks on `optimizer.step()`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from hpctrain import torch_compat
from hpctrain.custom_loop.base_loop_handle import LoopHandle
from hpctrain.custom_loop.collectives import allreduce_tensor, broadcast_object, equal_on_all_ranks
from hpctrain.custom_loop.grad_sync import optimizer_step_checks
from hpctrain.custom_loop.grad_sync.backward_hooks import BackwardCoordinator, SyncPoint
from hpctrain.custom_loop.grad_sync.gradient_reducer import GradientReducer
from hpctrain.custom_loop.multi_optimizer import optimizer_params, unwrap_optimizers
from hpctrain.custom_loop.reject_ddp_wrapper import forbid_ddp_wrapping
from hpctrain.custom_loop.rng import broadcast_new_parameters
from hpctrain.errors import UsageError
from hpctrain.models.checksum import combined_tensor_checksum
from hpctrain.transport.communicator import Communicator

_MAX_CHECK_INTERVAL = 1024
"""Most updates between two cross-rank parameter checks; the interval doubles up to this."""


class GradSyncHandle(LoopHandle):
    """Handle returned by `attach`, for a model whose gradients are averaged in `backward()`.

    A loop can keep calling `loss.backward()` and `optimizer.step()`. The methods of this handle
    cover special cases: ranks with unequal or no samples (`backward`, `step`), gradient
    accumulation (`accumulate`), manually assigned gradients (`average_gradients`) and contrastive
    losses (`gather`). See `LoopHandle` for collectives, checkpointing and `join`.
    """

    def __init__(
        self, comm: Communicator, coordinator: BackwardCoordinator, reducer: GradientReducer
    ) -> None:
        super().__init__(comm, reducer)
        self._coordinator, self._reducer, self._optimizer = coordinator, reducer, reducer.optimizer
        self._updates = 0
        self._optimizers = optimizers = unwrap_optimizers(reducer.optimizer)
        self._known_params = WeakKeyDictionary({o: _params_by_id(o) for o in self._optimizers})
        """The parameters that each optimizer had at its last step, by id."""
        self._synced_params = {id(p): p for p in reducer.user_model.parameters()}
        """The model's parameters whose gradients are averaged, by id."""
        self._finite_guard = optimizer_step_checks.NonFiniteGradGuard(reducer)
        self.cleanup = ExitStack()
        """Removes the hooks from the model and its optimizers when closed."""
        hooks = [register_optimizer_step_pre_hook(self._register_new_parameters)]
        hooks += [o.register_step_pre_hook(self._check_before_optimizer_step) for o in optimizers]
        hooks += [o.register_step_post_hook(self._finite_guard.clear_found_inf) for o in optimizers]
        hooks.append(optimizers[-1].register_step_post_hook(self._check_params_in_sync))
        for hook in hooks:
            self.cleanup.callback(hook.remove)
        self.cleanup.enter_context(forbid_ddp_wrapping(reducer.user_model, self._optimizers[-1]))

    def backward(self, loss: torch.Tensor | None, samples: int) -> None:
        """Backpropagate a mean loss, weighting each rank by its number of samples. Collective.

        Use this method in place of `loss.backward()` if ranks may have different numbers of samples
        or tokens. Every `.grad` is then the mean over all samples since the last update, not the
        mean of the ranks' means.

        Args:
            loss: The mean loss over this rank's samples, or None if it has none.
            samples: The number of these samples or tokens.

        Raises:
            UsageError: `loss` is None for a sharded model, which every rank must run; or the model
                was attached with `loss="sum"`.
        """
        if self._coordinator.loss_weight == 0.0:
            samples = 0  # this rank's batch from hpctrain.share is only padding
        self._record_batch_size(samples)
        if (manager := self._context.resume_manager) and manager.measurement:
            manager.measurement.note_weighted_loss()
        reductions, weight = self._coordinator.num_reductions, samples
        if (shard_comm := self._reducer.shard_comm) is not None:
            if loss is None:
                raise UsageError(
                    "every rank passes through a model of fully_shard at every step; give a rank "
                    "without samples the loss of any sample, and samples=0"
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

        The next backward pass outside the block, or `step`, averages the accumulated sum.
        """
        self._coordinator.set_no_sync(True)
        try:
            yield
        finally:
            self._coordinator.set_no_sync(False)

    def average_gradients(self) -> None:
        """Average gradients that the loop assigned to `.grad` without `backward()`. Collective.

        Call this method before `optimizer.step()`, for example after `torch.autograd.grad`.
        """
        if (factor := self._coordinator.grad_scale) != 1.0:
            for parameter in self._reducer.user_model.parameters():
                if parameter.grad is not None:
                    parameter.grad = parameter.grad * factor
        self._reducer.is_accumulating = True
        self._coordinator.sync_ranks_at(SyncPoint.BACKWARD)

    def step(self, closure: Callable[[], Any] | None = None) -> None:
        """Run `optimizer.step()` on the averaged gradients, then clear them. Collective.

        A rank without samples may call `step` without a preceding backward pass. That rank
        contributes zero gradients to the backward passes of the other ranks. If every rank has a
        loss in every step, a plain `optimizer.step()` works too.

        Args:
            closure: Recomputes the loss and the gradients, for optimizers such as LBFGS.

        Raises:
            NonFinite: A gradient is inf or NaN; nothing was updated. On a GPU a fused optimizer
                skips the update, and the next step raises.
            UsageError: The optimizer needs a closure, or has already applied these gradients.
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
            self._optimizer.step(closure) if closure else self._optimizer.step()
        finally:
            reducer.zero_grad()

    def gather(self, rows: torch.Tensor) -> torch.Tensor:
        """Concatenate a tensor of all ranks along dimension 0, differentiably. Collective.

        Use this method for losses that compare the samples of a batch with each other, such as
        contrastive losses. If every rank computes the loss over all gathered rows, the gradients
        equal those of a single process with the whole batch.

        Args:
            rows: A tensor with one row per sample of this rank. Ranks may have different numbers of
                rows, including zero.

        Returns:
            A tensor with the rows of all ranks, which is identical on all ranks.
        """
        from hpctrain.custom_loop.all_gather import all_gather_rows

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
        behind = [int(text) for text in self._reducer.comm.allgather_bytes(str(missed).encode())]
        if any(behind):
            self._reducer.broadcast_model_state(behind.index(min(behind)))
        self._finite_guard.raise_if_last_step_skipped()

    def _remove_model_hooks(self, *, collective: bool) -> None:
        """Remove the hooks and, with `collective`, make the buffers equal on all ranks.

        Floating-point buffers are averaged, and the others are broadcast from rank 0.
        """
        self._coordinator.reducers.remove(self._reducer)
        self.cleanup.close()
        if collective:
            for name, buffer in self._reducer.flat.buffers.items():
                if buffer.is_floating_point() or buffer.is_complex():
                    buffer.copy_(allreduce_tensor(self._comm, buffer) / self.size)
                else:  # a count, a table or a mask
                    buffer.copy_(broadcast_object(self._comm, buffer, name))
        super()._remove_model_hooks(collective=collective)
        if not self._coordinator.reducers:
            self._coordinator.close(collective=collective)

    def _check_before_optimizer_step(self, optimizer: Any, args: Any, kwargs: Any) -> Any:
        """Before an optimizer step, raise if the gradients are not averaged or not finite.

        If the step has a closure, wrap that instead, so that it returns the same loss on all ranks.
        """
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        if closure is not None:
            return (args[0],), {"closure": lambda: self._evaluate_closure(optimizer, closure)}
        optimizer_step_checks.check_grads_synced(self._reducer, self._coordinator)
        self._finite_guard.before_step(optimizer)
        self._reducer.mark_grads_applied(optimizer)
        return None

    def _evaluate_closure(self, optimizer: Any, closure: Callable[[], Any]) -> Any:
        """Run an optimizer's closure and return the global loss, so that line searches agree."""
        with torch.enable_grad():
            loss = closure()
        self._reducer.mark_grads_applied(optimizer)
        if self._coordinator.sums_grads:
            return self.sum(loss.detach() * (self._coordinator.last_weight > 0))
        return self.mean(loss.detach(), self._coordinator.last_weight)

    def _check_params_in_sync(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        """Compare the ranks' parameter checksums after updates 1, 2, 4, ..., then periodically."""
        self._updates += 1
        periodic = self._updates % _MAX_CHECK_INTERVAL == 0
        if not periodic and (self._updates > _MAX_CHECK_INTERVAL or self._updates.bit_count() > 1):
            return
        comm = self._reducer.comm
        arrivals = self._coordinator.sync_ranks_at(SyncPoint.PARAM_CHECK)
        if arrivals[SyncPoint.PARAM_CHECK] < comm.size:
            return  # some have left their loop
        checksum = combined_tensor_checksum(self._reducer.trainable_tensors())
        if not equal_on_all_ranks(comm, checksum):
            raise UsageError(
                f"the ranks' parameters differ after update {self._updates}, and did not after "
                f"update {self._updates // 2}. Usual causes: one rank loaded a checkpoint after "
                "hpctrain.attach, learning rates differ, or the loop changes parameters by random "
                "numbers that are not the same on all ranks"
            )

    def _register_new_parameters(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        """Start averaging parameters that were added to the model and to an optimizer.

        Runs before every optimizer's step, and is collective only if there are such parameters.
        Also rejects a step inside `backward()`.
        """
        params, synced = _params_by_id(optimizer), self._synced_params.keys()
        if torch_compat.backward_pass_id() is not None and params.keys() & synced:
            raise UsageError(
                "an optimizer steps inside backward(), where the gradients are still local: "
                "they are averaged at its end. Call optimizer.step() after it"
            )
        if optimizer not in self._optimizers and params.keys() & synced:
            # This optimizer may be taking the place of the attached one.
            self._reducer.manual_updates |= self._reducer.grads_averaged
        if self._known_params.get(optimizer, {}).keys() == params.keys():
            return
        self._known_params[optimizer] = params
        if optimizer in self._optimizers:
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
