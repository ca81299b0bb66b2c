"""Save and restore a Lightning trainer's loop counters, callbacks and logged metrics.

The trainer's state is restored in three stages:

1. The load hooks run where Lightning calls them for `ckpt_path`, after `setup`.
2. The counters of the loops return when training starts.
3. Lightning repeats `on_train_epoch_start`, which recomputes what no checkpoint holds. Then, just
   before the first batch, the saved state is loaded again, which undoes the hook's other effects.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from typing import Any

from hpctrain.callbacks import lightning_checkpoint as checkpoint
from hpctrain.callbacks.framework_base import deserialize_state_dict
from hpctrain.callbacks.lightning_checkpoint import SAVE_HOOKS_KEY, lightning
from hpctrain.callbacks.lightning_stages import LaterStages
from hpctrain.callbacks.untracked_attributes import AttributeCheckpointer
from hpctrain.params.state_serialization import serialize
from hpctrain.state import State

COMPONENT_NAME = "lightning"
"""The name of the checkpoint component that holds the Lightning trainer's state."""

EXTRA_OPTIMIZER_PREFIX = "another."
"""Begins the component names of all optimizers but the first."""
_LOG_ARGUMENTS = ("fx", "name", "prog_bar", "logger", "on_step", "enable_graph")


class LightningTrainerState:
    """Saves and restores a Lightning trainer's loop and callback state. Every method is local.

    Attributes:
        saved: The state from which this job resumes, until it is restored; None in a new run.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.saved: dict[str, Any] | None = None
        self.stages: LaterStages | None = None
        """None until training starts."""
        self._attributes: AttributeCheckpointer | None = None
        callbacks = trainer.checkpoint_callbacks
        # The checkpoint callbacks to which the script has given no folder.
        self._default_dir_callbacks = [c for c in callbacks if getattr(c, "dirpath", "") is None]

    @property
    def resumes_mid_epoch(self) -> bool:
        """True if the checkpoint was taken after the current epoch's `on_train_epoch_start`."""
        if self.saved is None:
            return False
        epochs = self.saved["loops"]["epoch_progress"]["current"]
        return bool(epochs["processed"] < epochs["started"])

    def call_load_hooks(self, parts: Mapping[str, State]) -> None:
        """Call Lightning's `on_load_checkpoint` hooks with the content of a checkpoint.

        This is the first of the three stages of a resume that the module docstring lists.
        """
        trainer = self._trainer
        saved = deserialize_state_dict(parts[COMPONENT_NAME])
        for callback in self._default_dir_callbacks:
            # The default folder changes with the logger's version. In a new folder, the callback
            # would lose its record of the best checkpoints.
            folder = saved[SAVE_HOOKS_KEY]["callbacks"].get(callback.state_key, {}).get("dirpath")
            if folder and os.path.isdir(folder):
                callback.dirpath = folder

        def state_dicts(*prefixes: str) -> list[Any]:
            if not checkpoint.overrides_on_load_checkpoint(trainer):
                return []
            names = [name for prefix in prefixes for name in parts if name.startswith(prefix)]
            return [deserialize_state_dict(parts[name]) for name in names]

        states = {
            "optimizer_states": state_dicts("optimizer.", EXTRA_OPTIMIZER_PREFIX),
            "lr_schedulers": state_dicts("schedule."),
        }
        model = parts["model.0"]
        checkpoint.run_load_hooks(trainer, saved, lambda name: model.tensors[name].tensor, states)
        self.saved = {"loops": saved["loops"], "pruned": saved.get("pruned", [])}

    def continue_after_batch(self, batch: int) -> None:
        """Set the epoch's batch counters to the loader's position, if its length has changed.

        Otherwise the epoch would have more or fewer steps than its schedule expects.
        """
        trainer = self._trainer
        # An epoch that `limit_train_batches` cuts short is equally long on any world size.
        has_fixed_length = trainer.num_training_batches == trainer.limit_train_batches
        if self.resumes_mid_epoch and not has_fixed_length:
            counters = trainer.fit_loop.epoch_loop.batch_progress.current
            counters.ready = counters.started = counters.processed = counters.completed = batch

    def restore_pruning_masks(self) -> None:
        """Give the model the pruning masks that it was saved with.

        Call it once optimizers exist.
        """
        if self.saved:
            checkpoint.add_pruning_masks(self._trainer.lightning_module, self.saved["pruned"])

    def snapshot_attributes(self, warn: Callable[[str, str], None]) -> None:
        """Snapshot the module's and callbacks' attributes, to checkpoint those that change.

        Call it after all `on_train_start` hooks.
        """
        trainer = self._trainer
        module = self._trainer.lightning_module
        self._attributes = attributes = AttributeCheckpointer(module, warn)
        attributes.watch_scalar_attributes("trainer", trainer)
        remedy = "save them in on_save_checkpoint and restore them in on_load_checkpoint"
        has_hook = _overrides_method(module, lightning.LightningModule, "on_save_checkpoint")
        # Lightning's own attributes are left out, except for the train or eval mode.
        ignore = vars(lightning.LightningModule()).keys() - {"training"}
        module_remedy = None if has_hook else remedy
        attributes.watch_object_attributes("the LightningModule", module, module_remedy, ignore)
        remedy = "give the callback state_dict() and load_state_dict()"
        for i, callback in enumerate(filter(_is_callback_without_state_dict, trainer.callbacks)):
            name = f"callback {i} ({type(callback).__name__})"
            attributes.watch_object_attributes(name, callback, remedy)

    def state_dict(self) -> dict[str, Any]:
        """Return the trainer's loop counters, callback states and logged metrics.

        The result is empty until `snapshot_attributes` is called, because the save hooks may fail
        before training has started.

        Raises:
            UsageError: A hook has stored a value that a checkpoint cannot hold.
        """
        if self._attributes is None:
            return {}
        trainer = self._trainer
        module = self._trainer.lightning_module
        lottery = checkpoint.lottery_ticket_weights(trainer)
        state = {
            SAVE_HOOKS_KEY: checkpoint.run_save_hooks(trainer),
            "data": trainer.datamodule and trainer.datamodule.state_dict(),
            "precision": trainer.precision_plugin.state_dict(),
            "logged": dict(trainer.callback_metrics),
            "loops": trainer.fit_loop.state_dict(),
            "should_stop": trainer.should_stop,
            "attributes": self._attributes.state_dict(),
            "epoch_sums": _get_epoch_metric_state(trainer),
            "pruned": checkpoint.list_pruned_tensors(module),
            "lottery": checkpoint.replace_tensors_with_names(lottery, module),
        }
        if self.stages and (stages := self.stages.state_dict()):
            state["stages"] = stages
        # Raise unless these entries are plain values, which `call_load_hooks` needs.
        serialize([state[SAVE_HOOKS_KEY], state["data"]], "Lightning's checkpoint")
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the Lightning trainer's state from a checkpoint.

        It is called twice in a resume (stages 2 and 3 of the module docstring). The first call
        restores the epoch and batch counters, and the second all other state.
        """
        trainer = self._trainer
        if self._attributes is None:
            self._restore_fit_loop(state["loops"])
        else:
            self._reload_before_first_batch(state, self._attributes)
        trainer.precision_plugin.load_state_dict(state["precision"])
        trainer.callback_metrics.update(state["logged"])
        trainer.should_stop = state.get("should_stop", False)  # as after early stopping

    def _restore_fit_loop(self, state: dict[str, Any]) -> None:
        """Restore the fit loop so that it runs `on_train_epoch_start` and then the next batch."""
        loop = self._trainer.fit_loop
        loop.load_state_dict(state)
        if self.resumes_mid_epoch and loop.epoch_loop.batch_progress.current.ready:
            loop.reset()
            loop.reset_restart_stage()  # else Lightning would skip on_train_epoch_start
            loop.epoch_loop.reset_restart_stage()  # else a validation here would be repeated
        else:
            loop.epoch_loop.on_iteration_done()
        for epochs in (loop.epoch_progress.total, loop.epoch_progress.current):
            epochs.reset_on_restart()

    def _reload_before_first_batch(
        self, state: dict[str, Any], attributes: AttributeCheckpointer
    ) -> None:
        """Load the checkpoint's state again, just before the first batch after a resume.

        Lightning has repeated `on_train_epoch_start` by then, and this undoes its side effects.
        """
        trainer = self._trainer
        epoch_loop = self._trainer.fit_loop.epoch_loop
        tensors = checkpoint.named_params_and_buffers(trainer.lightning_module).__getitem__
        assert self.stages is not None
        self.stages.load_state_dict(state.get("stages", []))
        states = checkpoint.optim_and_scheduler_states(trainer)
        checkpoint.run_load_hooks(trainer, state, tensors, states)
        attributes.load_state_dict(state.get("attributes", {}))
        lottery = checkpoint.replace_names_with_tensors(state.get("lottery", []), tensors)
        for weight, saved in zip(checkpoint.lottery_ticket_weights(trainer), lottery, strict=False):
            weight.data = saved  # ModelPruning shares this memory with the model once it rewinds
        # Lightning has reset the epoch loop, so load its state again.
        epoch_loop.on_load_checkpoint(state["loops"]["epoch_loop.state_dict"])
        if self.resumes_mid_epoch and epoch_loop.batch_progress.current.ready:
            _load_epoch_metric_state(trainer, state.get("epoch_sums", {}))
        self.saved = None


def _overrides_method(value: Any, base: type, method: str) -> bool:
    return getattr(type(value), method) is not getattr(base, method)


def _is_callback_without_state_dict(callback: Any) -> bool:
    """Return True for a user-defined callback that does not save its own state."""
    save_methods = ("state_dict", "on_save_checkpoint")
    if any(_overrides_method(callback, lightning.Callback, method) for method in save_methods):
        return False
    libraries = ("lightning", "pytorch_lightning", "hpctrain")
    classes = set(type(callback).__mro__) - {lightning.Callback}
    return not any(kind.__module__.partition(".")[0] in libraries for kind in classes)


def _get_epoch_metric_state(trainer: Any) -> dict[str, Any]:
    """Return the metrics that `self.log(..., on_epoch=True)` has accumulated in this epoch."""
    state: dict[str, Any] = {}
    for key, result in trainer.fit_loop.epoch_loop._results.items():
        meta = result.meta
        is_accumulating = result.is_tensor and meta.on_epoch and not result.has_reset
        if not is_accumulating or meta.sync.group is not None:  # a process group cannot be stored
            continue
        arguments = {name: getattr(meta, name) for name in _LOG_ARGUMENTS}
        arguments["reduce_fx"] = meta.reduce_fx.__name__
        arguments["add_dataloader_idx"] = meta.add_dataloader_idx
        state[key] = {
            "arguments": arguments,
            "sync": (meta.sync.should, meta.sync.rank_zero_only),
            "values": {name: getattr(result, name) for name in result._defaults},
        }
    return state


def _load_epoch_metric_state(trainer: Any, sums: dict[str, Any]) -> None:
    """Restore the metrics that `self.log(..., on_epoch=True)` had accumulated in this epoch."""
    results = trainer.fit_loop.epoch_loop._results
    classes = sys.modules[type(results).__module__]
    trainer._logger_connector._first_loop_iter = False  # else the next batch would reset them
    for key, saved in sums.items():
        meta = classes._Metadata(**saved["arguments"])
        should_sync, rank_zero_only = saved["sync"]
        meta.sync = classes._Sync(trainer.strategy.reduce, should_sync, rank_zero_only)
        result = results[key] = classes._ResultMetric(meta, is_tensor=True)
        result._update_count = 1  # else torchmetrics takes it for a metric without values
        for name, value in saved["values"].items():
            setattr(result, name, value)
        result.to(trainer.strategy.root_device)
