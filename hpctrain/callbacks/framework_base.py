"""Shared code of the framework callbacks, where the framework owns and resumes the loop."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import torch
from torch import nn

from hpctrain.custom_loop.base_loop_handle import communicator_or_world, get_training_services
from hpctrain.custom_loop.model_registration import CheckpointedModel, find_ddp_wrapper
from hpctrain.custom_loop.track import get_or_create_loop_handle
from hpctrain.errors import BackendError
from hpctrain.models.state_serialization import deserialize
from hpctrain.state import CONTENT, State
from hpctrain.transport.communicator import Communicator


def import_framework(package: str, *names: str) -> Any:
    """Import Lightning or transformers under the first module name that is installed. Local.

    A module that the script has already imported is preferred.

    Args:
        package: The name of the package on PyPI.
        names: The module's name in this package, and in equivalent packages.

    Raises:
        BackendError: None of them is installed.
    """
    for name in sorted(names, key=lambda name: name not in sys.modules):
        if find_spec(name.partition(".")[0]):
            return import_module(name)
    raise BackendError(f"{package} is not installed: pip install {package}")


def deserialize_state_dict(part: State) -> dict[str, Any]:
    """Rebuild an object's `state_dict()` from the JSON text and tensors in a checkpoint. Local."""
    count = sum(name.isdigit() for name in part.tensors)
    tensors = [part.tensors[str(index)].tensor for index in range(count)]
    state: dict[str, Any] = deserialize(str(part.counters[CONTENT]), tensors)
    return state


class FrameworkCheckpointer:
    """Adds hpctrain's checkpointing to the loop of Lightning or the Hugging Face Trainer.

    The framework itself skips to the epoch and step at which training resumes. Takes the arguments
    of `hpctrain.track`, and `is_accumulating`, which returns True during a gradient accumulation.
    Collective to create.

    Raises:
        UsageError: See `hpctrain.track`.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        comm: Communicator | None,
        is_accumulating: Callable[[], bool],
        **objects: Any,
    ) -> None:
        self._handle = get_or_create_loop_handle(model, optimizer, comm, is_accumulating)
        self._handle.track(**objects)
        manager = get_training_services(communicator_or_world(comm)).resume_manager
        assert manager is not None
        self._manager = manager
        # The library or a callback holds these; `AttributeCheckpointer` saves or names the others.
        manager.untracked_check.ignored_categories |= {"scheduler", "scaler", "average"}
        self.loaders = manager.loaders.values()
        """The tracked wrappers of the framework's data loaders."""
        self.warn = manager.warnings.warn
        for loader in self.loaders:
            loader.passes_to_skip = 0  # the framework skips finished epochs itself

    def log_metrics(self, values: Mapping[str, Any]) -> None:
        """Add metric values to the next row of the metrics file. Local."""
        self._manager.metrics.add_values(values, samples=1.0)

    def check_loss(self, loss: Any) -> None:
        """Check this rank's loss of a training batch for a spike. Local."""
        if self._manager.observer:
            self._manager.observer.record_loss(loss)

    def register_ddp_wrapper(self, wrapper: nn.Module) -> None:
        """Register the framework's DDP wrapper, so checkpoints detect diverged ranks. Local."""
        if isinstance(self._handle.model, CheckpointedModel):
            self._handle.model.ddp = find_ddp_wrapper(wrapper)

    def allow_pruned_parameters(self) -> None:
        """Do not warn about parameters that pruning renames to `NAME_orig` during training. Local.

        The callback recreates them when it resumes from a checkpoint.
        """
        self._manager._setup.pruning_suffix = "_orig"

    def reload_checkpoint_now(self) -> None:
        """Load the resumed checkpoint again now, instead of just before the first batch.

        A checkpoint is always loaded twice: the second load undoes what the framework's start-up
        hooks have changed since the first. Collective.
        """
        self._manager.on_batch_boundary()

    def mark_run_complete(self) -> None:
        """Mark the run as complete, so that a relaunch has nothing left to train. Collective."""
        with self._handle:  # unlike `join`, also if `fit` was called from an `except` block
            pass
