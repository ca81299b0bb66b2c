"""A script's model and optimizer as the checkpointing code sees them.

Also detects gradients that no optimizer step has applied yet, which a checkpoint would lose.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from hpctrain import torch_compat
from hpctrain.custom_loop.multi_optimizer import optimizer_params, unwrap_optimizers
from hpctrain.models.dtensor import is_dtensor, local_shard
from hpctrain.state import State

if TYPE_CHECKING:
    from hpctrain.sync.replica_layout import ReplicaLayout

_NUM_SAMPLED_PARAMS = 16
"""Approximate number of parameters to inspect; a backward pass reaches most parameters."""


class UnappliedGradDetector:
    """Detects gradients accumulated since the last `optimizer.step()`. All methods are local.

    Args:
        optimizer: The optimizer that applies them; gradients of other parameters are ignored.
        module: The model. FSDP2 accumulates outside `.grad`, so its forward passes are watched.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, module: nn.Module) -> None:
        self._optimizer = optimizer
        self._sampled = evenly_spaced_parameters(optimizer)
        self._ran_forward = self._has_stepped = False
        self._marked: Tensor | None = None
        """The parameter whose gradient was marked by the last read of `has_unapplied_grads`."""
        self._are_discarded = False
        """True if the loop clears pending gradients unused, as a GAN does the discriminator's."""
        self._hooks = [optimizer.register_step_post_hook(self._mark_grads_as_applied)]
        for root in _fsdp2_root_modules(module):
            self._hooks.append(root.register_forward_pre_hook(self._record_training_forward))

    @property
    def has_unapplied_grads(self) -> bool:
        """True if a gradient has been computed that no `optimizer.step()` has applied yet.

        Reading it may synchronize with the GPU.
        """
        has_stepped, self._has_stepped = self._has_stepped, False
        self._detect_discarded_grads()
        if has_stepped and self._are_discarded:
            return False
        if not any(p.grad is not None for p in self._sampled):
            self._sampled = evenly_spaced_parameters(self._optimizer)
        pending = (p for p in self._sampled if p.grad is not None and _is_unapplied_grad(p.grad))
        self._marked = next(pending, None)
        if self._marked is not None:
            self._marked.grad._hpctrain_seen = True  # type: ignore[union-attr] # our own marker
        return self._marked is not None or self._ran_forward

    def close(self) -> None:
        """Remove the optimizer and forward hooks."""
        for hook in self._hooks:
            hook.remove()

    def _record_training_forward(self, module: nn.Module, args: Any) -> None:
        if torch.is_grad_enabled():
            self._ran_forward = True

    def _mark_grads_as_applied(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        self._detect_discarded_grads()
        self._ran_forward, self._has_stepped = False, self._marked is not None
        self._marked = None
        if not any(p.grad is not None for p in self._sampled):
            self._sampled = evenly_spaced_parameters(optimizer)
        for parameter in self._sampled:
            if (gradient := parameter.grad) is not None:
                gradient._hpctrain_used = torch_compat.tensor_version(gradient)  # type: ignore[attr-defined] # ours

    def _detect_discarded_grads(self) -> None:
        """Detect whether the training loop clears gradients without an optimizer step.

        This is the case if the gradient that was tagged at the last check is gone.
        """
        if self._marked is not None and not hasattr(self._marked.grad, "_hpctrain_seen"):
            self._are_discarded = True


def evenly_spaced_parameters(optimizer: torch.optim.Optimizer) -> list[nn.Parameter]:
    """Return an evenly spaced subset of an optimizer's trainable parameters. Local.

    Parameters that have a gradient are preferred.
    """
    params = [p for p in optimizer_params(optimizer) if p.requires_grad]
    params = [p for p in params if p.grad is not None] or params
    return params[:: max(1, len(params) // _NUM_SAMPLED_PARAMS)]


def _is_unapplied_grad(gradient: Tensor) -> bool:
    """Return True if the gradient is nonzero and was modified since the last optimizer step."""
    if getattr(gradient, "_hpctrain_used", None) == torch_compat.tensor_version(gradient):
        return False
    local = local_shard(gradient)
    return bool((local.coalesce().values() if local.is_sparse else local).any())


def _fsdp2_root_modules(module: nn.Module) -> list[nn.Module]:
    """Return the outermost modules to which `fully_shard` was applied."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if isinstance(module, getattr(fsdp, "FSDPModule", ())):
        return [module]
    children = module.children() if fsdp else ()
    return [root for child in children for root in _fsdp2_root_modules(child)]


def fsdp2_modules(module: nn.Module) -> list[nn.Module]:
    """Return all parts of a model to which `fully_shard` was applied. Local."""
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    return [part for part in module.modules() if isinstance(part, kind)]


def is_sharded(module: nn.Module) -> bool:
    """Return True if FSDP or tensor parallelism shards any part of a model. Local."""
    fsdp1 = getattr(sys.modules.get("torch.distributed.fsdp"), "FullyShardedDataParallel", ())
    has_fsdp1 = any(isinstance(part, fsdp1) for part in module.modules())
    return has_fsdp1 or any(map(is_dtensor, module.parameters()))


def find_grad_scaler(objects: Iterable[Any]) -> Any:
    """Return the first enabled `GradScaler` among some objects, or None. Local."""
    scalers = (value for value in objects if isinstance(value, torch.amp.GradScaler))
    return next((scaler for scaler in scalers if scaler.is_enabled()), None)


class CheckpointedModel:
    """A model and its optimizer, registered for checkpointing.

    The script synchronizes the gradients itself, for example with DDP. `GradientReducer` offers the
    same interface for a model that was passed to `attach`.

    Args:
        user_model: The script's model, without DDP and `torch.compile` wrappers.
        optimizer: The optimizer of its parameters.
        is_accumulating: Returns True while a step is in progress, which delays checkpoints.
        ddp: The `DistributedDataParallel` around the model, if there is one.
    """

    algorithm = "the script's own"
    """Description of how the ranks synchronize gradients or parameters, for env.json."""
    replicas: ReplicaLayout | None = None
    """The groups of ranks that hold equal parameters; None if all ranks do."""
    may_recover = False
    """True if a leader restores this replica when it contains inf or NaN."""

    def __init__(
        self,
        user_model: nn.Module,
        optimizer: torch.optim.Optimizer,
        is_accumulating: Callable[[], bool] = lambda: False,
        ddp: nn.Module | None = None,
    ) -> None:
        self.user_model, self.optimizer, self.ddp = user_model, optimizer, ddp
        self._is_accumulating = is_accumulating
        optimizers = unwrap_optimizers(optimizer)
        self._detectors = [UnappliedGradDetector(member, user_model) for member in optimizers]

    def step_metrics(self) -> dict[str, Any]:
        """Return this model's communication statistics for a row of metrics.jsonl. Local.

        The script does its own communication, so the counts of bytes sent are unknown (None).
        """
        return {"bytes_sent_intra": None, "bytes_sent_inter": None, "bytes_source": None}

    @property
    def is_accumulating(self) -> bool:
        """True while gradients are being accumulated, so that no checkpoint may be taken. Local."""
        return self._is_accumulating()

    @property
    def has_pending_grads(self) -> bool:
        """True if there are gradients that no optimizer step has applied yet. Local."""
        # A list, not a generator: every detector must update its marks.
        return any([detector.has_unapplied_grads for detector in self._detectors])

    def checkpoint_states(self, name: str) -> dict[str, State]:
        """Return the model's state for a checkpoint, without the optimizer state. Collective."""
        from hpctrain.models.module_state import get_module_state  # `attach` alone does not need it

        return {f"model.{name}": get_module_state(self.user_model)}

    def load_checkpoint_states(self, name: str, parts: dict[str, State]) -> None:
        """Restore the model's parameters and buffers from a loaded checkpoint. Collective.

        Raises:
            ConfigError: The checkpoint belongs to another model.
        """
        from hpctrain.models.module_state import load_module_state

        load_module_state(self.user_model, parts[f"model.{name}"])

    def close(self, *, collective: bool) -> None:
        """Remove the hooks from the model and the optimizer; `collective` is ignored here."""
        for detector in self._detectors:
            detector.close()


def _model_wrapper_chain(model: Any) -> list[Any]:
    """Return a model's DDP and `torch.compile` wrappers, outermost first, then the model. Local."""
    layers = [model]
    while isinstance(model, nn.Module):
        if isinstance(model, (nn.parallel.DistributedDataParallel, nn.DataParallel)):
            model = model.module
        else:
            model = torch_compat.child_dict(model).get(torch_compat.COMPILE_WRAPPER_CHILD)
        layers += [model] * (model is not None)
    return layers


def unwrap_model(model: Any) -> Any:
    """Return the model inside torch's wrappers, in whatever order they were applied. Local."""
    return _model_wrapper_chain(model)[-1]


def find_ddp_wrapper(model: nn.Module) -> nn.Module | None:
    """Return the `DistributedDataParallel` among a model's wrappers, if there is one. Local."""
    kind = nn.parallel.DistributedDataParallel
    return next((layer for layer in _model_wrapper_chain(model) if isinstance(layer, kind)), None)
