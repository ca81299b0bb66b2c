"""Inspect a script's `DistributedDataParallel` wrapper, and rebuild its buckets on resume.

torch has no public interface for this; the private attributes are read through `torch_compat`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any

from torch import Tensor, nn
from torch import distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

from hpctrain import torch_compat
from hpctrain.custom_loop.model.checkpointed_model import unwrap_model
from hpctrain.errors import UsageError
from hpctrain.migrations.scripts import name_bucket_order
from hpctrain.state import strip_wrapper_prefixes

_STATELESS_HOOKS = (
    default_hooks.allreduce_hook,
    default_hooks.bf16_compress_hook,
    default_hooks.fp16_compress_hook,
)


def comm_hook_states(ddp: DistributedDataParallel) -> list[Any]:
    """Return the state objects of DDP's communication hooks, such as PowerSGD's. Local."""
    return [state for _, state in torch_compat.ddp_comm_hooks(ddp) if _can_hold_state(state)]


def _can_hold_state(value: Any) -> bool:
    has_attributes = hasattr(value, "__dict__") or hasattr(value, "__slots__")
    return not isinstance(value, dist.ProcessGroup) and (isinstance(value, dict) or has_attributes)


def replicated_parameter_names(ddp: DistributedDataParallel, world_size: int) -> list[str]:
    """Return the parameters that DDP keeps equal on all ranks, as "param.NAME". Local."""
    is_local_sgd = any(hasattr(state, "start_localSGD_iter") for state in comm_hook_states(ddp))
    if is_local_sgd or ddp.process_group.size() != world_size:
        return []
    names = [n for n, _ in ddp.module.named_parameters() if n not in ddp.parameters_to_ignore]
    return [f"param.{strip_wrapper_prefixes(name)}" for name in names]


class BucketOrder:
    """Saves and restores the order of the parameters in a DDP wrapper's gradient buckets.

    DDP rebuilds its buckets after its first step, in the order in which the gradients arrived. An
    element's place in its bucket decides in which order the ranks add it up, and PowerSGD keeps its
    residuals by bucket. So the first step after a resume needs the rebuilt buckets already.
    """

    def __init__(self, ddp: DistributedDataParallel) -> None:
        self._ddp = ddp
        self._rebuilt: list[Tensor] = []
        """The parameters in bucket order, cached because asking DDP reallocates all buckets."""
        self._first_names = _list_reduced_names(ddp.module)

    def follow_wrapper(self, parent: nn.Module, name: str, child: nn.Module | None) -> None:
        """Follow a new DDP wrapper of the model, if it averages other layers. Local.

        torch calls this hook whenever a module gets a child.
        """
        if not isinstance(parent, DistributedDataParallel) or child is None:
            return
        if unwrap_model(child) is not unwrap_model(self._ddp):
            return
        # A wrapper of the same layers may only serve a validation.
        if _list_reduced_names(child) != self._first_names:
            self._ddp = parent
            self._rebuilt = []

    def save(self, tracked: Iterable[object]) -> list[str]:
        """Return the parameter names in bucket order; [] if it cannot be restored. Collective.

        Args:
            tracked: The objects that the script has given to `track`.
        """
        if not self.can_be_restored(tracked):
            return []
        # The script may have destroyed its process group before the final checkpoint.
        if not self._rebuilt and dist.is_initialized():
            # Right after the first step, DDP would rebuild its buckets only in the next forward.
            torch_compat.rebuild_ddp_buckets(self._ddp)
            buckets = torch_compat.get_ddp_buckets_if_rebuilt(self._ddp) or []
            self._rebuilt = [p for bucket in buckets for p in bucket.parameters()]
        names = {id(parameter): name for name, parameter in self._named_parameters().items()}
        if not all(id(parameter) in names for parameter in self._rebuilt):
            return []  # the script has replaced parameters
        return [names[id(parameter)] for parameter in self._rebuilt]

    def restore(self, order: Sequence[str | int]) -> None:
        """Make DDP rebuild its buckets now, in the order that `save` has returned. Collective."""
        named = self._named_parameters()
        saved = name_bucket_order(order, list(named))
        reduced = _list_reduced_names(self._ddp.module)
        # A script that has run a backward pass before `track` has decided the order itself.
        if torch_compat.rebuild_ddp_buckets(self._ddp) or set(saved) != set(reduced):
            return
        positions = {name: position for position, name in enumerate(reduced)}
        gradients = {name: named[name].grad for name in reduced}
        torch_compat.simulate_ddp_backward(self._ddp, [positions[name] for name in saved])
        for name, gradient in gradients.items():
            named[name].grad = gradient
        torch_compat.rebuild_ddp_buckets(self._ddp)

    def _named_parameters(self) -> dict[str, Tensor]:
        return {strip_wrapper_prefixes(n): p for n, p in self._ddp.module.named_parameters()}

    def can_be_restored(self, tracked: Iterable[object]) -> bool:
        """Return False if the backward pass that `restore` simulates could break DDP or a hook."""
        ddp = self._ddp
        if ddp.static_graph or torch_compat.ddp_option_that_bypasses_hooks(ddp):
            return False
        if any(getattr(layer, "sparse", False) is True for layer in ddp.module.modules()):
            # The simulated backward pass cannot supply a sparse gradient.
            return False
        hooks = [hook for hook, _ in torch_compat.ddp_comm_hooks(ddp)]
        if all(hook in _STATELESS_HOOKS for hook in hooks):
            return True
        # The simulated pass changes the hook's state, which is harmless if a checkpoint restores
        # it.
        ids = set(map(id, tracked))
        return any(id(state) in ids for state in comm_hook_states(ddp))


def register_unfrozen_parameters(
    ddp: DistributedDataParallel, unfrozen: Collection[Tensor]
) -> None:
    """Make DDP average the gradients of parameters that were frozen when it was created. Local.

    A script that unfreezes layers wraps its model again, and a resumed script skips that line.

    Raises:
        UsageError: DDP cannot be rebuilt, because of a hook or a process group of its own.
    """
    own = {parameter for parameter in ddp.module.parameters() if _is_reduced_by_ddp(parameter)}
    own.intersection_update(unfrozen)
    # A script may have frozen them only after it had wrapped its model.
    if not own or own <= torch_compat.find_ddp_parameters(ddp):
        return
    if torch_compat.ddp_comm_hooks(ddp) or ddp.process_group is not dist.group.WORLD:
        raise UsageError(
            "the loop had unfrozen parameters that this DistributedDataParallel does not average, "
            "and hpctrain cannot rebuild one with a hook or its own process group. On a resume, "
            "unfreeze them before the model is wrapped"
        )
    torch_compat.rebuild_ddp_reducer(ddp)


def _list_reduced_names(module: nn.Module) -> list[str]:
    named = module.named_parameters()
    return [strip_wrapper_prefixes(name) for name, p in named if _is_reduced_by_ddp(p)]


def _is_reduced_by_ddp(parameter: Tensor) -> bool:
    return parameter.requires_grad and not torch_compat.is_ignored_by_ddp(parameter)
