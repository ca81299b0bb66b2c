"""Checkpointing, graceful stop and resume for a custom training loop.

At each batch boundary, when all work of the previous batch is done, all ranks poll for a stop
request and check whether a checkpoint is due. A checkpoint therefore holds the same step on all
ranks, and a resumed script finds its objects, data position and RNG state as they were at that
moment.
"""

from __future__ import annotations

import logging
import math
import os
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

import torch
from torch.nn.modules.module import register_module_module_registration_hook

from hpctrain.clock import ProgressSnapshot
from hpctrain.control import stop_request
from hpctrain.control.run_manager import RunManager
from hpctrain.custom_loop.core.collectives import broadcast_object
from hpctrain.custom_loop.core.env_vars import WALLTIME_VAR
from hpctrain.custom_loop.core.first_draws import FIRST_DRAWS
from hpctrain.custom_loop.core.watchdog import TrainingLoopWatchdog
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.loader.resumable import add_first_batch
from hpctrain.custom_loop.loader.uneven_length_check import UnevenLoaderLengthCheck
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel
from hpctrain.custom_loop.model.rng import LoopRngState
from hpctrain.custom_loop.model.step_observer import StepObserver
from hpctrain.custom_loop.resume import script_completion
from hpctrain.custom_loop.resume.completed_run import CompletedRun
from hpctrain.custom_loop.resume.loop_checkpoints import MEASUREMENT, LoopCheckpoints
from hpctrain.custom_loop.resume.loop_listener import LoopListener
from hpctrain.custom_loop.resume.loop_position import LoopPosition
from hpctrain.custom_loop.resume.loop_timer import LoopTimer
from hpctrain.custom_loop.resume.phases import Phase, Place
from hpctrain.custom_loop.resume.relaunch import Relaunch
from hpctrain.custom_loop.resume.run_lock import RunDirectoryLock
from hpctrain.custom_loop.resume.run_reporter import RunReporter
from hpctrain.custom_loop.resume.script_state import ScriptCheckpointState
from hpctrain.custom_loop.resume.setup_change_detection import InitialSettingsSnapshot
from hpctrain.custom_loop.resume.stop_coordinator import StopCoordinator
from hpctrain.custom_loop.resume.withheld_run import WithheldRun
from hpctrain.custom_loop.updates.hooks import Event, Stage
from hpctrain.errors import EXIT_STOPPED, HpctrainError, warn_user
from hpctrain.runs import environment_info
from hpctrain.runs.checkpoint.kept_tensors import TensorKeeper
from hpctrain.runs.config import CheckpointConfig, RecordConfig
from hpctrain.runs.progress_display import ProgressDisplay
from hpctrain.runs.resume_warnings import ResumeWarnings
from hpctrain.runs.run_options import RunOptions
from hpctrain.runs.stall_history import record_stall
from hpctrain.state import Stateful
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.failure_detection.failure_kinds import classify_failure
from hpctrain.transport.failure_detection.failure_reports import note_step, report_open_end
from hpctrain.transport.failure_detection.signs_of_life import is_script_in_loop

if TYPE_CHECKING:
    from hpctrain.custom_loop.batch_size.measurement import DiversityMeasurement

log = logging.getLogger(__name__)


