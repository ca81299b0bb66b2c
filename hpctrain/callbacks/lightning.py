"""PyTorch Lightning callback for checkpoint and resume: `Trainer(callbacks=[Track()])`.

The rest of the script stays as it is. Checkpoints are taken between two batches as in a custom
training loop, with each rank's RNG state and position in the data. `lightning_state` describes how
a run resumes.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, Literal

from torch import Tensor

from hpctrain.callbacks.framework_base import (
    FrameworkCheckpointer,
    check_method_arguments,
    replace_method,
)
from hpctrain.callbacks.lightning_checkpoint import lightning
from hpctrain.callbacks.lightning_stages import LaterStages
from hpctrain.callbacks.lightning_state import (
    COMPONENT_NAME,
    EXTRA_OPTIMIZER_PREFIX,
    LightningTrainerState,
)
from hpctrain.custom_loop.core.method_arguments import RankGroups
from hpctrain.custom_loop.handles.base_loop_handle import communicator_or_world
from hpctrain.custom_loop.resume.run_lock import RunDirectoryLock
from hpctrain.errors import BackendError, ConfigError, UsageError
from hpctrain.exchange import ExchangeConfig
from hpctrain.runs.checkpoint import restore
from hpctrain.runs.run_options import RunOptions
from hpctrain.sync import SyncConfig
from hpctrain.transport.communicator import Communicator

Callback: Any = lightning.Callback


class Track(Callback):  # type: ignore[misc] # Lightning need not be installed
    """A Lightning callback that makes training resumable and logs metrics.

    The callback writes checkpoints and stops training before the job's time limit. Pass the
    callback to the trainer: `Trainer(callbacks=[Track()])`. The arguments have the same meaning as
    in `hpctrain.track`, which explains them. Only `batch` differs.

    Args:
        batch: Must be None. The batch size cannot change during training, because Lightning fixes
            the number of steps when training starts.
    """

    def __init__(
        self,
        *,
        exchange: ExchangeConfig | None = None,
        sync: SyncConfig | Sequence[SyncConfig] | None = None,
        groups: RankGroups | None = None,
        diversity: bool | Literal["euclidean", "optimizer"] = False,
        batch: None = None,
        out: str | os.PathLike[str] | None = None,
        every: str | float = "10m",
        keep: int = 2,
        compact: bool = False,
        walltime: str | float | None = None,
        abort_s: str | float | None = None,
        ignore_warnings: Collection[str] | bool = False,
        comm: Communicator | None = None,
    ) -> None:
        self._options = RunOptions(every, keep, compact, walltime, abort_s, ignore_warnings)
        self._diversity = diversity
        self._methods = check_method_arguments(
            "Lightning", exchange=exchange, sync=sync, groups=groups, batch=batch
        )
        self._out = out
        self._comm = comm
        self._lock: RunDirectoryLock | None = None
        """The lock on the run directory, held here until training starts."""
        self._state: LightningTrainerState | None = None
        self._in_use: list[Any] = []
        """The optimizers and schedulers of the last batch."""
        self._schedulers: list[Any] = []
        self._state_checked = False
        self._tracker: FrameworkCheckpointer | None = None
        self._logged: dict[str, Tensor] = {}
        self._is_resumed = False
        self._patches = ExitStack()
        """Removes the trainer's one-time patches whose methods `fit` has not called."""

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Lock the output directory when `fit` starts, and prepare to resume from it. Collective.

        If it holds a checkpoint, Lightning's `on_load_checkpoint` hooks will be called with it.
        """
        if stage != "fit" or trainer.fast_dev_run:
            return
        _check_trainer_supported(trainer)
        if self._methods and self._methods.rules:
            _check_no_weight_averaging(trainer)
        # A Tuner calls `fit` and leaves it before training starts.
        comm = communicator_or_world(self._comm)
        self._lock = lock = self._lock or RunDirectoryLock(comm, self._out)
        self._state = state = LightningTrainerState(trainer)
        if lock.run.checkpoint is None:
            return
        path = lock.run.checkpoint.path
        stored = restore.load_checkpoint_scalars(path)
        if COMPONENT_NAME not in stored:
            raise ConfigError(f"{path} is not from a Lightning run: give Track another folder")

        def call_load_hooks() -> None:
            parts = restore.load_checkpoint_states(path, comm.rank, comm.size, stored, lazy=stored)
            state.call_load_hooks(parts)

        # StochasticWeightAveraging removes the trainer's schedulers when it resumes.
        def save_schedulers() -> None:
            self._schedulers = _get_lr_schedulers(trainer)

        def keep_training() -> None:  # an expired Timer would end `fit` before the model is loaded
            trainer.should_stop = False

        connector = trainer._checkpoint_connector
        _run_after_next_call(
            self._patches, connector, "_restore_modules_and_callbacks", call_load_hooks
        )
        _run_after_next_call(self._patches, trainer.strategy, "setup", save_schedulers)
        _run_after_next_call(self._patches, connector, "restore_training_state", keep_training)

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Start checkpointing; when resuming, restore the model, optimizers and data loaders.

        Collective.
        """
        if self._lock is None or self._state is None:
            return
        lock = self._lock
        state = self._state
        fetcher = trainer.fit_loop._data_fetcher
        loaders = fetcher.combined_loader.flattened
        optimizer, *others = trainer.optimizers
        self._schedulers = _get_lr_schedulers(trainer) or self._schedulers
        state.stages = LaterStages(trainer, self._schedulers)
        state.restore_pruning_masks()
        objects: dict[str, Any] = {COMPONENT_NAME: state}
        objects |= {f"loader.{n}": loader for n, loader in enumerate(loaders)}
        objects |= {f"schedule.{n}": scheduler for n, scheduler in enumerate(self._schedulers)}
        objects |= {f"{EXTRA_OPTIMIZER_PREFIX}{n}": other for n, other in enumerate(others)}
        is_accumulating = partial(_is_accumulating_gradients, trainer)
        self._tracker = tracker = FrameworkCheckpointer(
            pl_module,
            trainer.strategy.model,
            optimizer,
            self._comm,
            is_accumulating,
            self._methods,
            getattr(trainer.precision_plugin, "scaler", None),
            lock,
            self._options,
            self._diversity,
            **objects,
        )
        tracker.declare_length(trainer.max_epochs, trainer.max_steps)
        if trainer.max_epochs == -1 and trainer.max_steps == -1:  # -1 means no limit
            tracker.note_open_end()
        self._lock = None
        checkpoint = lock.run.checkpoint
        has_other_ranks = checkpoint and checkpoint.size != communicator_or_world(self._comm).size
        if has_other_ranks or tracker.is_resized:
            state.continue_after_batch(max(loader.batch for loader in tracker.loaders))
        tracker.allow_pruned_parameters()
        if fetcher.length is None:
            # Without a length, Lightning prefetches to find out which batch is the last.
            for loader in tracker.loaders:
                # For a wrapped loader, `lookahead` measures the prefetched batches instead.
                if loader.lookahead.rng is None:
                    loader.num_prefetched = getattr(fetcher, "prefetch_batches", 0)
        self._logged = dict(trainer.callback_metrics)  # an earlier attempt has recorded these
        self._is_resumed = state.saved is not None
        if self._is_resumed:  # `Track` has put the loaders where they were
            warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended before")
        start_fetcher = partial(_start_data_fetcher, trainer, state, tracker, self._patches)
        _run_after_next_call(self._patches, trainer.strategy, "on_train_start", start_fetcher)

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        """Log the metrics that Lightning computed at the end of the previous epoch. Local."""
        self._log_new_metrics(trainer)

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        """Clear Lightning's restart flag after a resume, and check new optimizers. Local.

        With the flag still set, the epoch would end without stepping its schedulers.
        """
        if self._is_resumed:
            trainer.fit_loop.on_iteration_done()
        in_use = [*trainer.optimizers, *_get_lr_schedulers(trainer)]
        if in_use != self._in_use:
            self._in_use = in_use
            self._check_stage()

    def on_before_backward(self, trainer: Any, pl_module: Any, loss: Tensor) -> None:
        """With manual optimization, record the loss for rules such as `Leader`. Local.

        In that mode, `training_step` need not return the loss.
        """
        if self._tracker and self._methods and not pl_module.automatic_optimization:
            self._tracker.record_training_loss(loss)

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, *_: Any) -> None:
        """Log the batch's loss and the metrics from `self.log`.

        After the last batch it averages the replicas, before Lightning validates and saves them.
        Collective.
        """
        loss = outputs.get("loss") if isinstance(outputs, dict) else outputs
        if self._tracker and loss is not None:
            loss = loss * trainer.accumulate_grad_batches  # Lightning has divided it by this
            self._tracker.log_metrics({"loss": loss})
            self._tracker.record_training_loss(loss)
        if self._tracker and _is_last_batch_of_training(trainer):
            self._tracker.equalize_replicas()
        if self._tracker and self._state and not self._state_checked:
            self._state_checked = True
            # Raise now for a value that the first checkpoint could not save.
            self._state.state_dict()
        self._log_new_metrics(trainer)

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        """Mark the epoch as ended in all data loaders, including those not read to the end.

        Local.
        """
        if not self._tracker:
            return
        for loader in self._tracker.loaders:
            loader.end_epoch_early()

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        """Log the validation metrics to the run's metrics file. Local."""
        self._log_new_metrics(trainer)

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        """Log the last metrics and mark the run as complete. Collective."""
        self._log_new_metrics(trainer)
        if self._tracker:
            self._tracker.mark_run_complete(has_stopped_early=trainer.should_stop)
            self._tracker = self._state = None

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        """Release the lock on the output directory if `fit` ends before training starts. Local."""
        self._patches.close()
        if self._lock:
            self._lock.release_unused()
            self._lock = None

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        """Release the lock on the output directory if `fit` fails before training starts. Local."""
        self.on_fit_end(trainer, pl_module)

    def _check_stage(self) -> None:
        """Refuse a resume that has lost a stage's optimizer, and warn if the next one will."""
        if not (self._tracker and self._state and self._state.stages):
            return
        self._tracker.note_saved(self._in_use)
        if not self._tracker.is_ignored("optimizer"):
            self._state.stages.refuse_lost_stage()
        if warning := self._state.stages.find_unbuildable():
            self._tracker.warn("optimizer", warning)

    def _log_new_metrics(self, trainer: Any) -> None:
        """Log the entries of `trainer.callback_metrics` that changed since the last call."""
        before = self._logged
        self._logged = dict(trainer.callback_metrics)
        if self._tracker:
            new = {n: value for n, value in self._logged.items() if value is not before.get(n)}
            self._tracker.log_metrics(new)


