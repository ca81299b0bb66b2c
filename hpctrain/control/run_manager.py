"""Manages what every training run has: its folder, stop requests, checkpoints and metrics file.

`hpctrain train` and custom training loops both use a `RunManager`, so both get the same guards: an
absolute run folder, the watchdog, the check for inf and NaN before each checkpoint, and a final
checkpoint. tests/faults/test_guards.py tests each guard with each entry point.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from hpctrain.clock import TrainingProgress
from hpctrain.control.activity_timer import ActivityTimer, begin_attempt_times
from hpctrain.control.stop_request import StopRequestWatcher, process_start_time_s
from hpctrain.errors import EXIT_STOPPED, NewerFormatError, warn_user
from hpctrain.migrations.training_rules import has_earlier_rules
from hpctrain.profiling.job_profiler import JobProfiler
from hpctrain.runs.account.account_text import format_account
from hpctrain.runs.account.run_account import read_account
from hpctrain.runs.checkpoint import restore, writers
from hpctrain.runs.checkpoint.checkpointer import Checkpointer
from hpctrain.runs.checkpoint.compact import compact_states
from hpctrain.runs.checkpoint.manifest import VerifiedCheckpoint
from hpctrain.runs.checkpoint.non_finite_check import NonFiniteCheck
from hpctrain.runs.checkpoint.rank_consistency_check import (
    RankConsistencyCheck,
    RankConsistencySpec,
)
from hpctrain.runs.checkpoint.tensor_reader import KeptBytes
from hpctrain.runs.config import CheckpointConfig, RecordConfig
from hpctrain.runs.lock.open_run import LockedRunFolder
from hpctrain.runs.metrics.async_writer import BackgroundFileWriter
from hpctrain.runs.metrics.batch_size_log import BatchSizeLogWriter
from hpctrain.runs.metrics.metrics_file import MetricsWriter
from hpctrain.runs.metrics.run_logger import RunLogger
from hpctrain.runs.metrics.tensorboard import TensorBoardWriter
from hpctrain.runs.node_hours import NodeHourMeter, current_job_node_usage
from hpctrain.runs.progress_display import ProgressDisplay
from hpctrain.runs.run_folder import RunFolder
from hpctrain.state import State
from hpctrain.transport.communicator import Communicator, TrafficCounter
from hpctrain.transport.failure_detection.watchdog import Watchdog
from hpctrain.transport.mpich_ring import MpichRing
from hpctrain.transport.shared_errors import run_on_rank_zero
from hpctrain.transport.topology import Topology

_RING_PART = "random"
"""The checkpoint component that stores the mode of MPICH's ring all-reduce.