class ResumeManager:
    """Opens a script's run folder, and coordinates the work at each batch boundary.

    `LoopPosition` counts the steps, `StopCoordinator` decides when to save and stop,
    `LoopCheckpoints` saves and restores, and `RunReporter` logs. Collective to create and to end.
    If creating it fails, it leaves no hook and no lock.

    Args:
        comm: The communicator of the training ranks.
        models: The models of the script's loop handles.
        objects: Further objects to checkpoint, by name: optimizers, schedulers, loaders, or
            anything with a `state_dict`.
        rendezvous: Called before each batch or step; returns only once all ranks have called it.
        watchdog: The script's hang detector.
        options: How the run is saved and stopped.
        out: The run directory as `track` takes it, or its lock if already acquired.
        components: Further state of hpctrain's own to checkpoint, by name.
        before_end: Called before the final checkpoint, and after the last batch of `epochs`.
        build_measurement: Given the loaders, builds what `diversity=` or `batch=` asks for.
    """

    def __init__(
        self,
        comm: Communicator,
        models: Sequence[CheckpointedModel],
        objects: dict[str, Any],
        rendezvous: Callable[[], object],
        watchdog: TrainingLoopWatchdog,
        *,
        out: str | os.PathLike[str] | RunDirectoryLock | None,
        options: RunOptions,
        components: Mapping[str, Stateful],
        before_end: Callable[[], None],
        build_measurement: Callable[[list[PositionTrackingLoader]], DiversityMeasurement] | None,
    ) -> None:
        FIRST_DRAWS.end()
        self.warnings = ResumeWarnings(options.ignored_warnings, comm.rank)
        walltime_s = options.shorter_walltime_s(os.environ.get(WALLTIME_VAR))
        # The modulo makes the seed fit into int64.
        seed = int(broadcast_object(comm, torch.initial_seed() % 2**63, "the seed"))
        self._rng = rng = LoopRngState(seed, comm)
        self.state = state = ScriptCheckpointState(comm, models, objects, rng, self.warnings)
        setup = InitialSettingsSnapshot(state, self.warnings)
        self._comm = comm.duplicate()
        self._rendezvous = rendezvous
        self._watchdog = watchdog
        self._before_end = before_end
        self.loaders = state.loaders
        self.listener = LoopListener()
        self.position = LoopPosition(state.loaders)
        self._length_check = UnevenLoaderLengthCheck(self.loaders, self._comm)
        self._has_warmed_up = False
        self._last_step: int | None = None
        self._counts_batches = False
        self._done = 0
        """The index of the outermost `steps`, or else the batches before the current one."""
        self._has_host_buffers = False
        self._has_left_loop = False
        """True if the script has left its latest loop early."""
        self.observer: StepObserver | None = None
        """Times the steps, which must not include the waiting at a batch boundary."""
        with ExitStack() as on_error:
            loaders = list(self.loaders.values())
            self.measurement = build_measurement(loaders) if build_measurement else None
            """Measures the gradient diversity, and may choose the batch size; None if not asked."""
            if self.measurement:
                on_error.callback(self.measurement.close, collective=False)
                components = {**components, MEASUREMENT: self.measurement}
            keeper = TensorKeeper()
            lock = out if isinstance(out, RunDirectoryLock) else RunDirectoryLock(comm, out, keeper)
            on_error.callback(lock.release_unused)
            self._open_run(lock, options.checkpoint, walltime_s)
            self._stops = StopCoordinator(self._comm, self._run_manager, state, self.warnings)
            self.checkpoints = LoopCheckpoints(
                self._comm, self._run_manager, state, setup, rng, self.position, components
            )
            self.checkpoints.resume(keeper.kept, is_restart=lock.run.is_restart)
            keeper.release()
            self._relaunch = Relaunch(self._comm, lock.run, self.position.step)
            state.rescaler.may_be_extended |= self._relaunch.may_extend_run
            self._start_logging(lock, state)
            lock.store_first_draws(self._comm)
            self._watch_script(state)
            watchdog.training_step = partial(self._step_if_training, threading.get_ident())
            watchdog.enforce_stall_limit(partial(record_stall, lock.run.folder.path))
            self.checkpoints.return_to_script()
            on_error.pop_all()

    def note_last_step(self) -> None:
        """Suspend `--stall` until another step or loop begins. Local."""
        self._last_step = self.position.step

    def _step_if_training(self, thread: int) -> int | None:
        """Return the step, or None if no further one is expected. Local, in any thread."""
        position = self.position
        if position.step == self._last_step or position.next_batch_is_last(loader=None):
            return None
        # A plain loop or a `break` does not report its end, so check if the script is still
        # looping.
        has_trained = self._has_warmed_up or self.checkpoints.phase is Phase.REPLAY_TO_LOOP_END
        return None if has_trained and not is_script_in_loop(thread) else position.step

    def _open_run(
        self, lock: RunDirectoryLock, config: CheckpointConfig, walltime_s: float | None
    ) -> None:
        """Open the run folder, and start watching for stop requests. Collective."""
        comm = self._comm
        folder = lock.run.folder.path
        self.lock = lock
        self.exit_stack = stack = lock.exit_stack.enter_context(ExitStack())
        """Removes the run's hooks and closes its files, but does not release the lock."""
        self._run_manager = RunManager(comm, lock.run, config, walltime_s, stack, self._watchdog)
        mark = self._run_manager.activities.mark
        self._run_manager.profiler.after_pause = lambda: mark("outside_steps", self.position.step)
        self.warnings.load_earlier_warnings(folder)
        for loader in self.loaders.values():
            loader.warn = self.warnings.warn

    def _start_logging(self, lock: RunDirectoryLock, state: ScriptCheckpointState) -> None:
        """Write the startup files, and open the metrics at the resumed step. Collective."""
        comm = self._comm
        manager = self._run_manager
        checkpoint = manager.resume_checkpoint
        step = self.position.step
        if comm.rank == 0:
            display = ProgressDisplay(None, "none")
            plans = bool(self.measurement and self.measurement.logs_decisions)
            manager.start_metrics_logger(RecordConfig(), display, step, plans=plans)
            facts: dict[str, Any] = {"script": lock.script_name}
            facts["exchange"] = [model.algorithm for model in state.models]
            facts |= self._relaunch.facts
            environment = environment_info.collect_environment_info(comm.topology, facts)
            lock.run.folder.write_startup_files(None, environment)
            if checkpoint:
                manager.logger.log_resume(self.position, checkpoint, "", ())
        self.reporter = RunReporter(comm, manager.logger, self.position, state, self.measurement)
        note = lock.run.note
        if checkpoint:
            note += f" after step {step}"
        self._print_on_rank_zero(note)
        if self.measurement:
            self.measurement.start(self.reporter.log_batch_size)

    def _watch_script(self, state: ScriptCheckpointState) -> None:
        """Watch the script's optimizers, schedulers and loaders until the run closes. Local."""
        others = [obj for obj in state.objects.values() if hasattr(obj, "param_groups")]
        self._optimizers = [*state.optimizers, *others]
        # Register the extra optimizers now: after a resume, the replicas may synchronize before
        # these optimizers have stepped.
        for synchronizer in filter(None, (model.synchronizer for model in state.models)):
            for optimizer in others:
                synchronizer.rules.guard.add_optimizer(optimizer)
        listener = {Event.ANY_OPTIMIZER_STEPPED: self._on_optimizer_step}
        for model in state.models:  # all of them, since the script may join one before the others
            self.exit_stack.callback(model.hooks.subscribe(Stage.RECORDS, listener))
        for order in state.bucket_orders:
            hook = register_module_module_registration_hook(order.follow_wrapper)
            self.exit_stack.callback(hook.remove)
        self.checkpoints.watch_loaders(self.exit_stack)
        for loader in self.loaders.values():
            loader.set_batch_callback(partial(self.on_batch_boundary, loader))
            self.exit_stack.callback(loader.set_batch_callback, None)
            loader.on_passes_skipped = partial(self._reach, Place.SKIPPED_LOOP)
            self.exit_stack.callback(setattr, loader, "on_passes_skipped", None)
        for name, wrapper in state.loader_wrappers.items():
            self.exit_stack.callback(add_first_batch(wrapper, self.loaders[name]))
        activities = self._run_manager.activities
        activities.end_loading(state.gpu)
        self._timer = LoopTimer(activities, self.position)
        if self._comm.rank == 0:
            self._timer.watch_script(self.exit_stack)

    def _count_epoch_batches(self) -> float:
        """Return the batches of all tracked loaders in an epoch; infinity if that is unknown."""
        lengths = [loader.length or math.inf for loader in self.loaders.values()]
        return sum(lengths) or math.inf

    def resumable_range(self, start: int, end: int, *, stops: bool) -> Iterator[int]:
        """Like `range` for epochs or steps, but skip those done before a resume. Collective.

        Args:
            start: The first index, unless the checkpoint has one for this loop.
            end: The index after the last one.
            stops: True for a loop over `steps`, which may be stopped before each iteration even
                if it has a tracked loader. False for a loop over `epochs`.
        """
        if not stops and not self.position.loops.depth:
            self.position.counts_epochs = True
        for loader in self.loaders.values():
            loader.loop_thread = threading.get_ident()
        if stops:
            self.checkpoints.declare_steps(start, end)
        if not self.position.loops.depth:  # before `_begin_loop` may end the replay
            begin = partial(self.state.variables.begin_loop, self.position.loops.next_loop)
            self.checkpoints.update_variables(begin)
        if stops and not self.position.loops.has_begun:
            for loader in self.loaders.values():
                loader.note_batch_ahead()
        self._begin_loop(start, end, "step" if stops else "epoch")
        if not self.position.loops.depth:
            self._last_step = None
            self._counts_batches = not stops
            self.listener.on_outer_loop(range(start, end), counts_steps=stops)
            steps_per_iteration = 1 if stops else self._count_epoch_batches()
            for model in self.state.models:
                model.fit_to_run(max(end - start, 1) * steps_per_iteration, lambda: self._done)
        loops = self.position.loops
        replay = self.checkpoints.random_replay
        loop = loops.next_loop
        mark = f"iteration.{loops.depth}"
        needs_mark = True
        has_inner_loop = False
        variables = self.state.variables
        is_outermost = not loops.depth
        has_run = False
        for index in loops.resumable_range(start, end):
            if stops and loops.depth == 1:
                self._done = index
            is_boundary = stops or not self.loaders or loops.last_epoch_was_idle
            # A restore here would let the code before the inner loop take effect twice.
            if is_boundary and not loops.resumes_in_inner_loop:
                self.on_batch_boundary()
            if needs_mark:
                replay.visit(mark)
                if is_outermost and (has_inner_loop or not is_boundary or not has_run):
                    variables.begin_epoch()
            has_run = True
            n_boundaries = self._stops.n_polls
            try:
                yield index
            except GeneratorExit:
                self._has_left_loop = True
                if not sys.is_finalizing():
                    replay.visit_loop_end(loop)
                    if is_outermost:
                        variables.end_loop(has_run=True)
                raise
            finally:
                replay.discard(mark)
            # Recording RNG states (a mark) is too slow for every step, so only epochs and steps
            # with an inner loop do it.
            if loops.next_loop > loop + 1:
                has_inner_loop = True
            needs_mark = has_inner_loop or not stops
            if self.loaders and not stops:
                has_read_no_batch = self._stops.n_polls == n_boundaries  # each batch polls once
                self._record_epoch_end(idle=has_read_no_batch)
        replay.visit_loop_end(loop)
        if not self.position.loops.depth:
            variables.end_loop(has_run=has_run)
            self._end_outer_loop()

    def _begin_loop(self, start: int, end: int, unit: str) -> None:
        """Report bounds that are ignored, and restore a checkpoint of this loop's end.

        The restore ensures that the code before and after this loop takes effect exactly once.
        Collective.
        """
        loops = self.position.loops
        self.checkpoints.random_replay.observe_seeding()
        if not loops.depth and not loops.is_before_saved_loop:
            is_saved_loop = loops.next_loop == loops.outer_loop
            history = self.state.rescaler.history
            history.declare_length(end, counts_epochs=unit == "epoch", is_saved_loop=is_saved_loop)
        saved = loops.next_loop_start(start)
        if loops.is_before_saved_loop and saved < end:
            self.warnings.warn(
                "changed",
                f"a loop now has {end} {unit}s, but stays at {saved}, because the run has begun a "
                "later loop. Extend only the last loop, or begin a run in another folder",
            )
        elif saved < min(start, end):
            self._print_on_rank_zero(
                f"the script would start at {unit} {start}, but continues "
                f"at {saved}, because track has restored its objects from there. Give track "
                "everything that the script loads itself, or begin a run in another folder"
            )
        if loops.is_at_saved_loop and self.checkpoints.phase is Phase.REPLAY_TO_LOOP_END:
            self._rendezvous()
            # A checkpoint from `join` may also hold plain loops over a loader that follow this one.
            if saved >= end and any(each.passes_in_iteration for each in self.loaders.values()):
                self._reach(Place.SKIPPED_LOOP)
            else:
                self._reach(Place.SAVED_LOOP)

    def _end_outer_loop(self) -> None:
        """Write the checkpoint of an outermost loop that has run to its end. Collective."""
        self._has_left_loop = False
        self._rendezvous()
        self.checkpoints.note_loop_end()
        self.checkpoint_at_loop_end(at_join=False)

    def _reach(self, place: Place) -> None:
        """Advance the resume's phase at `place`. Collective.

        This may restore the checkpoint again, which undoes the code that the script has repeated.
        """
        if not self.checkpoints.reach(place):
            return
        # The previous job has already logged the values that the repeated code has recorded.
        self.reporter.metrics.discard_current_step_values()
        if self.measurement:
            self.measurement.restart_update()

    def _record_epoch_end(self, *, idle: bool) -> None:
        """Record at the end of an epoch whether it read any checkpointed data loader. Local.

        An epoch that read none (`idle`) counts as one step, and the first such epoch prints a
        notice.
        """
        self.listener.on_epoch_end_or_save()
        if idle and not self.position.loops.n_idle_epochs:
            self._print_on_rank_zero(
                "an epoch has not read the tracked loader, so the script saves and stops only "
                "between epochs. To stop inside an epoch, keep the DataLoader that was given to "
                "track instead of creating a new one"
            )
        if idle:
            self._reach(Place.IDLE_EPOCH)
        self.position.loops.count_epoch(idle=idle)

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
        note_step(self.position.step)
        self._timer.end_script_work()
        # This check comes first, because a rank without a batch would hang the collectives below.
        if loader is not None:
            self._length_check.check_all_ranks_have_batch(loader)
        # This also runs a replica synchronization that was postponed because of a GradScaler, so
        # that a checkpoint includes it.
        self._rendezvous()
        for tracked in self.loaders.values():
            tracked.lookahead.restore_loop_rng()
        self.checkpoints.worker_starts.is_training = True
        self.checkpoints.random_replay.untracked_loaders.release()
        # The script may have changed its objects since `track`, so the first batch restores again.
        self._reach(Place.BATCH)
        variables = self.state.variables
        variables.is_at_loader = loader is not None
        if variables.awaits_batch:
            self.checkpoints.update_variables(variables.on_batch)
        self._rng.reseed_rnn_dropout()
        step = self.position.step
        self.listener.on_batch(loader)
        if self.checkpoints.offsets.awaits_first_step:
            self.checkpoints.offsets.on_batch(step)
        if self.measurement:
            self.measurement.on_batch_boundary(is_last=self.position.next_batch_is_last(loader))
        if loader is not None and self.position.has_read_last_batch(loader):
            self.note_last_step()
            # Average the replicas now, so that the last epoch evaluates and saves the final model.
            self._before_end()
        # Optimizers create their state in the first update, so its size is known only now.
        if self.checkpoints.has_unsaved_update and not self._has_host_buffers:
            self._after_first_update()
        if loader is not None:
            self.position.note_batch_request(loader)
            if self._counts_batches:
                self._done = step
        # The code after a loader's last batch still belongs to that batch, and the other loaders'
        # epochs are about to be abandoned.
        has_next_batch = loader is None or not loader.is_exhausted
        begins_step = loader is None or (has_next_batch and self.position.is_lead(loader))
        if loader is not None and loader.is_read_one_step_ahead:
            begins_step = False  # this step has trained already
        if begins_step:
            for tracked in self.loaders.values():
                tracked.lookahead.count_step()
        # From here on, all ranks know the same about stop requests and the running checkpoint.
        reduced = self._stops.poll(step)
        self._watchdog.mark_step_phase("the loop")
        if reduced:
            self._run_manager.advance_async_checkpoint(self.position, reduced.saves)
        # After an epoch's last batch the row stays open, for the metrics of its validation.
        self.reporter.finish_step(complete=has_next_batch)
        self._timer.end_control()
        # Skip the profiler when stopping, since ending its recording would delay the checkpoint.
        if not self._stops.stop_reason:
            self._run_manager.profiler.end_batch()
        self._save_or_stop_if_due(step, begins_step=begins_step)
        self._run_manager.logger.update_status(self.position)
        if has_next_batch:
            self._run_manager.profiler.begin_batch()
        if self.observer:  # last, so that waiting here does not make this rank look slow
            self.observer.restart_timer()

    def _after_first_update(self) -> None:
        """Reserve the memory for a loop's checkpoints; in the first loop, also warn. Local."""
        if not self._has_warmed_up:
            self.checkpoints.enumerate_counts.close()
            self.listener.on_first_update()
            if self._comm.rank == 0:
                script_completion.remove_earlier_marker(self.lock.run.folder.path)
        if self._comm.rank == 0 and not (self.position.loops.depth or self.position.has_known_end):
            report_open_end()
        self.checkpoints.preallocate(report_size=not self._has_warmed_up)
        self._has_warmed_up = True
        self._has_host_buffers = True

    def _save_or_stop_if_due(self, step: int, *, begins_step: bool) -> None:
        """Start a checkpoint, or write one and exit, if all ranks are ready for it. Collective."""
        # Both conditions come from the poll, so all ranks enter the collective below, or none.
        if not self._stops.stop_reason and not self._run_manager.checkpointer.should_save(step):
            return
        begins_step = begins_step and self.position.knows_held_batches()
        if not self._stops.agree_on_checkpoint(step, begins_step=begins_step):
            return
        if self._stops.stop_reason:
            self._checkpoint_and_exit()
        self.listener.on_epoch_end_or_save()
        # Write the pending metrics first, since a resumed run does not record them again.
        self.reporter.flush()
        self.checkpoints.start(self.position)

    def dismiss_rerun_error(self, error: BaseException) -> bool:
        """Warn, and return True, if an exception comes from rerunning a finished training. Local.

        The loops of a finished run yield nothing, so code after them may miss variables that only
        the loop body assigns. The exception ends the script, so it is harmless only if nothing
        remains to be trained.
        """
        is_unrelated = isinstance(error, HpctrainError) or not isinstance(error, Exception)
        is_unrelated |= classify_failure(error) in ("device", "gpu", "io")
        loops = self.position.loops
        if loops.has_yielded or is_unrelated:
            return False
        may_continue = self.lock.is_named or loops.is_before_saved_loop or loops.is_at_saved_loop
        if not self._relaunch.has_nothing_to_train(may_reach_more_loops=may_continue):
            if loops.has_begun and self._run_manager.resume_checkpoint:
                self._print_on_rank_zero(
                    "a loop was skipped, because an earlier job has finished it. If the code after "
                    "it needs a result that is not made of numbers, text and tensors, compute it "
                    "after the loop"
                )
            return False
        script_completion.remove_markers()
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
        self.listener.on_stop_or_join()
        self._save_final_checkpoint()
        reason = stop_request.describe_stop_reason(self._stops.stop_reason)
        advice = "its checkpoint is good: the same command resumes from there"
        self._print_on_rank_zero(f"stopped after step {self.position.step} by {reason}; {advice}")
        self._run_manager.close_account(self.position.step, reason)
        self.log_exit_and_unlock(EXIT_STOPPED)
        self._comm.barrier()  # launchers kill the others when the first rank has left
        self._watchdog.close()
        raise SystemExit(EXIT_STOPPED)

    def withhold_final_checkpoint(self) -> None:
        """Keep a checkpoint that `join` writes from counting before the script's exit. Local."""
        self._run_manager.checkpointer.withholds_saves = True

    def note_early_stop(self) -> None:
        """Note that a framework has ended its loop early, which a later failure undoes. Local."""
        self._has_left_loop = not self._relaunch.was_complete  # a relaunch only repeats the stop

    def prepare_for_failure_after_join(self) -> None:
        """Make sure that a loop that was left early can resume if the script fails later. Local."""
        checkpointer = self._run_manager.checkpointer
        if self._has_left_loop and checkpointer.config.keep == 1:
            checkpointer.withholds_saves = True  # it would replace the only other checkpoint

    def describe_completed_run(self) -> CompletedRun:
        """Return what a later failure of the script has to undo. Local."""
        checkpointer = self._run_manager.checkpointer
        is_early = self._has_left_loop and not checkpointer.is_withheld
        return CompletedRun(self.lock.run.folder, checkpointer.saved_step if is_early else None)

    def log_exit_and_unlock(self, code: int) -> WithheldRun | None:
        """Write the job's exit status to the output directory, and release its lock. Local.

        If the final checkpoint is withheld, both are left to the returned object. Later calls do
        nothing.
        """
        if self.reporter.has_ended:
            return None
        self.reporter.has_ended = True
        if self._comm.rank == 0 and not self._comm.is_simulated:
            self._record_script_progress(code)
        if self._comm.rank == 0 and not code:
            self._relaunch.warn_of_ignored_arguments(self.position.step)
        if not code:
            account = self._run_manager.close_account(self.position.step, None)
            if account and self._has_warmed_up:  # not for a complete run that was started again
                warn_user("\n".join(account))
        checkpointer = self._run_manager.checkpointer
        if checkpointer.is_withheld and not code:
            position = self.position
            progress = ProgressSnapshot(position.step, position.samples, position.epoch)
            self.exit_stack.close()
            return WithheldRun(self._comm.rank, self.lock, checkpointer, progress)
        self._run_manager.logger.log_exit(self.position, code)
        self.lock.exit_stack.close()
        return None

    def _record_script_progress(self, code: int) -> None:
        """Record whether other trainings may follow this one, before it counts as complete."""
        if code == EXIT_STOPPED:
            script_completion.keep_markers()
        elif not code:
            script_completion.mark_until_exit(self.lock.run.folder.path)
            if self._watchdog.has_script_ended:  # too late for another atexit handler
                script_completion.remove_markers()

    def record_abort(self, code: int) -> None:
        """Record in the run directory that all ranks are aborting with this exit code. Local."""
        self._run_manager.logger.log_abort(self.position, code)
        self.log_exit_and_unlock(code)

    def _on_optimizer_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Record an optimizer step and its learning rate, of whichever optimizer.

        If the optimizer is not part of the checkpoints, it is checked for state that a resume
        loses.
        """
        self._timer.end_update()
        if optimizer not in self._optimizers:
            self.listener.on_unsaved_optimizer_step(optimizer)
            return
        self.checkpoints.note_update()
        self._run_manager.profiler.note_update()
        self._watchdog.mark_step_phase("the loop")
        self._stops.accumulation.record_optimizer_step(self.position.step)
        if optimizer is self._optimizers[0]:
            self.reporter.record_learning_rate(optimizer)

    def checkpoint_at_loop_end(self, *, at_join: bool = True) -> None:
        """Write a final checkpoint when the training loop or the script ends. Collective.

        Does nothing if training has already been stopped.

        Raises:
            WriteError: the checkpoint could not be written.
            NonFinite: the state holds inf or NaN.
        """
        if self.reporter.has_ended:
            return
        self._timer.end_script_work()
        self._before_end()
        self.note_last_step()
        self._watchdog.mark_step_phase("the end of the loop")
        self._stops.announce_loop_end()
        # Do not count the wait for the other ranks as checkpoint time.
        self._timer.end_script_work()
        if at_join:
            self.listener.on_stop_or_join()
        if at_join and self.checkpoints.begin_join():
            self.warnings.warn(
                "changed",
                "the code after the last loop has changed the model of a complete run again. "
                "join() has restored the run's final state, but what the script has evaluated or "
                "saved before that may differ. Call track.join() before you use the changed model",
            )
        self._save_final_checkpoint(after_loop=True)
        # The model and the optimizer must stay until `join`, since the script may train on.
        self._run_manager.checkpointer.release_host_buffers()
        self._has_host_buffers = False
        note_step(None)

    def _save_final_checkpoint(self, *, after_loop: bool = False) -> None:
        """Complete the logs and the last checkpoint. Collective."""
        self._watchdog.mark_step_phase("checkpoint")
        self._stops.finish_pending()
        self.listener.on_epoch_end_or_save()
        self.reporter.flush()
        if self.observer:
            self.observer.flush(collective=True)
        self.checkpoints.save_final(after_loop=after_loop, was_complete=self._relaunch.was_complete)

    def _print_on_rank_zero(self, text: str) -> None:
        """Print and log a message on rank 0."""
        if self._comm.rank == 0:
            warn_user(text)
            log.info("%s", text)