def _start_data_fetcher(
    trainer: Any, state: LightningTrainerState, tracker: FrameworkCheckpointer, patches: ExitStack
) -> None:
    """Create Lightning's iterator over the training data, at the checkpoint's position if any.

    It is called once all `on_train_start` hooks have run. Collective.
    """
    state.snapshot_attributes(tracker.warn)
    fetcher = trainer.fit_loop._data_fetcher
    if state.saved:
        for callback in trainer.callbacks:
            _patch_for_resume(callback, trainer, repeats_epoch_start=state.resumes_mid_epoch)
    if state.resumes_mid_epoch:
        # Opening a stream fetches a batch, and the second restore must follow the repeated hook.
        _run_after_next_call(patches, trainer.fit_loop.epoch_loop, "reset", partial(iter, fetcher))
        return
    if state.saved:
        # Reload now, since a later reload would undo the new epoch's `on_train_epoch_start`.
        tracker.reload_checkpoint_now()
    iter(fetcher)


def _patch_for_resume(callback: Any, trainer: Any, *, repeats_epoch_start: bool) -> None:
    """Patch built-in Lightning callbacks whose saved state is not enough to resume. Local."""
    if isinstance(callback, lightning.callbacks.BaseFinetuning) and repeats_epoch_start:
        # The callback has restored its parameter groups, and would add this epoch's groups again.
        # Its hook is therefore skipped once, by a stand-in that removes itself.
        callback.on_train_epoch_start = lambda *_: delattr(callback, "on_train_epoch_start")
    if isinstance(callback, lightning.callbacks.StochasticWeightAveraging):
        # The callback's `on_train_end` reads this attribute, even if the run was already complete.
        callback._accumulate_grad_batches = trainer.accumulate_grad_batches


