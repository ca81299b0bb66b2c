"""Base class of the handles that `attach`, `reconcile` and `track` return, and their context."""

from __future__ import annotations

import logging
import os
import random
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any, Literal
from weakref import WeakKeyDictionary, WeakMethod

from torch import nn

from hpctrain.custom_loop.core import collectives, exit_code_tracking
from hpctrain.custom_loop.core.dist_info import world_communicator
from hpctrain.custom_loop.core.finalization import get_finalization
from hpctrain.custom_loop.core.method_arguments import check_no_ddp_methods, separate_saved_objects
from hpctrain.custom_loop.core.watchdog import SyncPoint, TrainingLoopWatchdog
from hpctrain.custom_loop.handles.methods_line import confirm_methods, describe_rules
from hpctrain.custom_loop.model.checkpointed_model import (
    CheckpointedModel,
    find_grad_scaler,
    unwrap_model,
)
from hpctrain.custom_loop.model.step_observer import StepObserver
from hpctrain.custom_loop.resume.script_completion import remove_markers_after_success
from hpctrain.custom_loop.updates.counter import call_after_updates
from hpctrain.custom_loop.updates.hooks import Stage
from hpctrain.errors import (
    EXIT_COMPLETE,
    EXIT_INTERNAL,
    EXIT_STOPPED,
    EXIT_USAGE,
    HpctrainError,
    UsageError,
    warn_user,
)
from hpctrain.host import exit_handlers
from hpctrain.optimizer.weight_copies import moving_weight_copies
from hpctrain.params.dtensor import skipping_hsdp_all_reduce
from hpctrain.runs.run_options import RunOptions
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.failure_detection.abort import AbortAllRanksGuard
from hpctrain.transport.failure_detection.failure_kinds import exit_code_for_exception
from hpctrain.transport.failure_detection.failure_reports import (
    excuse_hidden_errors,
    get_hidden_error,
)

if TYPE_CHECKING:
    from typing_extensions import Self

    from hpctrain.batch import BatchConfig
    from hpctrain.custom_loop.batch_size.arguments import LrScaling
    from hpctrain.custom_loop.resume.completed_run import CompletedRun
    from hpctrain.custom_loop.resume.resume_manager import ResumeManager
    from hpctrain.custom_loop.resume.run_lock import RunDirectoryLock
    from hpctrain.custom_loop.resume.withheld_run import WithheldRun
    from hpctrain.state import Stateful

log = logging.getLogger(__name__)


