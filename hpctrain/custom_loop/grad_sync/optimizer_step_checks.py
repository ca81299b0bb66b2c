"""Checks before `optimizer.step()` that keep the ranks' parameters equal and finite."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from hpctrain import torch_compat
from hpctrain.custom_loop.core.multi_optimizer import optimizer_params, unwrap_optimizers
from hpctrain.custom_loop.grad_sync.backward_hooks import BackwardCoordinator
from hpctrain.custom_loop.grad_sync.gradient_reducer import GradientReducer
from hpctrain.custom_loop.grad_sync.reject_ddp_wrapper import check_no_ddp_wrapper
from hpctrain.custom_loop.updates.hooks import OptimizerStep
from hpctrain.errors import NonFinite, UsageError
from hpctrain.transport.pinned_memory import AsyncHostCopy


def check_grads_synced(reducer: GradientReducer, coordinator: BackwardCoordinator) -> None:
    """Check that the gradients were averaged over all ranks before an optimizer applies them.

    Raises:
        UsageError: The gradients were not averaged.
    """
    if coordinator.in_backward:
        raise UsageError(
            "the last backward pass was interrupted by an exception, so this rank's gradients "
            "differ from the others'; end all ranks and resume"
        )
    if reducer.is_accumulating:
        raise UsageError(
            "the last backward pass ran inside sync.accumulate(), so its gradients are not "
            "averaged; put the last one of a step outside, or call sync.step()"
        )
    if not reducer.grads_averaged and reducer.has_manual_grads():
        raise UsageError(
            "these gradients were assigned, not made by backward(), and are not averaged; "
            "call sync.average_gradients() before optimizer.step()"
        )


class NonFiniteGradGuard:
    """Prevents optimizer steps with inf or NaN in the averaged gradients. All methods are local.

    On a GPU, fused optimizers skip such a step on the device. The host reads the flag only before
    the next step, so it never waits for work that is still queued.

    Args:
        reducer: The gradient reducer of the model.
    """

    def __init__(self, reducer: GradientReducer) -> None:
        self._reducer = reducer
        self._found_inf: Tensor | None = None
        """The device flag from `GradientReducer.non_finite_flag` for the current step."""
        self._host_flag: AsyncHostCopy | None = None
        """The asynchronous copy of that flag to the host."""

    def before_step(self, step: OptimizerStep) -> None:
        """Check the gradients for inf and NaN before an optimizer step.

        A fused optimizer on a GPU is given a `found_inf` flag instead, and skips the step itself.

        Raises:
            NonFinite: A gradient of this step or of the previous one is inf or NaN.
        """
        if self._reducer.grads_averaged:  # else an earlier optimizer of this step has checked them
            self.raise_if_last_step_skipped()
            self._found_inf = None
            if step.scaler is not None:
                return
            if self._can_skip_on_device() and step.is_given:
                self._found_inf = self._reducer.non_finite_flag()
                self._host_flag = AsyncHostCopy(self._found_inf)
            elif not self._reducer.grads_are_finite():
                raise NonFinite(
                    "a gradient is inf or NaN; nothing was updated. Lower the learning rate or "
                    "clip the gradients"
                )
        if self._found_inf is not None and step.is_given:
            vars(step.optimizer)["found_inf"] = self._found_inf  # as a GradScaler sets it

    def clear_found_inf(self, step: OptimizerStep) -> None:
        """Remove the `found_inf` flag from the optimizer after its step."""
        if self._found_inf is not None:
            vars(step.optimizer).pop("found_inf", None)

    def raise_if_last_step_skipped(self) -> None:
        """Raise `NonFinite` if the GPU skipped the previous update because of inf or NaN."""
        host_flag = self._host_flag
        self._host_flag = None
        if host_flag is not None and host_flag.wait_and_get_tensor():
            raise NonFinite(
                "a gradient of the last update was inf or NaN; the GPU has skipped that update. "
                "Lower the learning rate or clip the gradients"
            )

    def _can_skip_on_device(self) -> bool:
        """Return True if all optimizers can skip a non-finite step on the GPU by themselves."""
        on_gpu = self._reducer.shard_comm is None and self._reducer.flat.grads_P.is_cuda
        optimizers = unwrap_optimizers(self._reducer.optimizer)
        return on_gpu and all(map(torch_compat.can_skip_step_on_device, optimizers))


def check_model_and_optimizer(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Check that the model has no DDP wrapper and owns all of the optimizer's parameters.

    Raises:
        UsageError: The message says what to pass instead.
    """
    check_no_ddp_wrapper(model)
    model_ids = {id(parameter) for parameter in model.parameters()}
    foreign = [p for p in optimizer_params(optimizer) if id(p) not in model_ids]
    if foreign:
        raise UsageError(
            f"the optimizer holds {len(foreign)} parameter(s) that the model does not have; "
            "make it from model.parameters(), or attach all models that it updates as one, "
            "nn.ModuleList([one, other]). If they are master weights, give the model's parameters "
            "to an optimizer that keeps the copies in its state"
        )
