"""A model of the script with its optimizer, as checkpoints see it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from hpctrain.state import State
from hpctrain.trainer.own_loop.together import each
from hpctrain.trainer.own_loop.unused import UnusedGradients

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
        model = model.module if is_parallel else model._modules.get("_orig_mod")
        layers += [model] * (model is not None)
    return layers


def unwrapped(model: Any) -> Any:
    """Return the model inside torch's wrappers, in whatever order they were applied. Local."""
    return _layers(model)[-1]


def ddp_of(model: nn.Module) -> nn.Module | None:
    """Return the `DistributedDataParallel` among a model's wrappers, if there is one. Local."""
    kind = nn.parallel.DistributedDataParallel
    return next((layer for layer in _layers(model) if isinstance(layer, kind)), None)
