"""Hugging Face Trainer integration: `trainer.train(resume_from_checkpoint=track(trainer))`.

The Trainer reads its resume position from `trainer_state.json` before it calls any callback. It is
therefore given a directory with only that file; everything else is restored in `on_train_begin`.
"""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from functools import partial, wraps
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any, Literal

import torch
from torch.optim.lr_scheduler import LambdaLR

from hpctrain.callbacks.framework_base import (
    FrameworkCheckpointer,
    check_method_arguments,
    import_framework,
    replace_method,
)
from hpctrain.callbacks.untracked_attributes import AttributeCheckpointer
from hpctrain.custom_loop.core.method_arguments import DdpMethods, RankGroups
from hpctrain.custom_loop.handles.base_loop_handle import communicator_or_world
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.resume.run_lock import RunDirectoryLock
from hpctrain.errors import BackendError, UsageError
from hpctrain.exchange import ExchangeConfig
from hpctrain.params.state_serialization import deserialize
from hpctrain.runs.checkpoint import restore
from hpctrain.runs.run_options import RunOptions
from hpctrain.sync import SyncConfig
from hpctrain.transport.communicator import Communicator

_transformers: Any = import_framework("transformers", "transformers")
TrainerCallback: Any = _transformers.TrainerCallback

_TRAINER_STATE_FILE = "trainer_state.json"
_RESERVED_LOG_KEYS = ("epoch", "learning_rate")
"""Keys of the Trainer's logs that are skipped, since the metrics file already has them."""


def track(  # noqa: D417 - `hpctrain.track` explains the other arguments
    trainer: Any,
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
) -> str | None:
    """Make a Hugging Face Trainer resumable, and log its metrics. Collective.

    After this call, the Trainer writes checkpoints and stops before the job's time limit. Call this
    function before `trainer.train`. The keyword arguments have the same meaning as in
    `hpctrain.track`, which explains them. Only `batch` differs.

    Args:
        trainer: The `transformers.Trainer`.
        batch: Must be None. The batch size cannot change during training, because the Trainer fixes
            the number of steps when training starts.

    Returns:
        The value to pass as `trainer.train(resume_from_checkpoint=...)`.

    Raises:
        UsageError: Another job is using the run folder, or hpctrain does not support one of the
            Trainer's options.
        BackendError: The installed version of `transformers` is too old.
    """
    methods = check_method_arguments(
        "the Trainer", exchange=exchange, sync=sync, groups=groups, batch=batch
    )
    _check_trainer_supported(trainer, methods)
    options = RunOptions(every, keep, compact, walltime, abort_s, ignore_warnings)
    lock = RunDirectoryLock(communicator_or_world(comm), out)
    callback = _ResumeCallback(trainer, comm, methods, lock, options, diversity)
    trainer.add_callback(callback)
    callback.patch("training_step", callback.watch_losses(trainer.training_step))
    callback.patch("get_resumed_dataloader", lambda loader, batches: loader)  # already resumed
    if lock.run.checkpoint is None:
        return None
    stored = restore.load_checkpoint_scalars(lock.run.checkpoint.path)["trainer"]
    text = str(stored.counters["content"])
    # The callbacks' tensors are not needed here. The text refers to each by a JSON object.
    max_tensors = text.count("{")
    placeholders = [torch.zeros(2)] * max_tensors
    state = _transformers.TrainerState(**deserialize(text, placeholders)["state"])
    state.save_to_json(str(Path(callback.resume_dir.name, _TRAINER_STATE_FILE)))
    callback.resume_step = state.global_step
    callback.patch("_load_from_checkpoint", lambda *_: None)  # on_train_begin restores the model
    has_other_batches = state.train_batch_size not in (None, trainer.args.train_batch_size)
    if has_other_batches or lock.run.checkpoint.size != communicator_or_world(comm).size:
        callback.follow_new_epoch_length()
    return callback.resume_dir.name


