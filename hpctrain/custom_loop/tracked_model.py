"""A model of the script with its optimizer, as checkpoints see it.

Finds gradients that wait for an update, which a checkpoint would lose.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from hpctrain import torch_compat
from hpctrain.custom_loop.multi_optimizer import each
from hpctrain.models.dtensor import local_part
from hpctrain.state import State

_SAMPLE = 16
"""How many parameters are looked at; a backward pass reaches most of them."""


class UnusedGradients:
    """Notices gradients that came after the last `optimizer.step()`. Every method is local.

    Args:
        optimizer: The optimizer that uses them; other parameters' gradients do not count.
        module: The model. FSDP2 accumulates outside `.grad`, so its forward passes are watched.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, module: nn.Module | None = None) -> None:
        self._optimizer = optimizer
        self._some = sample_of(optimizer)
        self._has_passed = self._has_stepped = False
        self._seen: Tensor | None = None
        """A parameter whose unused gradient the last look has marked."""
        self._are_discarded = False
        """Whether the loop clears such gradients unused, as a GAN does the discriminator's."""
        self._hooks = [optimizer.register_step_post_hook(self._after_step)]
        for root in _fsdp2_roots(module) if module is not None else ():
            self._hooks.append(root.register_forward_pre_hook(self._before_forward))

    @property
    def exist(self) -> bool:
        """Whether there are any. On a GPU this may wait for it."""
        has_stepped, self._has_stepped = self._has_stepped, False
        self._note_discarded()
        if has_stepped and self._are_discarded:
            return False
        if not any(p.grad is not None for p in self._some):
            self._some = sample_of(self._optimizer)
        self._seen = next((p for p in self._some if p.grad is not None and _is_new(p.grad)), None)
        if self._seen is not None:
            self._seen.grad._hpctrain_seen = True  # type: ignore[union-attr] # a mark of ours
        return self._seen is not None or self._has_passed

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()

    def _before_forward(self, module: nn.Module, args: Any) -> None:
        if torch.is_grad_enabled():
            self._has_passed = True

    def _after_step(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        self._note_discarded()
        self._has_passed, self._has_stepped = False, self._seen is not None
        self._seen = None
        if not any(p.grad is not None for p in self._some):
            self._some = sample_of(optimizer)
        for parameter in self._some:
            if (gradient := parameter.grad) is not None:
                gradient._hpctrain_used = torch_compat.tensor_version(gradient)  # type: ignore[attr-defined] # ours

    def _note_discarded(self) -> None:
        if self._seen is not None and not hasattr(self._seen.grad, "_hpctrain_seen"):
            self._are_discarded = True


def sample_of(optimizer: torch.optim.Optimizer) -> list[Tensor]:
    """Return some of an optimizer's parameters, preferably those with a gradient. Local."""
    held = [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]
    held = [p for p in held if p.grad is not None] or held
    return held[:: max(1, len(held) // _SAMPLE)]


def _is_new(gradient: Tensor) -> bool:
    """Whether it was written to since it was used, and not to clear it."""
    if getattr(gradient, "_hpctrain_used", None) == torch_compat.tensor_version(gradient):
        return False
    local = local_part(gradient)
    return bool((local.coalesce().values() if local.is_sparse else local).any())


def _fsdp2_roots(module: nn.Module) -> list[nn.Module]:
    """Return the outermost modules to which `fully_shard` was applied."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if isinstance(module, getattr(fsdp, "FSDPModule", ())):
        return [module]
    return [root for child in module.children() for root in _fsdp2_roots(child)] if fsdp else []


if TYPE_CHECKING:
    from hpctrain.sync.replicas import Replicas


class Model:
    """By itself one whose gradients are the script's own affair; an `AttachedModel` answers alike.

    Args:
        given: As the script has it.
        optimizer: Of its parameters.
        is_open: Says whether a step is under way that must end before anything can be saved.
        ddp: The `DistributedDataParallel` around it, if there is one.
    """

    algorithm = "the script's own"
    """What brings the ranks' gradients or parameters together, for env.json."""
    replicas: Replicas | None = None
    """Which ranks hold equal parameters; None: all of them."""
    may_recover = False
    """Whether a leader restores this replica if it holds inf or NaN."""

    def __init__(
        self,
        given: nn.Module,
        optimizer: torch.optim.Optimizer,
        is_open: Callable[[], bool] = lambda: False,
        ddp: nn.Module | None = None,
    ) -> None:
        self.given, self.optimizer, self._is_open = given, optimizer, is_open
        self.ddp = ddp
        self._unused = [UnusedGradients(one, given) for one in each(optimizer)]

    def tally(self) -> dict[str, Any]:
        """Local. Fields for a step's line of the record (`runs.metrics.FIELDS`)."""
        return {"bytes_sent_intra": None, "bytes_sent_inter": None, "bytes_source": None}

    @property
    def open(self) -> bool:
        """Local. As `is_open` says."""
        return self._is_open()

    @property
    def fresh(self) -> bool:
        """Local. Whether there are gradients that no update has used."""
        return any([unused.exist for unused in self._unused])  # each remembers its last look

    def states(self, name: str) -> dict[str, State]:
        """Collective. What a checkpoint holds of it beside the optimizer."""
        from hpctrain.models.module_state import module_state  # `attach` alone does not need it

        return {f"model.{name}": module_state(self.given)}

    def load_states(self, name: str, parts: dict[str, State]) -> None:
        """Collective. Take that back.

        Raises:
            ConfigError: it is of another model.
        """
        from hpctrain.models.module_state import load_module_state

        load_module_state(self.given, parts[f"model.{name}"])

    def close(self, *, together: bool) -> None:
        """Remove the hooks; collective with `together`."""
        for unused in self._unused:
            unused.close()


def _layers(model: Any) -> list[Any]:
    """Return the model and what is inside DDP and torch.compile, outermost first. Local."""
    layers = [model]
    while isinstance(model, nn.Module):
        is_parallel = isinstance(model, (nn.parallel.DistributedDataParallel, nn.DataParallel))
        model = (
            model.module
            if is_parallel
            else torch_compat.child_dict(model).get(torch_compat.COMPILE_WRAPPER_CHILD)
        )
        layers += [model] * (model is not None)
    return layers


def unwrapped(model: Any) -> Any:
    """Return the model inside torch's wrappers, in whatever order they were applied. Local."""
    return _layers(model)[-1]


def ddp_of(model: nn.Module) -> nn.Module | None:
    """Return the `DistributedDataParallel` among a model's wrappers, if there is one. Local."""
    kind = nn.parallel.DistributedDataParallel
    return next((layer for layer in _layers(model) if isinstance(layer, kind)), None)