def _run_after_next_call(
    patches: ExitStack, owner: Any, method: str, action: Callable[[], object]
) -> None:
    """Patch `owner.method` so that `action` runs once, right after its next call. Local.

    This reaches points in Lightning's control flow for which there is no callback hook. Closing
    `patches` removes the patch if the method has not been called.
    """
    original = getattr(owner, method)
    undo = patches.enter_context(ExitStack())

    def call_once(*args: Any, **kwargs: Any) -> None:
        undo.close()
        original(*args, **kwargs)
        action()

    replace_method(undo, owner, method, call_once)


def _get_lr_schedulers(trainer: Any) -> list[Any]:
    return [config.scheduler for config in trainer.lr_scheduler_configs]


def _check_trainer_supported(trainer: Any) -> None:
    """Raise if this Lightning version or trainer configuration cannot be resumed exactly. Local.

    Raises:
        UsageError: The strategy or a trainer option is not supported.
        BackendError: Lightning is older than 2.5.
    """
    if not hasattr(trainer.fit_loop, "reset_restart_stage"):
        raise BackendError(
            f"Lightning {lightning.__version__} is too old: hpctrain's Track needs 2.5 or later to "
            f"resume a run. Run pip install -U {lightning.__name__.partition('.')[0]}"
        )
    if not trainer.strategy.lightning_restore_optimizer:
        raise UsageError(
            f"{type(trainer.strategy).__name__} writes its own checkpoints; hpctrain's Track does "
            'not support that. Use Trainer(strategy="ddp"), or a single device'
        )
    if trainer.reload_dataloaders_every_n_epochs:
        raise UsageError(
            "Trainer(reload_dataloaders_every_n_epochs=...) replaces the data loaders during "
            "training, so hpctrain's Track cannot save their position: leave it out"
        )


