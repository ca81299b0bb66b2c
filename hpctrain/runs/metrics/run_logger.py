"""Reports a run's events to metrics.jsonl, status.json, TensorBoard and the progress display.

Only rank 0 writes. Timings and byte counts are logged one step late: they are all-reduced with the
next step's control message, so that logging needs no collective of its own.
"""

from __future__ import annotations

import errno
import logging
import math
import os
import threading
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from hpctrain.batch.policy import Decision
from hpctrain.clock import IntervalTrigger, TrainingProgress
from hpctrain.errors import EXIT_COMPLETE, EXIT_STOPPED
from hpctrain.host.timed_call import try_with_timeout
from hpctrain.runs.checkpoint.atomic_io import format_os_error, get_errno, write_error_class
from hpctrain.runs.checkpoint.checkpointer import CheckpointSaveResult
from hpctrain.runs.checkpoint.manifest import VerifiedCheckpoint
from hpctrain.runs.metrics.async_writer import BackgroundFileWriter
from hpctrain.runs.metrics.batch_size_log import BatchSizeLogWriter
from hpctrain.runs.metrics.metrics_file import LineKind, MetricsWriter
from hpctrain.runs.metrics.run_totals import (
    BYTE_FIELDS,
    GROUP_BYTES_FIELD,
    TIME_FIELDS,
    read_time_and_bytes_totals,
)
from hpctrain.runs.metrics.tensorboard import TensorBoardWriter
from hpctrain.runs.model_export import BEST_MODEL_FILE, write_model_safetensors
from hpctrain.runs.progress_display import ProgressDisplay, RunSummary
from hpctrain.runs.run_folder import FinalState, RunFolder, relative_to_cwd
from hpctrain.transport.communicator import BytesSource
from hpctrain.transport.control_allreduce import SummedStepStats

if TYPE_CHECKING:
    from torch import Tensor

log = logging.getLogger(__name__)

NoiseFn = Callable[[], Mapping[str, float | None]]
"""A function that returns the gradient noise metrics."""

_ABORT_FLUSH_TIMEOUT_S = 5.0