class LoopHandle:
    """Gives your training loop access to checkpointing, metrics logging and collectives.

    `hpctrain.track` returns a `LoopHandle`. The handles that `hpctrain.attach` and
    `hpctrain.reconcile` return inherit all methods of `LoopHandle`.

    Each handle belongs to one model. Use the methods `mean`, `sum` and `broadcast` to communicate
    values between ranks. Use the methods `track`, `epochs` and `steps` to make your loop resumable.
    Use the `record` method to log metrics. A plain `LoopHandle` does not synchronize gradients, so
    your script must do that itself, for example with DDP.

    To end the training, call the handle's `join` method. If you do not call `join`, hpctrain ends
    the training when the script exits, leaves a `with handle:` block, or finalizes MPI.

    Args:
        comm: The communicator, from `communicator_or_world`.
        model: The model and its optimizer.

    Attributes:
        rank: This process's rank in the communicator.
        size: The number of ranks in the communicator.
    """

    def __init__(self, comm: Communicator, model: CheckpointedModel) -> None:
        self.rank = comm.rank
        self.size = comm.size
        self.has_samples = True
        """True if this rank got real samples, not padding, in the last batch from `hpctrain.share`.
        """
        self._comm = comm
        self._is_closed = False
        self._is_joined = False
        self.model = model
        self.called_model = model.user_model
        """The model as the script calls it, with its wrappers."""
        self.scaler = model.hooks.scaler
        """The `GradScaler` that hpctrain got together with the model."""
        self._context = get_training_services(comm)
        self._context.handles.append(self)
        self.watchdog = self._context.get_or_start_watchdog(comm)
        self.watchdog.adopt_process_group_timeout()
        if self._context.observer is None and not comm.is_simulated:
            self._context.observer = StepObserver(comm, model)
        if self._context.abort_guard:
            exit_handlers.register(self._finish_or_abort_at_exit)
        if self.rank == 0 and not model.is_confirmed_by_track:
            confirm_methods(model, {}, self.size)

    def _sync_ranks_at(self, point: SyncPoint) -> None:
        """Announce that this rank has reached a place in the loop that all ranks must reach.

        The base class only reports the point to the watchdog. Collective.
        """
        manager = self._context.resume_manager
        self.watchdog.mark_progress(manager.position.step if manager else 0, point.description)

    def _reach_next_batch(self) -> None:
        """End the batch for all models of the script, and announce that. Collective."""
        for handle in self._context.handles:
            handle._end_batch()
        self._sync_ranks_at(SyncPoint.NEXT_BATCH)

    def _end_batch(self) -> None:
        """Do the work that this model has left for the end of a batch. Collective."""

    def _record_batch_size(self, samples: int) -> None:
        """Note the size of this rank's batch, so that a larger one does not look slow. Local."""
        if self._context.observer:
            self._context.observer.samples = samples

    def _wait_for_all_ranks(self) -> None:
        """Wait for the other ranks to finish training, before the final checkpoint. Collective."""
        self._sync_ranks_at(SyncPoint.JOIN)

    def _remove_model_hooks(self, *, collective: bool) -> None:
        """Remove the hooks from the model and its optimizer.

        With `collective`, all ranks make the call and end with the same model.
        """
        self.model.close(collective=collective)

    def _checkpointed_components(self) -> dict[str, Stateful]:
        """Return the state of the handle itself that checkpoints must hold, by name."""
        return {}

    def _no_sync(self) -> AbstractContextManager[Any]:
        """Return a context in which backward passes accumulate without communication."""
        if self.model.ddp is None:
            return skipping_hsdp_all_reduce(self.model.user_model)
        from hpctrain.custom_loop.ddp.comm_hook import keep_gradients_local

        return keep_gradients_local(self.model.ddp)

    def _call_after_updates(self, listener: Callable[[], None]) -> Callable[[], None]:
        """Call `listener` after each update, and return a function that unregisters it."""
        return call_after_updates(self.model.hooks, Stage.RECORDS, listener)

    def _plan_measurement(self, arguments: dict[str, Any], objects: dict[str, Any]) -> Any:
        """Check `batch=` and `diversity=`; return a builder for `ResumeManager`, or None. Local."""
        from hpctrain.custom_loop.batch_size.setup import ScriptLoop, plan_measurement

        loop = ScriptLoop(
            self._comm,
            self.model,
            self.called_model,
            list(objects.values()),
            self.scaler or find_grad_scaler(objects.values()),
            self._context.observer,
            self._no_sync,
            self._call_after_updates,
        )
        return plan_measurement(loop, arguments, n_models=len(self._context.handles))

    def mean(self, value: Any, samples: float = 1.0) -> Any:
        """Return the mean of a value over all ranks, weighted by `samples`. Collective.

        Args:
            value: A number, a NumPy array or a tensor. The shape must be the same on all ranks. You
                can also pass a module, such as an EMA copy of the model. For a module, `mean`
                averages the floating-point parameters and buffers in place.
            samples: The weight of this rank in the mean. Usually you pass the number of samples
                from which this rank computed `value`.

        Returns:
            The mean as a float, an array or a tensor, depending on the type of `value`. If `value`
            is a module, `mean` returns the same module.

        Raises:
            UsageError: The type of `value` is not supported.
        """
        self._sync_ranks_at(SyncPoint.COLLECTIVE)
        if not isinstance(value, nn.Module):
            return collectives.allreduce_mean(self._comm, value, samples)
        with self._moving_weight_copies(value):
            for tensor in value.state_dict().values():
                if tensor.is_floating_point() or tensor.is_complex():
                    tensor.copy_(collectives.allreduce_mean(self._comm, tensor, samples))
        return value

    def sum(self, value: Any) -> Any:
        """Return the sum of a value over all ranks. Collective.

        Args:
            value: A number, a NumPy array or a tensor. The shape must be the same on all ranks.
                Booleans count as 0 and 1.

        Returns:
            The sum as a float, an array or a tensor, depending on the type of `value`.

        Raises:
            UsageError: The type of `value` is not supported.
        """
        self._sync_ranks_at(SyncPoint.COLLECTIVE)
        return collectives.allreduce_sum(self._comm, value)

    def broadcast(self, value: Any) -> Any:
        """Return rank 0's value on every rank. Collective.

        Args:
            value: A number, a string, a tensor, or a list or dictionary of such values. The
                received tensors are on the CPU. If `value` has a `state_dict()` method, `broadcast`
                loads the state from rank 0 into `value` and returns `value`.

        Raises:
            UsageError: The value cannot be serialized. Only rank 0 raises this error.
        """
        self._sync_ranks_at(SyncPoint.COLLECTIVE)
        if not hasattr(value, "state_dict"):
            return collectives.broadcast_object(self._comm, value, "the value")
        state = collectives.broadcast_object(self._comm, value.state_dict(), type(value).__name__)
        if self.rank != 0:
            with self._moving_weight_copies(value):
                collectives.load_received_state_dict(value, state)
        return value

    def _moving_weight_copies(self, value: Any) -> AbstractContextManager[None]:
        """Return a context in which master weights follow `value`, if that is the model. Local."""
        is_model = unwrap_model(value) is self.model.user_model
        return moving_weight_copies(self.model.hooks.given if is_model else ())

    def track(
        self,
        *,
        out: str | os.PathLike[str] | None = None,
        every: str | float = "10m",
        keep: int = 2,
        compact: bool = False,
        walltime: str | float | None = None,
        abort_s: str | float | None = None,
        ignore_warnings: Collection[str] | bool = False,
        batch: BatchConfig | None = None,
        lr_scaling: LrScaling | None = None,
        diversity: bool | Literal["euclidean", "optimizer"] | None = None,
        **objects: Any,
    ) -> None:
        """Enable checkpointing, so that an interrupted run can resume. Collective.

        hpctrain writes checkpoints periodically and before the time limit. If the run folder
        contains a checkpoint, `track` restores the training state from that checkpoint. If you pass
        a data loader to `track`, checkpoints are always written between two batches. A request to
        stop training also takes effect between two batches. If you loop over `handle.steps(...)`,
        hpctrain can write a checkpoint or stop training before each iteration.

        If you train several models, create the handles of all models before you call `track`. Each
        checkpoint includes the model and optimizer of every handle that uses the same communicator.
        The arguments have the same meaning as in `hpctrain.track`, which explains them.

        Raises:
            UsageError: One of the objects cannot be saved in a checkpoint, or another job is using
                the run folder. This error is also raised if you call `track` twice, or if your
                script cannot use the `batch` or `diversity` argument.
        """
        check_no_ddp_methods(objects)
        # A script may also use these keywords as names of objects to save.
        compact = separate_saved_objects(objects, compact=compact).get("compact", False)
        arguments = separate_saved_objects(
            objects, batch=batch, lr_scaling=lr_scaling, diversity=diversity
        )
        options = RunOptions(every, keep, compact, walltime, abort_s, ignore_warnings)
        self.start_run(out, options, arguments, objects)

    def start_run(
        self,
        out: str | os.PathLike[str] | RunDirectoryLock | None,
        options: RunOptions,
        arguments: dict[str, Any],
        objects: dict[str, Any],
        preprocessors: Sequence[Any] = (),
    ) -> ResumeManager:
        """Open or resume the run. Collective.

        `arguments` holds the values of `batch=`, `lr_scaling=` and `diversity=`. `preprocessors`
        are exported with a Hugging Face model, like its tokenizer.
        """
        rng_state = random.getstate()  # importing rich draws from Python's global RNG
        from hpctrain.custom_loop.checks.script_checks import ScriptChecks
        from hpctrain.custom_loop.resume.pretrained_files import save_pretrained_files
        from hpctrain.custom_loop.resume.resume_manager import ResumeManager

        random.setstate(rng_state)
        if self._context.resume_manager:
            raise UsageError(
                "track was called already. Give it all objects at once; where a script trains "
                "several times, call sync.join() at the end of each training"
            )
        handles = list(self._context.handles)
        self.watchdog.update_timeouts(abort_s=options.abort_s)
        rules_before_resume = describe_rules(self.model)
        manager = ResumeManager(
            self._comm,
            [handle.model for handle in handles],
            objects,
            self._reach_next_batch,
            self.watchdog,
            out=out,
            options=options,
            components={n: c for h in handles for n, c in h._checkpointed_components().items()},
            before_end=self._context.equalize_replicas,
            build_measurement=self._plan_measurement(arguments, objects) if arguments else None,
        )
        manager.listener = ScriptChecks(manager, [h.model.hooks for h in handles], self.rank)
        self._context.resume_manager = manager
        self._context.completed_run = None
        if self.rank == 0:
            # `reconcile` has printed its rules already, but a checkpoint may bring other settings.
            has_changed = describe_rules(self.model) != rules_before_resume
            model = self.model if self.model.is_confirmed_by_track or has_changed else None
            confirm_methods(model, arguments, self.size)
            folder = manager.lock.run.folder.path
            save_pretrained_files(
                folder, manager.state.models, preprocessors, manager.position.step
            )
        if observer := self._context.observer:
            manager.observer = observer
            observer.manager = manager.reporter
        if guard := self._context.abort_guard:
            # A weak reference, because the guard lives as long as the process.
            weak_check = WeakMethod(manager.dismiss_rerun_error)

            def is_clean_exit(error: BaseException) -> bool:
                check = weak_check()
                return check is not None and check(error)

            guard.is_clean_exit = is_clean_exit
        return manager

    def record(self, *, samples: float = 1.0, **values: Any) -> None:
        """Log metrics of the current training step, such as the loss, to the metrics file.

        To view the logged metrics, run `hpctrain status`, `hpctrain watch` or `hpctrain report`.
        Local.

        The `record` method does not communicate with other ranks or wait for them. You can
        therefore call `record` on any rank and as often as you like, including during validation.

        One line of metrics.jsonl can cover several training steps, but never steps from two
        different epochs. If you log a metric at every step, metrics.jsonl stores the metric's mean
        over the steps since the previous line. If you log a metric only at some steps, each value
        is stored with the step at which you logged it.

        Args:
            samples: The weight that these values receive when a metric is averaged.
            **values: The metrics, as keyword arguments with names of your choice. Each value must
                be a number or a one-element tensor. The metrics named `loss` and `accuracy` have
                their own fields in metrics.jsonl. Give `accuracy` as a fraction, not as a
                percentage. You can log at most 10,000 different metric names. A metric name can
                have at most 500 characters. A name beyond these limits is refused in the first
                steps of a new run. Later, a long name is shortened and a surplus one is dropped.

        Raises:
            UsageError: You have not called `track` yet, or a metric's value is not a number.
        """
        if self._context.resume_manager is None:
            raise UsageError(
                "record writes into the run folder, and this training has none: call sync.track() "
                "before the loop, or hpctrain.track(model, optimizer)"
            )
        self._context.resume_manager.reporter.metrics.add_values(values, samples)
        if "loss" in values:
            self.record_training_loss(values["loss"])

    def record_training_loss(self, loss: Any) -> None:
        """Pass a loss to the methods that use it, without logging it as `record` does. Local."""
        if self._context.observer:
            self._context.observer.record_loss(loss)
        manager = self._context.resume_manager
        if manager and manager.measurement and self.model.user_model.training:
            manager.measurement.record_loss(loss)

    def update_due(self) -> bool:
        """Return True if your loop must call `optimizer.step()` now. Collective.

        Call `update_due` once after each backward pass. A batch size policy (the `batch` argument
        of `track`) chooses how many batches to accumulate before each optimizer step. The ranks
        communicate their gradients only in the last backward pass before the optimizer step.
        Without a batch size policy, `update_due` always returns True.

        Raises:
            UsageError: An optimizer step is due, but your script disabled gradient averaging with
                `no_sync`. When you use a batch size policy, remove `no_sync` from your loop,
                because hpctrain controls gradient accumulation.
        """
        manager = self._context.resume_manager
        return manager.measurement.update_due() if manager and manager.measurement else True

    @contextmanager
    def average(self) -> Iterator[None]:
        """Temporarily set the model's weights to their average over all replicas. Collective.

        To validate or export the averaged model, put that code inside a `with handle.average():`
        block. If you do not use local SGD or a similar method, `average` has no effect, because all
        ranks already have the same model.
        """
        yield

    def equalize_replicas(self) -> None:
        """Give all replicas of `track(..., sync=...)` their average, and keep it. Collective.

        It is called when `epochs` or `steps` runs out, and by `join`.
        """

    @property
    def first_batch(self) -> int:
        """The index of the batch at which an interrupted epoch resumes, and otherwise 0. Local.

        In a function that uses it, count batches with `enumerate(loader, track.first_batch)`. If
        you passed several data loaders to `track`, use each loader's `first_batch` instead.
        """
        manager = self._context.resume_manager
        loaders = manager.loaders.values() if manager else ()
        return max((loader.first_batch for loader in loaders), default=0)

    def epochs(self, *bounds: int, count: int | None = None) -> Iterator[int]:
        """Iterate like `range`, but skip the epochs that are already complete. Collective.

        Use `epochs(count)` in place of `range(count)`, and `epochs(start, count)` in place of
        `range(start, count)`. When a run resumes, `epochs` starts at the epoch that was
        interrupted, whatever `start` is. If the run has already finished, `epochs` yields nothing.
        If you have not called `track`, `epochs` is equivalent to `range`.

        Args:
            *bounds: `count`, or `start` and `count`.
            count: The total number of epochs of the run, including those before `start`.
        """
        start, end = _range_bounds("epochs", bounds, count)
        manager = self._context.resume_manager
        yield from (
            manager.resumable_range(start, end, stops=False) if manager else range(start, end)
        )

    def steps(self, *bounds: int, count: int | None = None) -> Iterator[int]:
        """Iterate like `range`, but skip the steps that are already complete. Collective.

        If you did not pass a data loader to `track`, loop over `steps(count)` instead of
        `range(count)`. hpctrain can then write a checkpoint or stop training between two iterations
        of your loop.

        Args:
            *bounds: `count`, or `start` and `count`. A resumed run ignores `start`.
            count: The total number of steps of the run, including those before `start`.
        """
        start, end = _range_bounds("steps", bounds, count)
        manager = self._context.resume_manager
        if manager is None:
            return iter(range(start, end))
        return manager.resumable_range(start, end, stops=True)

    def join(self) -> None:
        """Write the final checkpoint and make the model identical on all ranks. Collective.

        Call `join` when your training loop has ended. Without `track`, a rank that runs out of
        batches early can call `join`, which waits for the other ranks to finish. With `track`, all
        ranks must make the same number of steps, and `join` writes a final checkpoint. If you have
        several handles, that happens after you have called `join` on all of them. Calling `join`
        again on the same handle has no effect.

        Raises:
            NonFinite: The model or the optimizer state contains inf or NaN. On a GPU, this error is
                also raised if the last optimizer step was skipped because a gradient was inf or
                NaN.
            WriteError: The final checkpoint could not be written.
        """
        if self._is_closed or self._is_joined:
            return
        error = sys.exc_info()[1]
        is_harmless = error is None or isinstance(error, StopIteration)
        may_fail = not is_harmless and not (isinstance(error, SystemExit) and not error.code)
        can_defer = self._context.abort_guard and self._context.resume_manager
        if can_defer and (may_fail or exit_code_tracking.recorded_exit_code()):
            # `join` was called from a `finally` or `except` block. Whether the run is complete is
            # known only when the script ends or begins its next training. Saving now would mark its
            # loops as done.
            self._wait_for_all_ranks()
            self._remove_model_hooks(collective=True)
            self._is_joined = True
        else:
            self._finish_training()

    def abandon(self) -> None:
        """Remove the hooks of a handle whose training could not start. Local."""
        # If other handles exist, their training must continue.
        is_alone = self._context.handles == [self]
        self._close(EXIT_USAGE if is_alone else EXIT_COMPLETE, collective=False)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._is_closed:
            return
        code = EXIT_COMPLETE if error is None else exit_code_for_exception(error)
        if code == EXIT_COMPLETE:
            self._finish_training()
            return
        if isinstance(error, SystemExit):
            self._abort_other_ranks(code)
        self._close(code, collective=False)

    def _finish_or_abort_at_exit(self) -> None:
        """End the training at interpreter exit, if the script has not called `join` itself.

        If the script is exiting with an error, abort all ranks instead. Collective.
        """
        guard = self._context.abort_guard
        assert guard is not None
        guard.abort_after_missed_exception()
        if code := exit_code_tracking.recorded_exit_code():
            self._abort_other_ranks(code)
            self._close(code, collective=False)
            return
        self.watchdog.has_script_ended = True
        try:
            self._finish_training()
        except Exception as error:
            # In an atexit handler, Python would only print the error and exit with code 0.
            if self.rank == 0 and not isinstance(error, HpctrainError):
                warn_user(
                    "the checkpoint at the end of the script failed. If saving needs something "
                    "that the script has ended, such as its process group, call join() before that"
                )
            guard.abort_with_exception(error)

    def _finish_training(self) -> None:
        """End a successful training: wait for all ranks, then remove the model's hooks.

        The script's last open handle writes the final checkpoint. Collective.
        """
        context = self._context
        try:
            if not self._is_joined:
                self._wait_for_all_ranks()
            is_last_handle = context.handles == [self]
            if context.resume_manager and is_last_handle:
                if context.abort_guard and not self.watchdog.has_script_ended:
                    context.resume_manager.prepare_for_failure_after_join()
                context.resume_manager.checkpoint_at_loop_end()
        except Exception as error:
            log.info("%s: %s", type(error).__name__, error)
            self._close(exit_code_for_exception(error), collective=False)
            raise
        self._close(EXIT_COMPLETE, collective=True)

    def _close(self, code: int, *, collective: bool) -> None:
        """Remove this handle's hooks from the model, and drop it from the list of open handles.

        The last handle, or a nonzero exit `code`, also shuts down checkpointing and the watchdog.
        """
        if not self._is_joined:
            self._remove_model_hooks(collective=collective)
        self._is_closed = True
        exit_handlers.unregister(self._finish_or_abort_at_exit)
        self._context.handles.remove(self)
        if code or not self._context.handles:
            self._context.shutdown(code)

    def _abort_other_ranks(self, code: int) -> None:
        """Abort the other ranks, which would otherwise hang or train on without this one. Local."""
        if self._context.abort_guard:
            self._context.abort_guard.abort_unless_all_exit(code)


