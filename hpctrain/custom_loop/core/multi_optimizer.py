"""Treats a model's optimizers as one, such as Muon for its matrices and AdamW for the rest."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from hpctrain.errors import UsageError


class MultiOptimizer(Optimizer):
    """Adapter that presents a list of optimizers as a single one. All methods are local.

    The loop either steps the optimizers itself, in order, or calls this object's `step`.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        # Skip Optimizer.__init__: this class has no state, and its `step` must not run step hooks.
        self.optimizers = tuple(optimizers)

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override] # a plain attribute in torch
        """The parameter groups of all optimizers, concatenated."""
        return [group for member in self.optimizers for group in member.param_groups]

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step all optimizers in order; only the first is given the closure, if there is one."""
        first, *others = self.optimizers
        loss = first.step(closure) if closure else first.step()
        for member in others:
            member.step()
        return loss

    def state_dict(self) -> dict[str, Any]:
        """Return the optimizers' state dicts, keyed by their index in the list."""
        return {str(index): member.state_dict() for index, member in enumerate(self.optimizers)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore every optimizer from the result of `state_dict`."""
        for index, member in enumerate(self.optimizers):
            member.load_state_dict(state_dict[str(index)])


def as_single_optimizer(optimizer: Optimizer | Sequence[Optimizer]) -> Optimizer:
    """Wrap a list of optimizers in a `MultiOptimizer`; return a single optimizer as it is.

    Raises:
        UsageError: The list is empty.
    """
    if not isinstance(optimizer, (list, tuple)):
        return optimizer  # type: ignore[return-value] # other types are rejected later
    if not optimizer:
        raise UsageError("the list of optimizers is empty; pass None for manual updates")
    return MultiOptimizer(optimizer) if len(optimizer) > 1 else optimizer[0]


def unwrap_optimizers(optimizer: Optimizer) -> tuple[Optimizer, ...]:
    """Return the members of a `MultiOptimizer`, or a single optimizer as a tuple of one."""
    return optimizer.optimizers if isinstance(optimizer, MultiOptimizer) else (optimizer,)


def optimizer_params(optimizer: Optimizer) -> list[nn.Parameter]:
    """Return the parameters of all of an optimizer's groups, in order."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]