class RunLogger:
    """Logs training steps, evaluations, checkpoints and the exit status to files and the console.

    All methods are local.

    Args:
        progress: The console display, which shows nothing on ranks other than 0.
        size: The world size.
        every_steps: The number of steps between two logged step lines.
        run_folder: None in a dry run.
        recorder: Writes metrics.jsonl on rank 0. None on other ranks and in a dry run.
        plan: Writes batch_plan.jsonl on rank 0. None on other ranks and in a dry run.
        tensorboard: Writes TensorBoard events on rank 0, if enabled.
        writer: The background thread that performs the writes of these four.
        rank: This process's rank.
    """

    def __init__(
        self,
        progress: ProgressDisplay,
        size: int,
        every_steps: int,
        run_folder: RunFolder | None = None,
        recorder: MetricsWriter | None = None,
        plan: BatchSizeLogWriter | None = None,
        tensorboard: TensorBoardWriter | None = None,
        writer: BackgroundFileWriter | None = None,
        rank: int = 0,
    ) -> None:
        self._rank = rank
        self._progress = progress
        self._size = size
        self._log_trigger = IntervalTrigger(every_steps)
        self._run_folder = run_folder
        self._recorder = recorder
        self._plan = plan
        self._tensorboard = tensorboard
        self._writer = writer
        self._ended = False
        self._best: Mapping[str, Tensor] = {}
        """The best model's tensors, until they are on disk."""
        self._best_lock = threading.Lock()
        self._best_errno = 0
        """The errno of the last failure to write the best model."""
        self._logged_sums = SummedStepStats()
        """The all-reduced sums at the time of the last step line."""
        self._step_fields: dict[str, object] = {}
        """The last step's local fields: learning rate, batch size and the methods' metrics."""
        self._unlogged_sums: SummedStepStats | None = None
        """The newest all-reduced sums, until they have been logged."""
        self._n_steps = 0
        self._bytes_between_groups = 0.0
        self._totals: dict[str, float] = {}
        """The totals of the earlier attempts; set on rank 0 by `load_totals_before_resume`."""
        self._pending_config = ""
        """A resumed run's configuration text, until the run has taken a step with it."""
        self._changed_settings: Sequence[str] = ()
        self.name_terms: Callable[[Sequence[float]], Mapping[str, float]] = lambda _: {}
        """Returns the means of the loss's further terms by name, given their all-reduced sums."""
        self.tokens_per_sample = 0
        """The length of every sample of a text; 0 for other data."""
        self.read_grad_norm: Callable[[], float | None] = lambda: None
        """Returns the gradient norm of the step that is being logged, if it is known."""

    @property
    def folder(self) -> Path | None:
        """The training output folder's path, relative to the working directory if possible.

        None in a dry run.
        """
        return relative_to_cwd(self._run_folder.path) if self._run_folder else None

    def log_resume(
        self,
        clock: TrainingProgress,
        checkpoint: VerifiedCheckpoint,
        config: str,
        changed: Sequence[str],
    ) -> None:
        """Log that the run resumes from a checkpoint, and which newer ones were rejected.

        Args:
            clock: The progress at the checkpoint.
            checkpoint: The checkpoint that was loaded.
            config: The text to write to config.toml after the next step.
            changed: Descriptions of the settings that differ from the previous attempt's.
        """
        for entry in checkpoint.rejected:
            self.log_message(clock, f"checkpoint {entry.name} is not used: {entry.reason}")
        source = f"{checkpoint.path.name}, written by {checkpoint.size} rank(s)"
        self.log_message(clock, f"continues after step {clock.step} from {source}")
        self._pending_config = config
        self._changed_settings = changed

    def log_step(
        self,
        clock: TrainingProgress,
        sums: SummedStepStats | None,
        batch_global: int,
        passes: int,
        lr: float,
        source: BytesSource,
        exchange: dict[str, float],
        sync: dict[str, float],
        regularizer: dict[str, float],
        noise: NoiseFn,
        covered: tuple[int, int] | None = None,
    ) -> None:
        """Report a finished step: log its metrics if due, and update the display and status.json.

        Args:
            clock: The progress, including this step.
            sums: The newly all-reduced statistics, with timings and bytes up to the previous step.
                None if no all-reduce has completed since the last call.
            batch_global: The step's samples over all ranks.
            passes: This rank's number of micro-batches.
            lr: The step's learning rate.
            source: The origin of the byte counts.
            exchange: The gradient exchange's metrics.
            sync: The sync rules' metrics.
            regularizer: The regularizers' metrics.
            noise: Returns the gradient noise metrics. Called only if a line is written.
            covered: The first and last step of the loss in `sums`, unless it is this step's.
        """
        if self._pending_config:
            self._save_config_after_resume(clock)
        self._step_fields = {
            "lr": lr,
            "batch_global": batch_global,
            "passes": passes,
            "bytes_source": source,
            "sync": sync or None,
            "regulariser": regularizer or None,
            **exchange,
        }
        if sums is not None:
            self._unlogged_sums = sums
            if self._log_trigger.should_fire(clock.step) or self._n_steps == 0 or clock.done:
                self._write_step_metrics(clock, noise, covered)
        self._n_steps += 1
        self._bytes_between_groups += exchange.get(GROUP_BYTES_FIELD, 0.0)
        self._progress.update(clock.step, clock.progress)
        self.update_status(clock)

    def log_custom_loop_step(self, clock: TrainingProgress, **fields: object) -> None:
        """Log one step's metrics to metrics.jsonl, for a training loop written by the user."""
        self._log_record("step", clock, **fields)

    def log_final_step(
        self,
        clock: TrainingProgress,
        sums: SummedStepStats | None,
        noise: NoiseFn,
        covered: tuple[int, int] | None = None,
    ) -> None:
        """Log the metrics of the last step when the run stops early.

        `sums` holds the statistics not yet passed to `log_step`; the rest is the same as there.
        """
        if self._n_steps:
            self._unlogged_sums = sums or self._unlogged_sums
            self._write_step_metrics(clock, noise, covered)

    def _write_step_metrics(
        self, clock: TrainingProgress, noise: NoiseFn, covered: tuple[int, int] | None
    ) -> None:
        """Log a training step's loss, accuracy, timings and traffic to metrics.jsonl.

        The values come from the newest all-reduced sums. Nothing is written if these are already
        logged.
        """
        sums = self._unlogged_sums
        self._unlogged_sums = None
        if self._recorder and sums and sums.samples:
            from_step, to_step = covered or (None, None)
            self._log_record(
                "step",
                clock,
                loss=sums.loss / sums.samples,
                accuracy=None if math.isnan(sums.correct) else sums.correct / sums.samples,
                metrics=self.name_terms(sums.terms) or None,
                grad_norm=self.read_grad_norm(),
                loss_from_step=from_step,
                loss_to_step=to_step,
                **self._step_fields,
                **noise(),
                **self._mean_time_and_bytes(sums),
            )

    def log_batch_size_choice(
        self, clock: TrainingProgress, decision: Decision, *, announce: bool
    ) -> None:
        """Record a newly chosen global batch size in batch_plan.jsonl.

        With `announce`, the reason for the choice is also logged as a message to the user.
        """
        if self._plan:
            self._plan.write_batch_size(clock.step, clock.samples, decision)
        if announce:
            self.log_message(clock, f"batch: {decision.reason}")

    def log_evaluation(
        self,
        clock: TrainingProgress,
        results: dict[str, float],
        eval_s: float,
        metrics: Mapping[str, float] | None = None,
        best: Mapping[str, object] | None = None,
    ) -> None:
        """Log an evaluation's results, with user-defined metrics and the best value so far."""
        fields = {"eval_s": eval_s, "metrics": metrics or None}
        self._log_record("eval", clock, **results, **fields, **(best or {}))

    def save_best_model(self, tensors: Mapping[str, Tensor]) -> None:
        """Schedule writing `tensors` to best.safetensors. The caller must not modify them later."""
        if self._run_folder and self._recorder:
            with self._best_lock:
                self._best = tensors
            self._run_folder.submit(self._write_best_model)

    def _write_best_model(self) -> None:
        tensors = self._best
        if not tensors or self._run_folder is None:
            return
        try:
            write_model_safetensors(tensors, self._run_folder.path / BEST_MODEL_FILE)
        except OSError as error:
            if not self._best_errno:
                reason = format_os_error(error)
                log.warning("%s: %s; the model waits in memory", BEST_MODEL_FILE, reason)
            self._best_errno = get_errno(error)
            return
        self._best_errno = 0
        with self._best_lock:
            if self._best is tensors:  # otherwise a better model has arrived meanwhile
                self._best = {}

    def log_checkpoint(self, clock: TrainingProgress, outcome: CheckpointSaveResult | None) -> None:
        """Log the outcome of a finished checkpoint to metrics.jsonl. Does nothing for None."""
        if outcome is not None:
            self._log_record(
                "checkpoint",
                clock,
                ok=outcome.ok,
                saved_step=outcome.step,
                stall_s=outcome.stall_s,
                save_s=outcome.save_s,
                bytes_written=outcome.bytes_written,
                reason=outcome.reason or None,
            )

    def log_message(self, clock: TrainingProgress, text: str) -> None:
        """Write a text message to metrics.jsonl, the log file and the progress display."""
        self._log_record("note", clock, text=text)
        log.info("%s", text)

    def warn(self, clock: TrainingProgress, text: str) -> None:
        """Write a warning to metrics.jsonl, and print it even if the progress display is off."""
        if self._recorder:
            self._recorder.write("note", clock.step, epoch=clock.epoch, text=text)
            log.warning("warning: %s", text)

    def _save_config_after_resume(self, clock: TrainingProgress) -> None:
        """Write config.toml and log the changed settings, after a resumed run's first step."""
        if self._run_folder:
            self._run_folder.write_config(self._pending_config)
        self._pending_config = ""
        if self._changed_settings:
            text = f"{', '.join(self._changed_settings)} from step {clock.step}"
            self._log_record("note", clock, text=text, settings=list(self._changed_settings))
            log.info("%s", text)

    def print_lines(self, lines: Sequence[str]) -> None:
        """Print lines, such as the startup header, without writing them to metrics.jsonl."""
        self._progress.print_lines(lines)

    def load_totals_before_resume(self, clock: TrainingProgress) -> None:
        """Read the training time and bytes sent before this restart, for the final summary.

        They are summed from metrics.jsonl. Call it before the first step.
        """
        if self._run_folder and self._rank == 0:
            self._totals = read_time_and_bytes_totals(
                self._run_folder.metrics, clock.step, clock.samples
            )

    def log_summary(
        self,
        clock: TrainingProgress,
        results: dict[str, float],
        attempt: SummedStepStats,
        source: BytesSource,
        next_steps: Sequence[str],
        best_model: str = "",
        account: Sequence[str] = (),
    ) -> None:
        """Log and print the end-of-training summary: final metrics, total time and bytes sent.

        `attempt` holds this attempt's sums over all ranks, and `account` the lines on node-hours.
        """
        totals = defaultdict(float, self._totals)
        for name in TIME_FIELDS:
            totals[name] += getattr(attempt, name) / self._size
        for name in BYTE_FIELDS:
            totals[name] = round(totals[name] + getattr(attempt, name))
        totals[GROUP_BYTES_FIELD] += self._bytes_between_groups
        if self._recorder and self._n_steps:
            progress = {"samples": clock.samples, "epoch": clock.epoch}
            self._recorder.write("totals", clock.step, **progress, **totals)
        summary = RunSummary(
            results=results,
            steps=clock.step,
            samples=clock.samples - int(totals["after_samples"]),
            duration_s=totals["step_s"],
            compute_s=totals["compute_s"],
            exchange_s=totals["exchange_s"],
            sync_s=totals["sync_s"],
            input_s=totals["input_s"],
            bytes_sent_intra=int(totals["bytes_sent_intra"]),
            bytes_sent_inter=int(totals["bytes_sent_inter"]),
            bytes_source=source,
            folder=str(self.folder),
            next_steps=next_steps,
            after_step=int(totals["after_step"]),
            best_model=best_model,
            account=account,
            bytes_between_groups=int(totals[GROUP_BYTES_FIELD]),
        )
        self._progress.print_summary(summary)

    def log_exit(self, clock: TrainingProgress, exit_code: int) -> None:
        """Write the final state to status.json: complete, stopped or failed, by the exit code."""
        self._ended = True
        if self._recorder and (folder := self._run_folder):
            states: dict[int, FinalState] = {EXIT_COMPLETE: "complete", EXIT_STOPPED: "stopped"}
            state = states.get(exit_code, "failed")
            folder.write_final_status(state, clock.step, clock.samples, clock.epoch, exit_code)

    def log_abort(self, clock: TrainingProgress, exit_code: int) -> None:
        """Record in status.json that this rank is about to abort the job.

        Rank 0 waits at most 5 s.
        """
        if self._rank != 0:
            if self._run_folder and exit_code not in (EXIT_COMPLETE, EXIT_STOPPED):
                self._run_folder.record_abort(self._rank, exit_code)
        elif not self._ended:
            self.log_exit(clock, exit_code)
            try_with_timeout(self._flush_pending_writes, _ABORT_FLUSH_TIMEOUT_S)

    def flush(self) -> None:
        """Block until all logs are on disk, and check that the output folder is still locked.

        It may be called from any thread.

        The logs must be complete before a checkpoint is committed. So must the best model, since a
        resumed run does not produce it again.

        Raises:
            FolderLockLostError: Another job has taken the run over.
            OSError: The best model could not be written, or an outage has kept lines from the logs.
        """
        best = self._best
        self._flush_pending_writes()
        if best and self._best is best:  # a successful write would have cleared `_best`
            number = self._best_errno or errno.EIO
            raise OSError(number, os.strerror(number), BEST_MODEL_FILE)
        for lines in filter(None, (self._recorder, self._plan)):
            lines.raise_if_outage()

    def _flush_pending_writes(self) -> None:
        if self._writer:
            self._writer.submit(self._write_best_model)
            for lines in (self._recorder, self._plan):
                if lines:
                    self._writer.submit(lines.flush_to_disk)
            self._writer.wait_for_tasks()

    def close(self) -> None:
        """Flush and close the log files. Call it before the run is marked complete or stopped.

        Raises:
            WriteError: Some data could not be written, for example on a full disk.
        """
        try:
            self.flush()
        except OSError as error:
            file = os.path.basename(error.filename)
            message = f"{self.folder}/{file} is not written: {format_os_error(error)}"
            raise write_error_class(error.errno)(message) from None
        for lines in (self._recorder, self._plan):
            if lines:
                lines.close()

    def _mean_time_and_bytes(self, sums: SummedStepStats) -> dict[str, float | None]:
        """Return the mean time, bytes sent and throughput per step since the last logged step."""
        previous = self._logged_sums
        self._logged_sums = sums
        steps = (sums.steps_timed - previous.steps_timed) / self._size
        if steps == 0:
            return {}
        seconds = {n: (getattr(sums, n) - getattr(previous, n)) / steps for n in TIME_FIELDS}
        means: dict[str, float | None] = {n: s / self._size for n, s in seconds.items()}
        for name in BYTE_FIELDS:
            means[name] = round((getattr(sums, name) - getattr(previous, name)) / steps)
        step_s = means["step_s"]
        samples = (sums.samples_timed - previous.samples_timed) / steps
        means["samples_per_s"] = samples / step_s if step_s else None
        if step_s and self.tokens_per_sample:
            means["tokens_per_s"] = self.tokens_per_sample * samples / step_s
        return means

    def _log_record(self, kind: LineKind, clock: TrainingProgress, **values: object) -> None:
        if self._recorder is None:
            return
        has_no_loader = clock.step > 0 and clock.samples == 0
        samples = None if has_no_loader else clock.samples
        line = self._recorder.write(kind, clock.step, samples=samples, epoch=clock.epoch, **values)
        self._progress.show_metrics(line)
        if self._tensorboard:
            self._tensorboard.log_metrics(line)

    def update_status(self, clock: TrainingProgress) -> None:
        """Write the current progress to status.json, at most every few seconds."""
        if self._recorder and self._run_folder and self._run_folder.is_status_due:
            self._run_folder.update_status(clock.step, clock.samples, clock.epoch)