def _check_trainer_supported(trainer: Any, methods: DdpMethods | None) -> None:
    """Raise if this transformers version or Trainer setup cannot be resumed exactly. Local.

    Raises:
        UsageError: A Trainer option is not supported.
        BackendError: The installed version of `transformers` is too old.
    """
    without_track = (
        "or remove track and resume from the Trainer's own checkpoints: "
        "hpctrain submit --checkpoints 'OUTPUT_DIR/checkpoint-*'"
    )
    if not all(hasattr(trainer, name) for name in ("get_resumed_dataloader", "_run_epoch")):
        raise BackendError(
            f"transformers {_transformers.__version__} is too old for hpctrain's track, which "
            f"needs 5.25 or later. Run `pip install -U transformers`, {without_track}"
        )
    is_fsdp1 = trainer.is_fsdp_enabled and not trainer.accelerator.is_fsdp2
    if trainer.is_deepspeed_enabled or is_fsdp1:
        raise UsageError(
            "hpctrain's track does not support a Trainer with DeepSpeed or FSDP1. Use DDP or FSDP2 "
            f"(fsdp_config={{'version': 2}}), {without_track}"
        )
    if trainer.is_fsdp_enabled and methods and methods.rules:
        raise UsageError("sync= needs a Trainer with DDP. With FSDP2, give exchange= instead")
    if trainer.args.auto_find_batch_size or trainer.model_init is not None:
        raise UsageError(
            "with auto_find_batch_size or model_init the Trainer restarts training by itself, "
            "which hpctrain's track does not support: give it a batch size and a model"
        )