The RNG component is used because every kind of run has it.
"""


class RunManager:
    """Manages a training run's checkpoints, its log files, and requests to stop it early.

    The constructor is collective, and all ranks call the methods in the same order.

    Args:
        comm: All ranks.
        claimed_run: The locked run folder; None in a dry run, which writes nothing.
        config: The checkpoint settings.
        walltime_s: Stop before this many seconds have passed since the process started.
        cleanup: Closes this rank's files and background threads.
        watchdog: The stall watchdog. It is created earlier, because locking the folder may hang.

    Attributes:
        stop: Watches for signals, the deadline and the STOP file.
        profiler: Records steps when `hpctrain profile` asks for it.
        checkpointer: Writes checkpoints in the background.
        logger: Writes the metrics file, the status file and the progress display.
        resume_checkpoint: The checkpoint from which the run resumes, or None.
    """

    def __init__(
        self,
        comm: Communicator,
        claimed_run: LockedRunFolder | None,
        config: CheckpointConfig,
        walltime_s: float | None,
        cleanup: ExitStack,
        watchdog: Watchdog,
    ) -> None:
        self.claimed_run = claimed_run
        self._cleanup = cleanup
        self._watchdog = watchdog
        self._comm = comm.duplicate()
        self._comm.ledger = TrafficCounter()  # saving and resuming are not a step's traffic
        self.meter: NodeHourMeter | None = None
        """Counts the run's node-hours on rank 0; None on other ranks and in a dry run."""
        self.activities = ActivityTimer(None)
        """Measures what the attempt spends its time on; it does nothing without a `meter`."""
        if claimed_run and comm.rank == 0:
            self._start_account(claimed_run)
        folder = claimed_run.folder if claimed_run else None
        stop_file = folder.stop_request_file if folder and comm.rank == 0 else None
        forced = "ended by hpctrain stop --force, without a new checkpoint"
        profiler = JobProfiler(folder or RunFolder(Path(os.devnull)), comm.rank, comm.size)
        self.profiler = profiler
        cleanup.callback(profiler.close)
        self.check_pause: Callable[[], None] = lambda: None
        """Called every few seconds on rank 0, in the thread that watches the STOP file."""
        watcher = StopRequestWatcher(
            walltime_s,
            stop_file,
            on_force=lambda: watchdog.abort_all_ranks(EXIT_STOPPED, forced),
            on_file_poll=self._on_file_poll,
        )
        self.stop = cleanup.enter_context(watcher)
        self.resume_checkpoint: VerifiedCheckpoint | None = None
        self._ring: MpichRing | None = getattr(comm, "mpich_ring", None)
        saved_step = None
        refused = []
        if claimed_run and claimed_run.checkpoint:
            self.resume_checkpoint = claimed_run.checkpoint
            saved_step = claimed_run.checkpoint.step
            refused = [refusal.name for refusal in claimed_run.checkpoint.rejected]
            if self._ring:
                self._resume_ring(self._ring, claimed_run.checkpoint.path)
        self.checkpointer = Checkpointer(
            folder.checkpoints if folder else Path(os.devnull),
            config,
            rank=comm.rank,
            size=comm.size,
            attempt=folder.attempt if folder else 0,
            saved_step=saved_step,
            refused=refused,
        )
        # A logger without a display or a metrics file, until `start_metrics_logger` replaces it.
        self.logger = RunLogger(ProgressDisplay(None, "none"), comm.size, 1, folder, rank=comm.rank)
        self._warned_of_mismatch = False

    def prepare_files(self, work: Callable[[], None]) -> None:
        """Run `work` on rank 0 before training, and raise its error on all ranks. Collective."""
        run_on_rank_zero(self._comm, work)

    def _resume_ring(self, ring: MpichRing, checkpoint: Path) -> None:
        """Use the checkpoint's ring all-reduce mode until this run closes. Local."""
        stored = restore.load_checkpoint_scalars(checkpoint).get(_RING_PART, State())
        saved_mode = str(stored.counters.get("ring", "never"))  # Open MPI saves no mode
        self._cleanup.callback(setattr, ring, "mode", ring.mode)  # restores the present mode
        if not ring.resume(saved_mode) and self._comm.rank == 0:
            warn_user(
                "warning: the all-reduce may round differently than before the checkpoint. For an "
                f"exact resume, set HPCTRAIN_RING={saved_mode} and keep the earlier MPI tuning"
            )

    def _on_file_poll(self, left_s: float) -> None:
        self.profiler.look_for_request(left_s, self._watchdog.timeouts_s)
        self.check_pause()

    def _start_account(self, run: LockedRunFolder) -> None:
        nodes = self._comm.topology.n_nodes
        first_step = run.checkpoint.step if run.checkpoint else 0
        self.activities = ActivityTimer(begin_attempt_times(nodes, first_step))
        self._cleanup.callback(self.activities.close)
        job = current_job_node_usage(process_start_time_s(), nodes)
        meter = NodeHourMeter(run.folder.path, job, self.activities.copy_times)
        self.meter = self._cleanup.enter_context(meter)

    def close_account(self, step: int, stop_reason: str | None) -> list[str]:
        """Finish the node-hour accounting. `stop_reason` is None for a complete run. Local.

        On rank 0 of a complete run, returns the lines of the node-hour report over all attempts. A
        stopped run skips the report, because its job may have only seconds left.
        """
        if self.meter is None or self.claimed_run is None:
            return []
        self.activities.finish(step, stop_reason)
        self.meter.close()
        if stop_reason:
            return []
        try:
            return format_account(read_account(self.claimed_run.folder.path, reads_metrics=False))
        except (OSError, NewerFormatError) as error:  # the training has succeeded all the same
            return [f"the account of node-hours cannot be read: {error}"]

    def reject_non_finite_checkpoints(
        self, initial: dict[str, State], parts: Collection[str], *, may_recover: bool
    ) -> None:
        """Make later checkpoint saves fail if the model or optimizer state holds inf or NaN.

        Such a failure ends training. Local.

        Args:
            initial: The state before a checkpoint is restored, which shows the tensors that contain
                inf by design.
            parts: The names of the models and optimizers in the state.
            may_recover: Continue after a rejected checkpoint, because Leader SGD may repair a
                diverged replica.
        """
        self.checkpointer.finite_check = NonFiniteCheck(initial, parts)
        self.checkpointer.may_recover = may_recover

    def load_checkpoint(
        self, parts: dict[str, State], lazy: Collection[str] = (), kept: KeptBytes | None = None
    ) -> dict[str, State]:
        """Read the state of the model, optimizer and other `parts` from the checkpoint to resume.

        Returns {} if training does not resume from a checkpoint. Collective.

        The tensors of the components in `lazy` are read one at a time, whenever they are used. All
        ranks must use them in the same order.

        Raises:
            ConfigError: The checkpoint holds other components.
        """
        if self.resume_checkpoint is None:
            return {}
        comm = self._comm
        folder = self.resume_checkpoint.path
        saved = restore.load_checkpoint_states(
            folder, comm.rank, comm.size, parts, lazy, comm, kept
        )
        if comm.rank == 0 and has_earlier_rules(saved, restore.read_state_version(folder)):
            warn_user(
                "this run began with another version of hpctrain, and continues under today's "
                "training rules"
            )
        return saved

    def preallocate_host_buffers(self, parts: dict[str, State]) -> None:
        """Allocate the memory for this rank's share of `parts`, so the first save stalls less.

        Local.
        """
        # After a stop signal a checkpoint follows at once, so preallocating would only copy the
        # state twice.
        if self.stop.is_signaled:
            return
        if self._comm.size > 1:
            parts = writers.predict_own_tensors(self._comm, parts)
        # Preallocate only for replicated tensors: a compact checkpoint assigns the others to ranks
        # only when it is saved.
        if self._is_compact:
            parts = {
                part: State({n: p for n, p in state.tensors.items() if p.placement == "replicated"})
                for part, state in parts.items()
            }
        self.checkpointer.preallocate_host_buffers(parts)

    @property
    def topology(self) -> Topology:
        """The job's real nodes, even if the run simulates others."""
        return self._comm.topology

    @property
    def _is_compact(self) -> bool:
        return self.checkpointer.config.compact and self._comm.size > 1

    def start_metrics_logger(
        self,
        config: RecordConfig,
        progress: ProgressDisplay,
        step: int,
        *,
        writes: bool = True,
        plans: bool = True,
    ) -> None:
        """Start the logger that writes the run's files in a background thread. Local, on rank 0.

        Args:
            config: The [record] section.
            progress: The progress display.
            step: The step after which the run resumes.
            writes: False to show progress without changing any file.
            plans: True if hpctrain chooses the batch sizes, and logs them to batch_plan.jsonl.

        Raises:
            WriteError: The metrics file cannot be written, or another job has taken the folder.
            BackendError: TensorBoard is configured but not installed.
        """
        claimed_run = self.claimed_run
        cleanup = self._cleanup
        size = self._comm.size
        cleanup.enter_context(progress)
        if claimed_run is None or not writes:
            unchanged_folder = claimed_run.folder if claimed_run else None
            self.logger = RunLogger(progress, size, config.every_steps, unchanged_folder)
            return
        claimed_run.check_writable()  # loading took long, and files are changed from here on
        folder = claimed_run.folder
        writer = BackgroundFileWriter(claimed_run.check_lease)
        recorder = MetricsWriter(
            folder.metrics,
            attempt=folder.attempt,
            step=step,
            submit=writer.submit,
            check_lease=claimed_run.check_lease,
        )
        cleanup.enter_context(recorder)
        plan = None
        if plans:
            plan = cleanup.enter_context(
                BatchSizeLogWriter(
                    folder.batch_size_log_path, step, writer.submit, claimed_run.check_lease
                )
            )
        tensorboard = None
        if config.tensorboard:
            tensorboard = cleanup.enter_context(
                TensorBoardWriter(folder.tensorboard, step, writer.submit)
            )
        folder.submit = writer.submit
        cleanup.enter_context(writer)  # last, so that it ends before the files are closed
        self.logger = RunLogger(
            progress, size, config.every_steps, folder, recorder, plan, tensorboard, writer
        )
        # Flush the metrics before a checkpoint is committed, because a resumed run does not log the
        # earlier steps again.
        self.checkpointer.before_change = self.logger.flush

    def poll_stop_and_save_status(
        self, late: int = 0, update_s: float = 0.0
    ) -> tuple[int, tuple[float, float, float]]:
        """Return whether this rank was asked to stop, and how far its checkpoint write has come.

        The caller all-reduces both, so that all ranks stop, or commit the checkpoint, at the same
        step. Local.

        Args:
            late: The number of further steps until all ranks know the result.
            update_s: How long a stop may then have to wait for the end of a gradient accumulation.
        """
        done, failed, requested = self.checkpointer.status_for_allreduce()
        stop_code = self.stop.poll_stop_reason(self.checkpointer.save_s + update_s, late)
        return stop_code, (done, failed, requested)

    def advance_async_checkpoint(
        self, position: TrainingProgress, reduced: Sequence[float]
    ) -> None:
        """Move the checkpoint that is written in the background on to its next stage, and log it.

        `reduced` is the all-reduced write progress; the checkpoint is committed once all ranks have
        written their part. Local.

        Raises:
            WriteError: On all ranks, if writing failed and `checkpoint.on_error = "stop"`.
            NonFinite: On all ranks, if the state held inf or NaN.
        """
        self.logger.log_checkpoint(position, self.checkpointer.update_save_state(reduced))

    def start_checkpoint(
        self,
        position: TrainingProgress,
        parts: dict[str, State],
        compared: Mapping[str, RankConsistencySpec],
    ) -> None:
        """Start writing a checkpoint in the background. Collective.

        Args:
            position: The step and sample counts of the run.
            parts: The state of every component.
            compared: The components that hold the user's objects. Their tensors are stored only
                once if a checksum shows that they are equal on all ranks.
        """
        if self._ring:
            state = parts[_RING_PART]
            counters = state.counters | {"ring": self._ring.mode}
            parts = parts | {_RING_PART: State(state.tensors, counters)}
        if self._comm.size == 1:
            self.checkpointer.save(position.step, parts)
        else:
            self._start_shared_checkpoint(position, parts, compared)
        self.activities.mark("checkpoints", position.step, is_checkpoint=True)
        # Write the node-hour record now, so that it lists this checkpoint if the job is killed.
        if self.meter:
            self.meter.request_write()

    def _start_shared_checkpoint(
        self,
        position: TrainingProgress,
        parts: dict[str, State],
        compared: Mapping[str, RankConsistencySpec],
    ) -> None:
        started_s = time.monotonic()
        comparison = RankConsistencyCheck(
            self._comm, parts, compared, partial(self._warn_of_rank_mismatch, position)
        )
        parts = dict(parts)
        # The comparison comes first, because only tensors that are equal may be stored once.
        for part, own in comparison.compare_with_rank_0().items():
            state = parts[part]
            parts[part] = State(state.tensors | own.tensors, state.counters | own.counters)
        if self._is_compact:
            parts = compact_states(self._comm, parts)
        parts = writers.assign_writers(self._comm, parts, comparison.checksums)
        self.checkpointer.save(position.step, parts, started_s)

    def _warn_of_rank_mismatch(self, position: TrainingProgress, difference: str) -> None:
        if self._comm.rank == 0 and not self._warned_of_mismatch:
            self._warned_of_mismatch = True
            text = (
                f"after step {position.step} {difference}, although they must be equal. Usual "
                "causes are code that changes parameters by a rank's own data or random numbers, "
                "gradients that are not averaged, and faulty memory. The checkpoint keeps each "
                "rank's values; an export and another world size take those of rank 0"
            )
            warn_user(f"warning: {text}")
            self.logger.log_message(position, text)

    def wait_for_checkpoint(self, position: TrainingProgress) -> None:
        """Wait until the checkpoint that is being written, if any, is on disk. Collective."""
        outcome = self.checkpointer.wait_for_save(partial(self._comm.allreduce, op="max"))
        # A launch refuses a run that has logged a checkpoint and has none.
        if outcome and outcome.ok and self.checkpointer.is_withheld:
            return
        self.logger.log_checkpoint(position, outcome)

    def save_final_checkpoint(
        self,
        position: TrainingProgress,
        save: Callable[[], None],
        *,
        stopped: bool,
        moved: bool = False,
    ) -> None:
        """Write the run's last checkpoint and wait until it is on disk. Collective.

        Args:
            position: The step and sample counts of the run.
            save: Collects the current state and passes it to `start_checkpoint`.
            stopped: True if the run is interrupted, not complete.
            moved: True if the state has changed since the last checkpoint without a new step.

        Raises:
            WriteError: The checkpoint could not be written.
            NonFinite: The state holds inf or NaN.
        """
        self._watchdog.mark_step_phase("checkpoint")
        # Finish any background checkpoint first, since it may already hold this step.
        self.wait_for_checkpoint(position)
        while self.checkpointer.should_save_final(position.step, stopped=stopped, moved=moved):
            save()
            self.wait_for_checkpoint(position)
            moved = False
        self.activities.mark("checkpoints", position.step)
        self.profiler.finish("the training loop ended")  # only now: the checkpoint is more urgent
        self.checkpointer.raise_if_last_save_failed()
