"""Several optimizers of one model, such as Muon for its matrices and AdamW for the rest."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from hpctrain.errors import UsageError
from hpctrain.models.memory_format import lay_like_parameters


class Together(torch.optim.Optimizer):
    """Stands for all of them where one is asked for. Every method is local.

    The loop steps them itself, one after the other, or all of them by this one's `step`.
    """

    def __init__(self, members: Sequence[torch.optim.Optimizer]) -> None:
        # Not torch's own: it has nothing of its own, and its step is no step for hooks.
        self.members = tuple(members)

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override] # torch sets its own
        """Those of all."""
        return [group for one in self.members for group in one.param_groups]

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step all; the first one calls the closure, and all use its gradients."""
        first, *others = self.members
        loss = first.step(closure) if closure else first.step()
        for one in others:
            one.step()
        return loss

    def state_dict(self) -> dict[str, Any]:
        """By their place in the list."""
        return {str(place): one.state_dict() for place, one in enumerate(self.members)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Take them back."""
        for place, one in enumerate(self.members):
            one.load_state_dict(state_dict[str(place)])


def together(
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
) -> torch.optim.Optimizer:
    """One optimizer, or what stands for a list of them. Local.

    Raises:
        UsageError: the list is empty.
    """
    if not isinstance(optimizer, (list, tuple)):
        return optimizer  # type: ignore[return-value] # whatever else a script gives is refused later
    if not optimizer:
        raise UsageError("the list of optimizers is empty; for a loop that updates by hand: None")
    return Together(optimizer) if len(optimizer) > 1 else optimizer[0]


def each(optimizer: torch.optim.Optimizer) -> tuple[torch.optim.Optimizer, ...]:
    """The optimizers that one stands for; else itself. Local."""
    return optimizer.members if isinstance(optimizer, Together) else (optimizer,)


def follow_layout(optimizer: torch.optim.Optimizer) -> list[RemovableHandle]:
    """Local. `lay_like_parameters` now and after each `load_state_dict`; returns those hooks.

    For parameters in a flat vector, which may lie otherwise than when the script saved its state.
    """
    for one in each(optimizer):
        lay_like_parameters(one)
    return [one.register_load_state_dict_post_hook(lay_like_parameters) for one in each(optimizer)]