def _range_bounds(method: str, bounds: tuple[int, ...], count: int | None) -> tuple[int, int]:
    """Return the start and the end that `epochs` or `steps` was called with."""
    given = bounds if count is None else (*bounds, count)
    if len(given) not in (1, 2):
        raise UsageError(
            f"{method} got {len(given)} numbers. Call {method}(count) or {method}(start, count)"
        )
    numbers = range(*given)
    return numbers.start, numbers.stop


class SharedTrainingServices:
    """Holds the services that all models of a training script share on one communicator.

    These are the checkpoint manager, the watchdog that detects hangs, and the guard that aborts all
    ranks when one fails.
    """

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.handles: list[LoopHandle] = []
        self.resume_manager: ResumeManager | None = None
        self.completed_run: CompletedRun | None = None
        """The script's latest training, if it is complete."""
        self.observer: StepObserver | None = None
        """Warns of slow nodes and loss spikes; None if the ranks are simulated."""
        self.abort_guard: AbortAllRanksGuard | None = None
        """Aborts all ranks after a failure; None unless the communicator is the MPI world."""
        self._watchdog: TrainingLoopWatchdog | None = None
        self._withheld_run: WithheldRun | None = None

    def get_or_start_watchdog(self, comm: Communicator) -> TrainingLoopWatchdog:
        """Return the watchdog that detects hung ranks, starting it on the first call.

        Collective.
        """
        if self._watchdog is None:
            if guard := self.abort_guard:
                from hpctrain.transport import mpi

                mpi.free_previous_communicators()
            abort: Callable[[int], object] = os._exit
            self._watchdog = TrainingLoopWatchdog(comm, guard.abort_all_ranks if guard else abort)
            if guard and self._watchdog.note and comm.size > 1 and comm.rank == 0:
                warn_user(self._watchdog.note)
        return self._watchdog

    def heartbeat(self, step: int, phase: str) -> None:
        """Tell the hang-detecting watchdog which step and phase the training loop is in. Local."""
        if self._watchdog:
            self._watchdog.mark_progress(step, phase)

    def equalize_replicas(self) -> None:
        """Average the replicas of every model that was given to `track(sync=...)`. Collective."""
        for handle in self.handles:
            handle.equalize_replicas()

    def join_before_finalize(self) -> bool:
        """End the training of all open handles, while the exit code is unknown. Collective.

        Returns:
            True if a final checkpoint is withheld until `end_withheld_run`.
        """
        if self.resume_manager:
            self.resume_manager.withhold_final_checkpoint()
        for handle in list(self.handles):
            handle._finish_training()
        return self._withheld_run is not None

    def complete_at_exit(self) -> None:
        """Publish a withheld checkpoint, unless this rank exits with an error. Local.

        If another rank does, `revoke_completion` has ended the run before.
        """
        self.end_withheld_run(exit_code_tracking.recorded_exit_code())
        remove_markers_after_success()  # the training may have ended in an atexit handler

    def end_withheld_run(self, code: int) -> None:
        """End the run whose final checkpoint is withheld, if any, with an exit code. Local."""
        if self._withheld_run:
            self._withheld_run.end(code)
            self._withheld_run = None

    def shutdown(self, code: int) -> None:
        """Stop checkpointing, if it was enabled, and the watchdog that detects hung ranks.

        Collective if the exit code is 0.
        """
        if self.observer:
            self.observer.flush(collective=not code)
            self.observer = None
        if self.resume_manager:
            if self.resume_manager.measurement:
                self.resume_manager.measurement.close(collective=not code)
            if self.abort_guard and not code and not self.resume_manager.reporter.has_ended:
                self.completed_run = self.resume_manager.describe_completed_run()
            self._withheld_run = self.resume_manager.log_exit_and_unlock(code)
            self.resume_manager = None
        if self._watchdog:
            if code:
                self._watchdog.stop_without_waiting()
            else:
                self._watchdog.close()
            self._watchdog = None

    def log_exit_after_join(self) -> None:
        """At exit, record an exit code that the script has chosen after its `join`. Local."""
        code = exit_code_tracking.recorded_exit_code()
        # A hidden exception ends the job as an uncaught one does, with a code of its own.
        if code and not get_hidden_error():
            self.revoke_completion(code)

    def revoke_completion(self, code: int) -> None:
        """Mark the latest training as failed, because a rank exits with `code` after it. Local."""
        self.end_withheld_run(code)
        if self.completed_run and self.rank == 0:
            self.completed_run.revoke(code)

    def log_job_abort(self, code: int) -> None:
        """Record in the output directory that this rank is aborting the job with `code`. Local.

        Does nothing unless checkpointing is enabled.
        """
        self.end_withheld_run(code or EXIT_INTERNAL)
        if self.resume_manager:
            self.resume_manager.record_abort(code)
        elif self.completed_run and code not in (EXIT_COMPLETE, EXIT_STOPPED):
            self.completed_run.revoke(code)


