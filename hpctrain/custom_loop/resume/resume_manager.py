"""Checkpointing, graceful stop and resume for a custom training loop.

At each batch boundary, when all work of the previous batch is done, all ranks poll for a stop
request and check whether a checkpoint is due. A checkpoint therefore holds the same step on all
ranks, and a resumed script finds its objects, data position and RNG state as they were at that
moment.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn
from weakref import WeakSet

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from hpctrain import torch_compat
from hpctrain.clock import ProgressSnapshot, TrainingProgress
from hpctrain.custom_loop import exit_code_tracking
from hpctrain.custom_loop.collectives import broadcast_object
from hpctrain.custom_loop.env_vars import WALLTIME_VAR
from hpctrain.custom_loop.grad_sync.gradient_reducer import GradientReducer
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.loader.uneven_length_check import UnevenLoaderLengthCheck
from hpctrain.custom_loop.model_registration import CheckpointedModel
from hpctrain.custom_loop.resume.grad_accumulation import GradAccumulationMonitor
from hpctrain.custom_loop.resume.loop_counters import ResumableLoopCounters
from hpctrain.custom_loop.resume.metric_logging import MetricLogger
from hpctrain.custom_loop.resume.run_lock import RunDirectoryLock
from hpctrain.custom_loop.resume.script_state import ScriptCheckpointState
from hpctrain.custom_loop.resume.setup_change_detection import InitialSettingsSnapshot
from hpctrain.custom_loop.resume.untracked_state_check import UnsavedStateChecker
from hpctrain.custom_loop.rng import LoopRngState
from hpctrain.custom_loop.step_observer import StepObserver
from hpctrain.errors import EXIT_STOPPED, HpctrainError, UsageError, warn_user
from hpctrain.runs import environment_info
from hpctrain.runs.checkpoint import restore
from hpctrain.runs.config import CheckpointConfig, RecordConfig
from hpctrain.runs.progress_display import ProgressDisplay
from hpctrain.runs.resume_warnings import ResumeWarnings
from hpctrain.runs.status import read_status
from hpctrain.state import State, Stateful
from hpctrain.trainer import stop_request
from hpctrain.trainer.control_plane import REDUCE_EVERY_STEPS, StopRequestAllreducer
from hpctrain.trainer.run_manager import RunManager
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_allreduce import MaxReducedFlags, StepStatsAllreduce
from hpctrain.transport.watchdog import Watchdog
from hpctrain.units import parse_duration_arg

if TYPE_CHECKING:
    from hpctrain.batch import Decision
    from hpctrain.custom_loop.batch_size.measurement import DiversityMeasurement

log = logging.getLogger(__name__)

_MAX_LEAD_LOADER_IDLE_BATCHES = 100
"""Number of batches from other loaders after which a checkpoint stops waiting for the lead loader.
"""
_LOOP_ENDED_CODE = 100
"""Stop code sent by a rank whose loop has ended; it exceeds all others, so a max-reduce keeps it.
"""
_MEASUREMENT = "measurement.0"
"""The checkpoint component of `diversity=` and `batch=`, which a resumed script may add or drop."""


class ResumeManager:
    """Writes checkpoints for a user's own training loop, and resumes the loop from them.

    It also manages the output directory, and stops all ranks cleanly on a signal or before the time
    limit. Collective to create and to end.

    Args:
        comm: The communicator of the training ranks.
        models: The models of the script's loop handles.
        objects: Further objects to checkpoint, by name: optimizers, schedulers, loaders, or
            anything with a `state_dict`.
        rendezvous: Called before each batch or step; returns only once all ranks have called it.
        watchdog: The script's hang detector.
        out: The run directory as `track` takes it, or its lock if already acquired.
        every, keep, walltime, ignore_warnings: See `track`.
        components: Further state of hpctrain's own to checkpoint, by name.
        before_end: Called before the final checkpoint, and after the last batch of `epochs`.
        build_measurement: Given the loaders, builds what `diversity=` or `batch=` asks for.
    """

    progress, done = 0.0, False
    """Placeholders for the progress protocol: only the script knows when training ends."""

    def __init__(
        self,
        comm: Communicator,
        models: Sequence[CheckpointedModel | GradientReducer],
        objects: dict[str, Any],
        rendezvous: Callable[[], object],
        watchdog: Watchdog,
        *,
        out: str | os.PathLike[str] | RunDirectoryLock | None,
        every: str | float,
        keep: int,
        walltime: str | float | None,
        ignore_warnings: Collection[str] | bool,
        components: Mapping[str, Stateful],
        before_end: Callable[[], None],
        build_measurement: Callable[[list[PositionTrackingLoader]], DiversityMeasurement] | None,
    ) -> None:
        self.warnings = ResumeWarnings(ignore_warnings, comm.rank)
        if keep < 1:
            raise UsageError(f"track(keep={keep}): at least 1 checkpoint must be kept")
        every_s = parse_duration_arg("track(every=...)", every)
        config = CheckpointConfig(every_s=every_s, keep=keep, on_error="continue")
        limits = [limit for limit in (walltime, os.environ.get(WALLTIME_VAR)) if limit is not None]
        limits_s = [parse_duration_arg("track(walltime=...)", limit) for limit in limits]
        seed = int(broadcast_object(comm, torch.initial_seed() % 2**63, "the seed"))
        self._rng = LoopRngState(seed, comm)
        self._state = state = ScriptCheckpointState(comm, models, objects, self._rng, self.warnings)
        self._setup = InitialSettingsSnapshot(state, self.warnings)
        self._accumulation = GradAccumulationMonitor(models)
        self._comm, self._models, self._rendezvous = comm.duplicate(), models, rendezvous
        self._watchdog = watchdog
        self._replicas, self._optimizers = state.replicas, state.optimizers
        self._control_message = StepStatsAllreduce(comm.duplicate())
        synchronous = self._replicas is None
        self._poller = StopRequestAllreducer(self._control_message, synchronous=synchronous)
        self._n_boundaries, self._start_s = 0, time.monotonic()
        self._stop_reason = stop_request.NONE
        self.loaders = state.loaders
        self._loops = ResumableLoopCounters(self.loaders.values())
        self._restored: dict[str, State] | None = None
        """The loaded checkpoint, kept until the second restore just before the first batch."""
        self._has_warmed_up = False
        self._active_loaders: list[PositionTrackingLoader] = []
        """Loaders that are being iterated at the same time; the first one is the lead loader."""
        self._batches_since_lead = 0
        """Number of batches that other loaders have yielded since the lead loader's last batch."""
        self._lr: Any = None
        """Learning rate of the first model's last optimizer step."""
        self._counts_epochs = False
        """True if the outermost loop iterates over `epochs`."""
        self._saved_position: object = None
        """The loop and loader position at the last checkpoint."""
        self._updated = False
        """True if an optimizer has stepped since the last checkpoint."""
        self._ended = False
        self.observer: StepObserver | None = None
        """Times the steps, which must not include the waiting at a batch boundary."""
        self._length_check = UnevenLoaderLengthCheck(self.loaders, self._comm)
        self._components, self._before_end = dict(components), before_end
        self.measurement = build_measurement and build_measurement([*self.loaders.values()])
        """Measures the gradient diversity, and may choose the batch size; None if not asked for."""
        if self.measurement:
            self._components[_MEASUREMENT] = self.measurement
            # Otherwise rounding errors could change a later batch size.
            state.keeps_bucket_order = self.measurement.logs_decisions
        lock = out if isinstance(out, RunDirectoryLock) else RunDirectoryLock(comm, out)
        self._exit_stack = lock.exit_stack
        try:
            self._open_run_dir_and_resume(lock, config, min(limits_s, default=None))
        except BaseException:
            self._exit_stack.close()
            raise
        if self.measurement:
            self.measurement.start(self._log_batch_size)
        others = [obj for obj in state.objects.values() if hasattr(obj, "param_groups")]
        self._tracked_optimizers = WeakSet([*self._optimizers, *others])
        self.untracked_check = UnsavedStateChecker(state, self.warnings)
        self._exit_stack.callback(self.untracked_check.close)
        self._exit_stack.callback(register_optimizer_step_post_hook(self._on_optimizer_step).remove)
        for loader in self.loaders.values():
            loader.set_batch_callback(partial(self.on_batch_boundary, loader))
            self._exit_stack.callback(loader.set_batch_callback, None)

    def resumable_range(self, end: int, *, stops: bool) -> Iterator[int]:
        """Like `range(end)` for epochs or steps, but skip those done before a resume. Collective.

        Args:
            end: The total number of iterations.
            stops: If True, the script may be stopped before each iteration, even if it has a
                tracked loader.
        """
        self._counts_epochs |= not stops and not self._loops.depth
        for index in self._loops.resumable_range(end):
            if stops or not self.loaders or self._loops.last_epoch_was_idle:
                self.on_batch_boundary()
            n_boundaries = self._n_boundaries
            try:
                yield index
            except GeneratorExit:
                exit_code_tracking.record_system_exit()
                raise
            if self.loaders and not stops:
                self._record_epoch_end(idle=n_boundaries == self._n_boundaries)
        if not self._loops.depth:
            self._rendezvous()
            self.checkpoint_at_loop_end()

    def _record_epoch_end(self, *, idle: bool) -> None:
        """Record at the end of an epoch whether it read any checkpointed data loader. Local.

        An epoch that read none (`idle`) counts as one step, and the first such epoch prints a
        notice.
        """
        if idle and not self._loops.n_idle_epochs:
            self._print_on_rank_zero(
                "an epoch has not read the tracked loader, so the script saves and stops only "
                "between epochs. To stop inside an epoch, keep the DataLoader that was given to "
                "track instead of creating a new one"
            )
        if idle:
            self._restored = None  # the epoch has trained on the restored state: do not reload it
        self._loops.n_idle_epochs += idle
        self._loops.last_epoch_was_idle = idle

    def on_batch_boundary(self, loader: PositionTrackingLoader | None = None) -> None:
        """Between batches, log metrics, checkpoint if due and stop if requested. Collective.

        Args:
            loader: The loader that is about to yield a batch; None at the start of an iteration
                of `epochs` or `steps`.

        Raises:
            SystemExit: With code 75, on all ranks, once the checkpoint is on disk.
            WriteError: The checkpoint could not be written.
            NonFinite: The state to be saved contains inf or NaN.
            UsageError: Other ranks have no batch left, or have left their loop.
        """
        if loader is not None:
            self._length_check.check_all_ranks_have_batch(loader)
        self._rendezvous()
        if self._restored is not None:
            self._restore_from_checkpoint(self._restored, at_batch=True)
            self._restored = None
            self.metrics.discard_current_step_values()  # the earlier attempt has recorded it
            if self.measurement:
                self.measurement.restart_update()
        if self.measurement:
            self.measurement.on_batch_boundary()
        if loader is not None and self._has_read_last_batch(loader):
            self._before_end()  # so that what the last epoch evaluates and saves is the result
        if self._updated and not self._has_warmed_up:
            self._after_first_optimizer_step()
        begins_step = loader is None or self._next_batch_begins_step(loader)
        self._n_boundaries += 1
        delay_steps = self._poller.steps_until_all_ranks_know
        update_s = self._accumulation.optimizer_step_interval_s
        code, saves = self._run_manager.poll_stop_and_save_status(delay_steps, update_s)
        local = MaxReducedFlags(code, saves, time.monotonic() - self._start_s)
        reduced = self._poller.allreduce_if_due(self._n_boundaries, local)
        self._watchdog.mark_step_phase("the loop")
        if reduced and reduced.stop_code == _LOOP_ENDED_CODE:
            raise UsageError(
                f"this rank asks for a batch after step {self.step}, and another rank has left its "
                "loop. All ranks must make the same number of steps: decide on early stopping by "
                "track.mean(x) or track.broadcast(x)"
            )
        if reduced:
            self._run_manager.advance_async_checkpoint(self, reduced.saves)
            self._stop_reason = int(reduced.stop_code)
        passes = next((first.num_passes for first in self.loaders.values()), 0)
        epoch = self._loops.first_loop_index * self._counts_epochs, passes
        complete = loader is None or not loader.is_exhausted
        self.metrics.finish_step_metrics(self, self._last_lr, epoch, complete=complete)
        due = self._stop_reason or self._run_manager.checkpointer.should_save(self.step)
        if due and self._can_checkpoint_now(begins_step):
            if self._stop_reason:
                self._checkpoint_and_exit()
            self.metrics.flush(self, self._last_lr)  # a resumed run does not record it again
            self._start_checkpoint(self)
        self._run_manager.logger.update_status(self)
        if self.observer:
            self.observer.restart_timer()

    def _has_read_last_batch(self, loader: PositionTrackingLoader) -> bool:
        """Return True if this is the first loader, and it has ended the last epoch. Local."""
        is_last_epoch = self._counts_epochs and self._loops.is_last_iteration
        return is_last_epoch and loader is next(iter(self.loaders.values())) and loader.is_exhausted

    def _log_batch_size(self, samples: int, decision: Decision, announce: bool) -> None:
        """Write a decision of the batch size policy to batch_plan.jsonl. Local."""
        progress = ProgressSnapshot(self.step, samples, self.epoch)
        self._run_manager.logger.log_batch_size_choice(progress, decision, announce=announce)
        if announce and self._comm.rank == 0:
            warn_user(f"batch: {decision.reason}")

    def log_warning(self, text: str) -> bool:
        """Print a warning and write it to metrics.jsonl; False if the run has ended. Local."""
        if not self._ended:
            self._run_manager.logger.warn(self, text)
        return not self._ended

    @property
    def _last_lr(self) -> float | None:
        """The learning rate of the last update; None if reading it would wait for a GPU. Local."""
        on_gpu = isinstance(self._lr, torch.Tensor) and self._lr.is_cuda
        factor = self.measurement.lr_factor if self.measurement else 1.0
        return None if on_gpu or self._lr is None else float(self._lr) * factor

    def _method_metrics(self) -> dict[str, Any]:
        """Return the statistics of hpctrain's methods for a row of the metrics file. Local."""
        fields = {k: v for model in reversed(self._models) for k, v in model.step_metrics().items()}
        return fields | (self.measurement.collect_metrics() if self.measurement else {})

    def is_harmless_rerun_error(self, error: BaseException) -> bool:
        """Return True, and warn, if an exception comes from rerunning a finished training. Local.

        The loops of a finished run yield nothing, so code after them may miss variables that only
        the loop body assigns.
        """
        is_unrelated = isinstance(error, HpctrainError) or not isinstance(error, Exception)
        if not self._was_complete or self._loops.has_yielded or is_unrelated:
            return False
        self._print_on_rank_zero(
            f"the run was complete before, so its loop was skipped, and the code after the loop "
            f"failed without its results: {type(error).__name__}: {error}"
        )
        return True

    def _checkpoint_and_exit(self) -> NoReturn:
        """Write a final checkpoint and exit the script on all ranks. Collective.

        Raises:
            SystemExit: with code 75.
            WriteError: the checkpoint could not be written.
        """
        self._save_final_checkpoint()
        reason = stop_request.describe_stop_reason(self._stop_reason)
        advice = "its checkpoint is good: the same command resumes from there"
        self._print_on_rank_zero(f"stopped after step {self.step} by {reason}; {advice}")
        self.log_exit_and_unlock(EXIT_STOPPED)
        self._comm.barrier()  # launchers kill the others when the first rank has left
        self._watchdog.close()
        raise SystemExit(EXIT_STOPPED)

    def _after_first_optimizer_step(self) -> None:
        """Do the one-time work that has to wait for the first optimizer step. Local.

        It warns about schedulers and DDP hooks that checkpoints would miss, and preallocates the
        host memory into which checkpoints are copied.
        """
        self._has_warmed_up = True
        self.untracked_check.warn_of_unsaved_lr_and_hooks()
        if (checkpointer := self._run_manager.checkpointer).phase == "idle":
            checkpointer.preallocate_host_buffers(self._state.module_and_optimizer_states())

    def _can_checkpoint_now(self, begins_step: bool) -> bool:
        """Return True if all ranks are at a point where a checkpoint can be taken. Collective.

        They must be between two steps, and not in a gradient accumulation unless the checkpoint
        cannot wait any longer.

        Args:
            begins_step: True if this rank's loop is about to begin a step.
        """
        accumulation, manager, reason = self._accumulation, self._run_manager, self._stop_reason
        accumulates = begins_step and accumulation.is_accumulating()
        save_s = manager.checkpointer.save_s
        is_urgent = accumulation.must_checkpoint_now(reason, manager.stop, save_s)
        by_rank = self._comm.allgather_json([begins_step, accumulates, is_urgent])
        begins, waits, urgent = zip(*by_rank, strict=True)
        if not all(begins) or (any(waits) and not any(urgent)):
            return False
        if any(waits) and self._stop_reason and not accumulation.checkpoint_wait_expired:
            self.warnings.warn(
                "gradients",
                f"the stop after step {self.step} could not wait for the next update. The "
                "gradients that were accumulated since the last one are not saved, so the first "
                "update after the resume lacks them",
            )
        elif any(waits):
            self.warnings.warn(
                "gradients",
                "after every update the loop computes gradients for the next one, and checkpoints "
                "do not hold these. Unless the loop discards them, call optimizer.step() after the "
                "last backward pass of a step",
            )
        accumulation.reset_after_checkpoint()
        return True

    def _next_batch_begins_step(self, loader: PositionTrackingLoader) -> bool:
        """Return True if this loader's next batch begins a new training step. Local.

        Of several loaders that are zipped or nested, the one that was read first (the lead loader)
        begins the step. It does not once it is exhausted: the code after its loop belongs to the
        last batch, and the other loaders' epochs are about to be abandoned.
        """
        active = [other for other in self._active_loaders if other.is_iterating or other is loader]
        if loader not in active:
            active.append(loader)
        loader.counts_in_iteration &= active[0] is loader
        self._batches_since_lead = 0 if active[0] is loader else self._batches_since_lead + 1
        if self._batches_since_lead > _MAX_LEAD_LOADER_IDLE_BATCHES:
            active = [loader]
        self._active_loaders = active
        return active[0] is loader and not loader.is_exhausted

    def log_exit_and_unlock(self, code: int) -> None:
        """Write the job's exit status to the output directory, and release its lock. Local.

        Later calls do nothing.
        """
        if self._ended:
            return
        self._ended = True
        self._run_manager.logger.log_exit(self, code)
        self._exit_stack.close()

    def record_abort(self, code: int) -> None:
        """Record in the run directory that all ranks are aborting with this exit code. Local."""
        self._run_manager.logger.log_abort(self, code)
        self.log_exit_and_unlock(code)

    def _on_optimizer_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Record an optimizer step and its learning rate; torch calls it for every optimizer.

        If the optimizer is not part of the checkpoints, it is checked for state that a resume
        loses.
        """
        if optimizer not in self._tracked_optimizers:
            self.untracked_check.on_unsaved_optimizer_step(optimizer, self.step)
            return
        self._updated = True
        self._watchdog.mark_step_phase("the loop")
        self._accumulation.record_optimizer_step(self.step)
        if optimizer in self._optimizers[:1]:
            self._lr = optimizer.param_groups[0].get("lr")

    @property
    def step(self) -> int:
        """The global step: the number of batches trained on, including those before a resume.

        If no data loader is checkpointed, loop iterations are counted instead.
        """
        if not self.loaders:
            return self._loops.n_iterations
        return sum(loader.batches for loader in self.loaders.values()) + self._loops.n_idle_epochs

    @property
    def running_step(self) -> int:
        """The number that the step in progress will have in the metrics file."""
        return self.step if self.loaders else self.step + 1

    @property
    def last_batch_samples(self) -> int:
        """The size of the tracked loaders' last batches; 0 if there are none."""
        return sum(loader.last_batch_samples for loader in self.loaders.values())

    @property
    def _training_position(self) -> object:
        """The epoch, step and data loader counters at which training would resume from here."""
        loaders = [(loader.num_passes, loader.batches) for loader in self.loaders.values()]
        return self._loops.state(), loaders

    @property
    def samples(self) -> int:
        """The number of samples trained on by all ranks, including those before a resume. Local."""
        return sum(loader.samples for loader in self.loaders.values())

    @property
    def epoch(self) -> float:
        """The number of epochs trained so far, as a fraction, in the first data loader. Local.

        Without a loader it is the index of the `epochs` loop, or 0 if there is none.
        """
        loader = next(iter(self.loaders.values()), None)
        if loader is None:
            return float(self._loops.first_loop_index) if self._counts_epochs else 0.0
        return loader.num_passes + (loader.batch / loader.length if loader.length else 0.0)

    def _open_run_dir_and_resume(
        self, lock: RunDirectoryLock, config: CheckpointConfig, walltime_s: float | None
    ) -> None:
        """Open the run directory, restore its checkpoint if any, and start logging. Collective."""
        comm, stack, run, watchdog = self._comm, self._exit_stack, lock.run, self._watchdog
        status = read_status(run.folder.path) if comm.rank == 0 else None
        is_complete = status is not None and status.state == "complete"
        self._was_complete = bool(comm.broadcast_json(is_complete))
        self._run_manager = manager = RunManager(comm, run, config, walltime_s, stack, watchdog)
        self.warnings.load_earlier_warnings(run.folder.path)
        for loader in self.loaders.values():
            loader.warn = self.warnings.warn
        current = self._collect_checkpoint_state()  # also refuses now what could not be saved later
        may_recover = any(model.may_recover for model in self._models)
        names = self._state.model_and_optim_names
        manager.reject_non_finite_checkpoints(current, names, may_recover=may_recover)
        if checkpoint := manager.resume_checkpoint:
            stored = restore.load_checkpoint_scalars(checkpoint.path)
            if _MEASUREMENT in stored:
                current.setdefault(_MEASUREMENT, State())
            else:
                current.pop(_MEASUREMENT, None)
            template = self._state.checkpoint_parts_to_load(checkpoint.path, stored, current)
            large = {*self._state.modules, *self._state.adapters} - self.loaders.keys()
            self._restored = manager.load_checkpoint(template, lazy=large)
            self._setup.restore_from_checkpoint(stored["loop"].counters)
            self._restore_from_checkpoint(self._restored, at_batch=False)
            self._loops.load_state(self._restored["loop"])
            self._saved_position = self._training_position
            for optimizer in self._optimizers:
                # Otherwise schedulers warn if the resumed epoch has no batch before their step.
                torch_compat.mark_optimizer_stepped(optimizer)
        if comm.rank == 0:
            display = ProgressDisplay(None, "none")
            plans = bool(self.measurement and self.measurement.logs_decisions)
            manager.start_metrics_logger(RecordConfig(), display, self.step, plans=plans)
            facts = {"script": lock.script_name, "exchange": [m.algorithm for m in self._models]}
            environment = environment_info.collect_environment_info(comm.topology, facts)
            run.folder.write_startup_files(None, environment)
            if checkpoint:
                manager.logger.log_resume(self, checkpoint, "", ())
        synchronous, logger = self._replicas is None, manager.logger
        every = RecordConfig().every_steps if synchronous else REDUCE_EVERY_STEPS
        on_gpu = any(comm.allgather_json(self._state.gpu is not None))
        extra_fields = self._method_metrics
        self.metrics = MetricLogger(
            comm, logger, every, extra_fields, self, synchronous=synchronous, on_gpu=on_gpu
        )
        self._print_on_rank_zero(f"{run.note}{f' after step {self.step}' if checkpoint else ''}")

    def _collect_checkpoint_state(self) -> dict[str, State]:
        """Collect everything that a checkpoint holds, by name. Collective.

        These are the models, the script's other registered objects, the RNG state and the loop
        counters.
        """
        for loader in self.loaders.values():
            loader.end_epoch_if_abandoned()
            loader.batch_in_use = loader.is_iterating and loader not in self._active_loaders
        loop = self._loops.state()
        parts = self._state.collect_state() | {"random": self._rng.state(), "loop": loop}
        loop.counters |= self._setup.checkpoint_entries()
        return parts | {name: part.state() for name, part in self._components.items()}

    def _restore_from_checkpoint(self, parts: dict[str, State], *, at_batch: bool) -> None:
        """Restore the models, other registered objects and RNG state from a checkpoint.

        See `ScriptCheckpointState.restore_objects` for `at_batch`. Collective.
        """
        checkpoint, counters = self._run_manager.resume_checkpoint, parts["loop"].counters
        assert checkpoint is not None
        if at_batch and not counters.get("after_loop"):  # else the script has moved on since
            self._setup.restore_requires_grad(counters)
        self._state.restore_objects(checkpoint.path, parts, at_batch=at_batch)
        for name in self._components.keys() & parts.keys():
            self._components[name].load_state(parts[name])
        self._rng.restore(parts["random"], self.samples)

    def _start_checkpoint(self, progress: TrainingProgress, *, after_loop: bool = False) -> None:
        """Start writing a checkpoint of the current state in the background. Collective."""
        parts = self._collect_checkpoint_state()  # first: it ends epochs that the loop broke out of
        parts["loop"].counters["after_loop"] = after_loop
        self._saved_position, self._updated = self._training_position, False
        specs = self._state.cross_rank_equality_specs(parts)
        self._run_manager.start_checkpoint(progress, parts, specs)

    def checkpoint_at_loop_end(self) -> None:
        """Write a final checkpoint when the training loop or the script ends. Collective.

        Does nothing if training has already been stopped.

        Raises:
            WriteError: the checkpoint could not be written.
            NonFinite: the state holds inf or NaN.
        """
        if self._ended:
            return
        self._before_end()
        self._watchdog.mark_step_phase("the end of the loop")
        if self._replicas is None:  # a rank that asks for another batch would wait forever
            self._poller.allreduce_if_due(self._n_boundaries, MaxReducedFlags(_LOOP_ENDED_CODE))
        self._save_final_checkpoint(after_loop=True)

    def _save_final_checkpoint(self, *, after_loop: bool = False) -> None:
        """Checkpoint the current state if it changed, and wait until it is on disk. Collective."""
        self._watchdog.mark_step_phase("checkpoint")
        if reduced := self._control_message.wait_max_allreduce():
            self._stop_reason = max(self._stop_reason, int(reduced.stop_code))  # for the next loop
        self.metrics.flush(self, self._last_lr)
        if self.observer:
            self.observer.flush(collective=True)
        # Updates outside the tracked loops count too, but a complete run that is started again
        # would apply them a second time.
        repeats = self._was_complete and self.step > 0
        moved = self._saved_position != self._training_position or (self._updated and not repeats)
        steps, moves = zip(*self._comm.allgather_json((self.step, moved)), strict=True)
        # Replicas may differ by some steps.
        progress = ProgressSnapshot(max(steps), self.samples, self.epoch)
        save = partial(self._start_checkpoint, progress, after_loop=after_loop)
        self._run_manager.save_final_checkpoint(progress, save, stopped=True, moved=any(moves))

    def _print_on_rank_zero(self, text: str) -> None:
        """Print and log a message on rank 0."""
        if self._comm.rank == 0:
            warn_user(text)
            log.info("%s", text)
