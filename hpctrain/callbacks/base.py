"""A loop that belongs to a library, which calls hpctrain and goes on where it was by itself."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import torch
from torch import nn

from hpctrain.custom_loop.handle import ranks_for, script_on
from hpctrain.custom_loop.track import tracked
from hpctrain.custom_loop.tracked_model import Model, ddp_of
from hpctrain.errors import BackendError
from hpctrain.models.state_serialization import unpack
from hpctrain.state import CONTENT, State
from hpctrain.transport.communicator import Communicator


def library(package: str, *names: str) -> Any:
    """The module of these that the script has loaded, or else the first that is installed. Local.

    Args:
        package: What pip calls it.
        names: Of the module in this package, and in others that have the same.

    Raises:
        BackendError: none is installed.
    """
    for name in sorted(names, key=lambda name: name not in sys.modules):
        if find_spec(name.partition(".")[0]):
            return import_module(name)
    raise BackendError(f"{package} is not installed: pip install {package}")


def saved_object(part: State) -> dict[str, Any]:
    """Return the `state_dict()` that a part of a checkpoint holds. Local."""
    count = sum(name.isdigit() for name in part.tensors)
    tensors = [part.tensors[str(index)].tensor for index in range(count)]
    state: dict[str, Any] = unpack(str(part.counters[CONTENT]), tensors)
    return state


class Followed:
    """Tracks a loop that begins in the pass and at the step where it was. Collective to make.

    It takes what `hpctrain.track` does, and `is_open` as `tracked`.

    Raises:
        UsageError: as `hpctrain.track`.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        comm: Communicator | None,
        is_open: Callable[[], bool],
        **objects: Any,
    ) -> None:
        self._door = tracked(model, optimizer, comm, is_open)
        self._door.track(**objects)
        tracking = script_on(ranks_for(comm)).tracking
        assert tracking is not None
        self._tracking = tracking
        # The library or a callback holds these, and `ChangedAttributes` saves or names the others.
        tracking.omissions.covered |= {"scheduler", "scaler", "average"}
        self.loaders = tracking.loaders.values()
        """As they are tracked."""
        self.warn = tracking.warnings.warn
        for loader in self.loaders:
            loader.skip = 0  # no pass is empty

    def record(self, values: Mapping[str, Any]) -> None:
        """Local. Numbers for the next line of the record, as `Door.record` takes them."""
        self._tracking.lines.add(values, samples=1.0)

    def expect_equal(self, wrapper: nn.Module) -> None:
        """Local. If the library trains the model in DDP, name a rank whose parameters differ."""
        if isinstance(self._door.model, Model):
            self._door.model.ddp = ddp_of(wrapper)

    def expect_pruning(self) -> None:
        """Local. Declare that a resume recreates the parameters that pruning renames."""
        self._tracking._setup.pruning_suffix = "_orig"

    def finish_restore(self) -> None:
        """Collective. Do now the second restore, which otherwise precedes the first batch."""
        self._tracking.between()

    def end(self) -> None:
        """Collective. The run is complete: started again, it has nothing left to do."""
        with self._door:  # unlike `join`, also if `fit` was called from an `except` block
            pass
