"""Shared code of the framework callbacks, where the framework owns and resumes the loop."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import torch
from torch import nn
from torch.amp.grad_scaler import GradScaler

from hpctrain.custom_loop.checks.script_checks import ScriptChecks
from hpctrain.custom_loop.core.method_arguments import DdpMethods, separate_saved_objects
from hpctrain.custom_loop.model.checkpointed_model import find_ddp_wrapper, find_grad_scaler
from hpctrain.custom_loop.resume import ddp_state
from hpctrain.custom_loop.resume.run_lock import RunDirectoryLock
from hpctrain.custom_loop.track import open_loop_handle
from hpctrain.errors import BackendError, UsageError
from hpctrain.params.state_serialization import deserialize
from hpctrain.runs.run_options import RunOptions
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
    imported = [name for name in names if name in sys.modules]
    others = [name for name in names if name not in imported]
    for name in imported + others:
        if find_spec(name.partition(".")[0]):
            return import_module(name)
    raise BackendError(f"{package} is not installed: pip install {package}")


def deserialize_state_dict(part: State) -> dict[str, Any]:
    """Rebuild an object's `state_dict()` from the JSON text and tensors in a checkpoint. Local."""
    # The text refers to its tensors by number, so they are named "0", "1" and so on.
    count = sum(name.isdigit() for name in part.tensors)
    tensors = [part.tensors[str(index)].tensor for index in range(count)]
    state: dict[str, Any] = deserialize(str(part.counters[CONTENT]), tensors)
    return state


def replace_method(
    patches: ExitStack, owner: object, name: str, method: Callable[..., Any]
) -> None:
    """Replace a method of one of a framework's objects until `patches` is closed. Local."""
    if name in vars(owner):
        patches.callback(setattr, owner, name, vars(owner)[name])
    else:
        patches.callback(vars(owner).pop, name, None)
    setattr(owner, name, method)


def check_method_arguments(
    library: str, *, exchange: Any, sync: Any, groups: Any, batch: Any
) -> DdpMethods | None:
    """Check `exchange=`, `sync=`, `groups=` and `batch=` as `hpctrain.track` does. Local.

    Raises:
        UsageError: An argument is wrong, or `batch` is given.
    """
    if batch is not None:
        raise UsageError(
            f"{library} fixes its number of steps at the start, so batch= cannot change the batch "
            "size. Give diversity=True instead: `hpctrain status` then shows the batch size that "
            "would train fastest, which you can set for the next run"
        )
    return DdpMethods.from_arguments(exchange, () if sync is None else sync, groups)


class FrameworkCheckpointer:
    """Adds hpctrain's checkpointing to the loop of Lightning or the Hugging Face Trainer.

    The framework itself skips to the epoch and step at which training resumes. Takes the arguments
    of `hpctrain.track`. Collective to create.

    Args:
        model: The model, without the framework's wrapper.
        wrapper: The model as the framework calls it, usually in DDP.
        is_accumulating: Returns True during a gradient accumulation.
        methods: The result of `check_method_arguments`.
        scaler: The framework's `GradScaler`, if it has one.
        preprocessors: The tokenizer or processor that `hpctrain export` writes beside the model.

    Raises:
        UsageError: See `hpctrain.track`.
    """

    def __init__(
        self,
        model: nn.Module,
        wrapper: nn.Module,
        optimizer: torch.optim.Optimizer,
        comm: Communicator | None,
        is_accumulating: Callable[[], bool],
        methods: DdpMethods | None,
        scaler: GradScaler | None,
        lock: RunDirectoryLock,
        options: RunOptions,
        diversity: bool | str | None,
        preprocessors: Sequence[Any] = (),
        **objects: Any,
    ) -> None:
        with open_loop_handle(
            wrapper if methods else model,
            optimizer,
            comm,
            is_accumulating,
            methods,
            find_grad_scaler([scaler]),
        ) as handle:
            ddp = find_ddp_wrapper(wrapper)
            if ddp is not None and ddp_state.comm_hook_states(ddp):
                handle.model.ddp = ddp  # the run then saves the hook's state and DDP's buckets
            arguments = separate_saved_objects(objects, diversity=diversity)
            manager = handle.start_run(lock, options, arguments, objects, preprocessors)
        self._handle = handle
        handle.model.ddp = ddp  # checkpoints detect diverged ranks
        self._manager = manager
        manager.position.has_known_end = True
        manager.checkpoints.random_replay.disable_marks()
        manager.state.variables.close()  # the loop's state lives in attributes here
        # The framework or a callback holds these kinds of objects. `AttributeCheckpointer` saves
        # the remaining ones, or warns about them.
        assert isinstance(manager.listener, ScriptChecks)
        manager.listener.untracked.ignored_categories |= {"scheduler", "scaler", "average"}
        self.note_saved = manager.listener.untracked.note_saved
        self.loaders = manager.loaders.values()
        """The tracked wrappers of the framework's data loaders."""
        self.is_resized = manager.state.rescaler.is_resized
        """True if an epoch has another number of batches than at the checkpoint."""
        self.warn = manager.warnings.warn
        self.is_ignored = manager.warnings.is_ignored
        for name, loader in manager.loaders.items():
            loader.skip_passes(0)  # the framework skips finished epochs itself
            if name not in manager.state.loader_wrappers:
                loader.lookahead.rng = None  # the callback knows how the framework fetches

    def note_open_end(self) -> None:
        """Record that the framework has no limit on its epochs or steps. Local."""
        self._manager.position.has_known_end = False

    def declare_length(self, epochs: float, max_steps: int) -> None:
        """Record the training's length, which a positive `max_steps` decides. Local."""
        counts_epochs = max_steps <= 0
        end = epochs if counts_epochs else max_steps
        history = self._manager.state.rescaler.history
        history.declare_length(end, counts_epochs=counts_epochs, is_saved_loop=True)

    def log_metrics(self, values: Mapping[str, Any]) -> None:
        """Add metric values to the next row of the metrics file. Local."""
        self._manager.reporter.metrics.add_values(values, samples=1.0)

    def record_training_loss(self, loss: Any) -> None:
        """Pass this rank's batch loss to the spike check and to rules such as `Leader`. Local."""
        self._handle.record_training_loss(loss)

    def equalize_replicas(self) -> None:
        """Give all replicas their average, after the last update of the training. Collective."""
        self._manager.note_last_step()
        self._handle.equalize_replicas()

    def allow_pruned_parameters(self) -> None:
        """Do not warn about parameters that pruning renames to `NAME_orig` during training. Local.

        The callback recreates them when it resumes from a checkpoint.
        """
        self._manager.checkpoints.setup.pruning_suffix = "_orig"

    def reload_checkpoint_now(self) -> None:
        """Load the resumed checkpoint again now, instead of just before the first batch.

        A checkpoint is always loaded twice: the second load undoes what the framework's start-up
        hooks have changed since the first. Collective.
        """
        self._manager.on_batch_boundary()

    def call_on_close(self, undo: Callable[[], object]) -> None:
        """Call a function when the run closes, to remove a patch of the framework. Local."""
        self._handle.model.cleanup.callback(undo)

    def mark_run_complete(self, *, has_stopped_early: bool) -> None:
        """Mark the run as complete, so that a relaunch has nothing left to train. Collective.

        A run that has stopped early trains on if its script fails afterward.
        """
        if has_stopped_early:
            self._manager.note_early_stop()
        # Leaving the block completes the run. `join` would not, if `fit` runs in an `except` block.
        with self._handle:
            pass
