"""What an update must not begin with in a loop of one's own: it would drive the ranks apart."""

from __future__ import annotations

import inspect
from typing import Any

import torch
from torch import Tensor, nn

from hpctrain import torch_compat
from hpctrain.custom_loop.ddp_guard import require_no_ddp
from hpctrain.custom_loop.grad_sync.backward_hooks import Passes
from hpctrain.custom_loop.grad_sync.reducer import AttachedModel
from hpctrain.custom_loop.multi_optimizer import each
from hpctrain.errors import NonFinite, UsageError
from hpctrain.transport.pinned_memory import HostCopy


def require_ready(model: AttachedModel, passes: Passes) -> None:
    """Refuse to update from gradients that the other ranks do not have. Local.

    Raises:
        UsageError: says how the loop came there, and what to do.
    """
    if passes.unfinished:
        raise UsageError(
            "the last backward pass was broken off by an exception, and this rank's gradients "
            "are not those of the others; end all ranks and resume"
        )
    if model.open:
        raise UsageError(
            "the last backward pass stood inside sync.accumulate(), so that its gradients are "
            "this rank's own; put the last one of a step outside, or call sync.step()"
        )
    if not model.averaged and model.assigned_by_hand():
        raise UsageError(
            "these gradients were assigned, not made by backward(), and are this rank's own; "
            "call sync.average_gradients() before optimizer.step()"
        )
    if model.remembers and not model.knows_scale and inside_scaler():
        raise UsageError(
            "this exchange holds gradients back for later steps, and must know by how much a "
            "GradScaler scales them: hpctrain.attach(..., scaler=scaler)"
        )


class FiniteOnly:
    """Keeps inf and NaN in the averaged gradients out of a model's updates. Every method is local.

    Optimizers that are fused leave such an update out by themselves on a GPU. The host hears of it
    before the next one, and so waits for nothing that is still to be computed.

    Args:
        model: The model.
    """

    def __init__(self, model: AttachedModel) -> None:
        self._model = model
        self._overflow: Tensor | None = None
        """As `AttachedModel.overflow`, of the gradients that are used at present."""
        self._heard: HostCopy | None = None
        """The same, on its way to the host."""

    def begin(self, optimizer: Any) -> None:
        """An optimizer is about to update.

        Raises:
            NonFinite: a gradient is inf or NaN, or one of the update before was.
        """
        if self._model.averaged:  # else an optimizer before this one has used them
            self.require_last()
            self._overflow = None
            if inside_scaler():
                return
            if self._leaves_out():
                self._overflow = self._model.overflow()
                self._heard = HostCopy(self._overflow)
            elif not self._model.is_finite():
                raise NonFinite(
                    "a gradient is inf or NaN; nothing was updated. Lower the step size or clip"
                )
        if self._overflow is not None:
            optimizer.found_inf = self._overflow  # as a GradScaler tells it

    def end(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        """Hook: it has updated, or was told to."""
        if self._overflow is not None:
            vars(optimizer).pop("found_inf", None)

    def require_last(self) -> None:
        """Refuse to go on where the last update was left out.

        Raises:
            NonFinite: it was.
        """
        heard, self._heard = self._heard, None
        if heard is not None and heard.read():
            raise NonFinite(
                "a gradient of the last update was inf or NaN; the GPU has left that update out. "
                "Lower the step size or clip"
            )

    def _leaves_out(self) -> bool:
        on_gpu = self._model.inside is None and self._model.flat.grads_P.is_cuda
        return on_gpu and all(
            map(torch_compat.can_skip_step_on_device, each(self._model.optimizer))
        )


def inside_scaler() -> bool:
    """Whether a GradScaler that scales is calling. Local."""
    frame = inspect.currentframe()
    while frame is not None and not frame.f_code.co_filename.endswith(
        torch_compat.GRAD_SCALER_FILE
    ):
        frame = frame.f_back
    return frame is not None and bool(frame.f_locals["self"].is_enabled())


def require_own(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Refuse an optimiser of other parameters, and a model whose gradients DDP sums. Local.

    Raises:
        UsageError: says how many they are, or what to give instead.
    """
    require_no_ddp(model)
    known = {id(parameter) for parameter in model.parameters()}
    strangers = [p for g in optimizer.param_groups for p in g["params"] if id(p) not in known]
    if strangers:
        raise UsageError(
            f"the optimizer holds {len(strangers)} parameter(s) that the model does not have; "
            "make it from model.parameters(), or attach all models that it updates as one, "
            "nn.ModuleList([one, other])"
        )