def _check_no_weight_averaging(trainer: Any) -> None:
    """Raise `UsageError` if a callback would end the training with another model on each node."""
    names = ("WeightAveraging", "StochasticWeightAveraging")
    kinds = tuple(getattr(lightning.callbacks, n) for n in names if hasattr(lightning.callbacks, n))
    for callback in trainer.callbacks:
        if isinstance(callback, kinds):
            raise UsageError(
                f"{type(callback).__name__} averages each replica's own weights, so with sync= the "
                "ranks would end with different models. Leave it out, or use exchange= instead"
            )


def _is_last_batch_of_training(trainer: Any) -> bool:
    """Return True if the batch that has just ended reaches `max_steps` or `max_epochs`."""
    is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
    n_batches = trainer.fit_loop.epoch_loop.batch_progress.current.ready
    ends_epoch = n_batches == trainer.num_training_batches
    reaches_steps = 0 <= trainer.max_steps <= trainer.global_step  # -1 means no limit
    return bool(reaches_steps or (is_last_epoch and (ends_epoch or trainer.is_last_batch)))


def _is_accumulating_gradients(trainer: Any) -> bool:
    """Return True if the last batch accumulated gradients without an optimizer step. Local."""
    progress = trainer.fit_loop.epoch_loop.batch_progress
    is_mid_update = bool(progress.current.ready % trainer.accumulate_grad_batches)
    return is_mid_update and not progress.is_last_batch