class _ResumeCallback(TrainerCallback):  # type: ignore[misc] # transformers need not be installed
    """Hugging Face `TrainerCallback` that checkpoints and resumes training through hpctrain.

    It also saves the Trainer's own state.
    """

    def __init__(
        self,
        trainer: Any,
        comm: Communicator | None,
        methods: DdpMethods | None,
        lock: RunDirectoryLock,
        options: RunOptions,
        diversity: bool | str,
    ) -> None:
        self._trainer = trainer
        self._comm = comm
        self._methods = methods
        self._lock = lock
        self._options = options
        self._diversity = diversity
        self._tracker: FrameworkCheckpointer | None = None
        self.resume_dir = TemporaryDirectory()
        """Temporary directory with the `trainer_state.json` from which the Trainer resumes."""
        self.resume_step = 0
        """The global step after which the Trainer resumes."""
        self._stopped_early = self._ended = False
        self._steps_per_epoch = 0
        """The updates in an epoch if that may have changed since the checkpoint, else 0."""
        self._attributes: AttributeCheckpointer | None = None
        self._patches = ExitStack()

    def patch(self, name: str, method: Callable[..., Any]) -> None:
        """Replace a method of the Trainer until the run closes. Local."""
        replace_method(self._patches, self._trainer, name, method)

    def follow_new_epoch_length(self) -> None:
        """Make the Trainer resume in the saved epoch, although epochs have another length. Local.

        By default, the Trainer would divide the old step count by the new epoch length.
        """
        trainer = self._trainer
        init_state = trainer._init_training_state

        def init_resized_state(max_steps: int, steps_per_epoch: int, *args: Any) -> Any:
            self._steps_per_epoch = steps_per_epoch
            epoch, batch = init_state(max_steps, steps_per_epoch, *args)
            if trainer.args.max_steps <= 0:  # the length of the training is given in epochs
                epoch = int(trainer.state.epoch)
            return epoch, batch

        self.patch("_init_training_state", init_resized_state)

    def _align_step_and_loader(self, args: Any, state: Any, loader: PositionTrackingLoader) -> None:
        """Make the step count and the loader's position agree on a new epoch length. Local."""
        n_accumulated = args.gradient_accumulation_steps
        if args.max_steps <= 0:  # training by epochs; with max_steps, the old count stays
            state.global_step = int(state.epoch) * self._steps_per_epoch
            state.global_step += loader.batch // n_accumulated
            if self._ended:
                # Training may have ended inside an epoch, whose remaining batches were dropped.
                state.global_step = math.ceil(state.epoch * self._steps_per_epoch)
        step_in_epoch = state.global_step % self._steps_per_epoch
        loader.resume_at(step_in_epoch * n_accumulated)
        run_epoch = self._trainer._run_epoch
        position = {"steps_trained_in_current_epoch": loader.batch}
        self.patch("_run_epoch", lambda **arguments: run_epoch(**arguments | position))

    def _leave_trainer(self) -> None:
        """Remove this callback and its patches from the Trainer. Local."""
        self._patches.close()
        handler = self._trainer.callback_handler
        # A new list, because the Trainer may be iterating over the present one.
        handler.callbacks = [callback for callback in handler.callbacks if callback is not self]

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Start checkpointing, and restore the checkpoint if resuming. Collective.

        This waits until training begins because the optimizer does not exist before.
        """
        try:
            self._begin_run(args, state, control, kwargs)
        except BaseException:
            if self._tracker is None:
                self._lock.release_unused()
                self._leave_trainer()
            raise

    def _begin_run(self, args: Any, state: Any, control: Any, kwargs: dict[str, Any]) -> None:
        self.resume_dir.cleanup()
        if state.global_step != self.resume_step:
            raise UsageError(
                f"the Trainer begins after step {state.global_step}, but the run resumes after "
                f"step {self.resume_step}. Give it the result of track: "
                "trainer.train(resume_from_checkpoint=track(trainer))"
            )
        loader = kwargs["train_dataloader"]
        n_accumulated: int = args.gradient_accumulation_steps

        def is_accumulating() -> bool:  # the Trainer fetches an update's batches at once
            n_used: int = tracked.batch - tracked.lookahead.num_held  # `tracked` is assigned below
            return n_used % n_accumulated != 0

        schedule = scheduler = kwargs["lr_scheduler"]
        is_default_scheduler = self._trainer._created_lr_scheduler and isinstance(
            scheduler, LambdaLR
        )
        if self._steps_per_epoch and is_default_scheduler:
            # The Trainer has built the scheduler for the new length, so only its step must change.
            def load_moved(saved: dict[str, Any]) -> None:
                scheduler.load_state_dict(saved)
                scheduler.last_epoch = state.global_step

            schedule = SimpleNamespace(state_dict=scheduler.state_dict, load_state_dict=load_moved)

        self._tracker = FrameworkCheckpointer(
            kwargs["model"],
            self._trainer.model_wrapped,
            kwargs["optimizer"],
            self._comm,
            is_accumulating,
            self._methods,
            self._trainer.accelerator.scaler,
            self._lock,
            self._options,
            self._diversity,
            _list_preprocessors(self._trainer),
            loader=loader,
            schedule=schedule,
            trainer=self,
        )
        self._tracker.declare_length(args.num_train_epochs, args.max_steps)
        self._tracker.call_on_close(self._leave_trainer)
        self._attributes = self._snapshot_attrs(kwargs["model"], self._tracker)
        (tracked,) = self._tracker.loaders
        if self._steps_per_epoch and _transformers.trainer_utils.has_length(loader):
            self._align_step_and_loader(args, state, tracked)
            if is_default_scheduler:
                # Set the step here, since a checkpoint from a loop's end may not be loaded again.
                scheduler.last_epoch = state.global_step
        if self._ended:
            # Reload now, since a later reload would undo the new epoch's `on_epoch_begin`.
            self._tracker.reload_checkpoint_now()
            self._ended = False
        if self._stopped_early or state.global_step >= state.max_steps:
            control.should_training_stop = True  # the Trainer reads this only after an epoch
            tracked.is_finished = True
        elif self.resume_step and not _transformers.trainer_utils.has_length(loader):
            run_epoch = self._trainer._run_epoch
            self.patch("_run_epoch", partial(_resume_iterable_dataset_epoch, run_epoch, tracked))

    def _snapshot_attrs(self, model: Any, tracker: FrameworkCheckpointer) -> AttributeCheckpointer:
        attributes = AttributeCheckpointer(model, tracker.warn)
        attributes.watch_scalar_attributes("model", model)
        remedy = "give the callback state_dict() and load_state_dict()"
        for name, callback in self._other_callbacks().items():
            classes = set(type(callback).__mro__) - {TrainerCallback}
            is_builtin = any(kind.__module__.startswith("transformers.") for kind in classes)
            if not is_builtin and not hasattr(callback, "load_state_dict"):
                attributes.watch_object_attributes(f"the callback {name}", callback, remedy)
        return attributes

    def watch_losses(self, training_step: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap the Trainer's `training_step`, so that hpctrain sees each rank's loss. Local.

        Callbacks get only a mean over all ranks and many steps.
        """

        @wraps(training_step)
        def watched_step(*args: Any, **kwargs: Any) -> Any:
            loss = training_step(*args, **kwargs)
            if self._tracker and loss.numel() == 1:
                # The Trainer has divided the loss by the number of batches in this update.
                n_batches = getattr(self._trainer, "current_gradient_accumulation_steps", 1)
                self._tracker.record_training_loss(loss * n_batches)
            return loss

        return watched_step

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """After the last update, average the replicas, before they are evaluated and saved.

        Collective.
        """
        if self._tracker and (state.global_step >= state.max_steps or control.should_training_stop):
            self._tracker.equalize_replicas()

    def on_log(self, args: Any, state: Any, control: Any, *, logs: Any, **_: Any) -> None:
        """Write the numbers that the Trainer logs to the run's metrics file. Local."""
        if self._tracker:
            logs = {n: v for n, v in logs.items() if n not in _RESERVED_LOG_KEYS}
            self._tracker.log_metrics({n: v for n, v in logs.items() if isinstance(v, int | float)})

    def on_train_end(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        """Write the final checkpoint and mark the run as complete. Collective."""
        assert self._tracker is not None
        self._stopped_early = state.global_step < state.max_steps
        self._ended = True
        self._tracker.mark_run_complete(has_stopped_early=self._stopped_early)
        self._tracker = None

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the Trainer, its loss scaler and its other callbacks. Local."""
        callbacks = self._other_callbacks().items()
        scaler = self._trainer.accelerator.scaler
        exportable = _transformers.trainer_callback.ExportableState
        exported = [(n, c) for n, c in callbacks if isinstance(c, exportable)]
        stateful = [(n, c) for n, c in callbacks if hasattr(c, "load_state_dict")]
        return {
            "state": asdict(self._trainer.state),
            "callbacks": {n: callback.state().get("attributes", {}) for n, callback in exported},
            "state_dicts": {name: callback.state_dict() for name, callback in stateful},
            "attributes": self._attributes.state_dict() if self._attributes else {},
            "scaler": None if scaler is None else scaler.state_dict(),
            "stopped_early": self._stopped_early,
            "ended": self._ended,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the loss scaler and the callbacks; the Trainer has read its own state. Local."""
        self._stopped_early = state.get("stopped_early", False)
        self._ended = state.get("ended", False)
        if state.get("scaler") and self._trainer.accelerator.scaler is not None:
            self._trainer.accelerator.scaler.load_state_dict(state["scaler"])
        for name, callback in self._other_callbacks().items():
            for attribute, value in state["callbacks"].get(name, {}).items():
                setattr(callback, attribute, value)
            if name in state.get("state_dicts", {}):
                callback.load_state_dict(state["state_dicts"][name])
        if self._attributes:  # only at the second restore, after on_epoch_begin has been repeated
            self._attributes.load_state_dict(state.get("attributes", {}))

    def _other_callbacks(self) -> dict[str, Any]:
        """Return the Trainer's other callbacks by class name; duplicates get a number."""
        by_name = {}
        counts = Counter[str]()
        for callback in self._trainer.callback_handler.callbacks:
            if callback is not self:
                name = type(callback).__name__
                counts[name] += 1
                by_name[name if counts[name] == 1 else f"{name} {counts[name]}"] = callback
        return by_name


def _list_preprocessors(trainer: Any) -> list[Any]:
    """Return the tokenizer or processor that the Trainer's `save_model` would save, if any."""
    candidates = trainer.processing_class, getattr(trainer.data_collator, "tokenizer", None)
    return [candidate for candidate in candidates if hasattr(candidate, "save_pretrained")][:1]


def _resume_iterable_dataset_epoch(
    run_epoch: Any, loader: PositionTrackingLoader, **arguments: Any
) -> None:
    """Run an epoch over an iterable dataset from the loader's saved position. Collective.

    For a dataset without a length, the Trainer resumes in epoch 0, and would repeat the sample
    orders of earlier epochs.
    """
    epochs = {"epoch": loader.num_passes, "epochs_trained": loader.num_passes}
    run_epoch(**arguments | epochs | {"steps_trained_in_current_epoch": loader.batch})