_CONTEXTS: WeakKeyDictionary[Communicator, SharedTrainingServices] = WeakKeyDictionary()


def get_training_services(comm: Communicator) -> SharedTrainingServices:
    """Return the object that holds a communicator's checkpoint manager and hang watchdog. Local.

    It is created on first use.
    """
    return _CONTEXTS.setdefault(comm, SharedTrainingServices(comm.rank))


def communicator_or_world(comm: Communicator | None) -> Communicator:
    """Return `comm`, or the communicator of all MPI ranks if it is None. Collective.

    In the latter case a guard is installed that aborts all ranks when one of them fails.
    """
    if comm is not None:
        return comm
    comm = world_communicator()
    context = get_training_services(comm)
    if context.abort_guard is None:
        from hpctrain.transport import mpi

        context.abort_guard = mpi.get_abort_guard()
        context.abort_guard.before_abort.append(context.log_job_abort)
        context.abort_guard.on_peer_failure = context.revoke_completion
        excuse_hidden_errors(context.abort_guard.begin_clean_exit)
        exit_handlers.register(context.log_exit_after_join)
        finalization = get_finalization()
        finalization.intercept(mpi.find_finalizing_functions())  # Horovod may have started later
        finalization.training = context
    return comm


def finish_previous_training(comm: Communicator | None) -> Communicator:
    """Finish the script's previous training if necessary, and return the communicator to use.

    A `join()` that is called while an exception is being handled does not write the final
    checkpoint yet. The script is now starting another training, so it has caught that exception,
    and the checkpoint is written here. A withheld checkpoint is published likewise. Collective.
    """
    comm = communicator_or_world(comm)
    get_training_services(comm).end_withheld_run(EXIT_COMPLETE)
    for handle in [handle for handle in get_training_services(comm).handles if handle._is_joined]:
        handle._finish_training()
    if completed := get_training_services(comm).completed_run:
        completed.early_step = None  # a script that goes on has left the loop on purpose
    return comm
