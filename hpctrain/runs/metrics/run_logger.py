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
from hpctrain.clock import Every, Reached
from hpctrain.errors import EXIT_COMPLETE, EXIT_STOPPED, WriteError
from hpctrain.runs.checkpoint.atomic_io import error_number, reason
from hpctrain.runs.checkpoint.checkpointer import SaveOutcome
from hpctrain.runs.checkpoint.manifest import VerifiedCheckpoint
from hpctrain.runs.metrics.async_writer import Writer
from hpctrain.runs.metrics.batch_plan import Plan
from hpctrain.runs.metrics.metrics_file import Kind, Recorder
from hpctrain.runs.metrics.run_totals import BYTES, SECONDS, read_totals
from hpctrain.runs.metrics.tensorboard import TensorBoard
from hpctrain.runs.model_export import BEST, write_model
from hpctrain.runs.progress_display import Progress, Summary
from hpctrain.runs.run_folder import Ending, RunFolder, shortest_path
from hpctrain.transport.communicator import BytesSource
from hpctrain.transport.control_message import Sums

if TYPE_CHECKING:
    from torch import Tensor

log = logging.getLogger(__name__)

_LAST_WORD_S = 5.0


class Journal:
    """Logs a run's steps, evaluations, checkpoints and final status. All methods are local.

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
        progress: Progress,
        size: int,
        every_steps: int,
        run_folder: RunFolder | None = None,
        recorder: Recorder | None = None,
        plan: Plan | None = None,
        tensorboard: TensorBoard | None = None,
        writer: Writer | None = None,
        rank: int = 0,
    ) -> None:
        self._rank = rank
        self._progress = progress
        self._size = size
        self._due = Every(every_steps)
        self._run_folder = run_folder
        self._recorder = recorder
        self._plan = plan
        self._tensorboard = tensorboard
        self._writer = writer
        self._ended = False
        self._best: Mapping[str, Tensor] = {}
        """The best model's tensors, until they are on disk."""
        self._best_changes = threading.Lock()
        self._best_error = 0
        """The errno of the last failure to write the best model."""
        self._told = Sums()
        """The all-reduced sums at the time of the last step line."""
        self._latest: dict[str, object] = {}
        """The last step's local fields: learning rate, batch size and the methods' metrics."""
        self._unwritten: Sums | None = None
        """The newest all-reduced sums, until they have been logged."""
        self._steps = 0
        self._totals: dict[str, float] = {}
        """The totals of the earlier attempts; set on rank 0 by `load_totals`."""
        self._config = ""
        """A resumed run's configuration text, until the run has taken a step with it."""
        self._changed: Sequence[str] = ()

    @property
    def folder(self) -> Path | None:
        """The run folder's path, relative to the working directory if possible.

        None in a dry run.
        """
        return shortest_path(self._run_folder.path) if self._run_folder else None

    def resume(
        self, clock: Reached, checkpoint: VerifiedCheckpoint, config: str, changed: Sequence[str]
    ) -> None:
        """Log that the run resumes from a checkpoint, and which newer ones were rejected.

        Args:
            clock: The progress at the checkpoint.
            checkpoint: The checkpoint that was loaded.
            config: The text to write to config.toml after the next step.
            changed: Descriptions of the settings that differ from the previous attempt's.
        """
        for entry in checkpoint.refused:
            self.note(clock, f"checkpoint {entry.name} is not used: {entry.reason}")
        source = f"{checkpoint.path.name}, written by {checkpoint.size} rank(s)"
        self.note(clock, f"continues after step {clock.step} from {source}")
        self._config, self._changed = config, changed

    def step(
        self,
        clock: Reached,
        sums: Sums | None,
        batch_global: int,
        passes: int,
        lr: float,
        source: BytesSource,
        exchange: dict[str, float],
        sync: dict[str, float],
        regulariser: dict[str, float],
        noise: Callable[[], Mapping[str, float | None]],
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
            regulariser: The regularizers' metrics.
            noise: Returns the gradient noise metrics. Called only if a line is written.
        """
        if self._config:
            self._tell_settings(clock)
        self._latest = {
            "lr": lr,
            "batch_global": batch_global,
            "passes": passes,
            "bytes_source": source,
            "sync": sync or None,
            "regulariser": regulariser or None,
            **exchange,
        }
        if sums is not None:
            self._unwritten = sums
            if self._due.due(clock.step) or self._steps == 0 or clock.done:
                self._write_step(clock, noise)
        self._steps += 1
        self._progress.tick(clock.step, clock.progress)
        self.running(clock)

    def line(self, clock: Reached, **fields: object) -> None:
        """Write a step line with the given fields to metrics.jsonl, for a custom training loop."""
        self._write("step", clock, **fields)

    def last_step(
        self, clock: Reached, sums: Sums | None, noise: Callable[[], Mapping[str, float | None]]
    ) -> None:
        """Log the metrics of the last step when the run stops early.

        `sums` holds the statistics not yet passed to `log_step`; `noise` is the same as there.
        """
        if self._steps:
            self._unwritten = sums or self._unwritten
            self._write_step(clock, noise)

    def _write_step(self, clock: Reached, noise: Callable[[], Mapping[str, float | None]]) -> None:
        """Write a step line from the newest all-reduced sums, unless they are already logged."""
        sums, self._unwritten = self._unwritten, None
        if self._recorder and sums and sums.samples:
            self._write(
                "step",
                clock,
                loss=sums.loss / sums.samples,
                accuracy=None if math.isnan(sums.correct) else sums.correct / sums.samples,
                **self._latest,
                **noise(),
                **self._rates(sums),
            )

    def decision(self, clock: Reached, decision: Decision, *, tell: bool) -> None:
        """Append a batch-size decision to batch_plan.jsonl; with `announce`, also log a note."""
        if self._plan:
            self._plan.write(clock.step, clock.samples, decision)
        if tell:
            self.note(clock, f"batch: {decision.reason}")

    def evaluation(
        self,
        clock: Reached,
        results: dict[str, float],
        eval_s: float,
        metrics: Mapping[str, float] | None = None,
        best: Mapping[str, object] | None = None,
    ) -> None:
        """Log an evaluation's results, with user-defined metrics and the best value so far."""
        self._write("eval", clock, **results, eval_s=eval_s, metrics=metrics or None, **best or {})

    def keep_best(self, tensors: Mapping[str, Tensor]) -> None:
        """Schedule writing `tensors` to best.safetensors. The caller must not modify them later."""
        if self._run_folder and self._recorder:
            with self._best_changes:
                self._best = tensors
            self._run_folder.ask(self._write_best)

    def _write_best(self) -> None:
        tensors = self._best
        if not tensors or self._run_folder is None:
            return
        try:
            write_model(tensors, self._run_folder.path / BEST)
        except OSError as error:
            if not self._best_error:
                log.warning("%s: %s; the model waits in memory", BEST, reason(error))
            self._best_error = error_number(error)
            return
        self._best_error = 0
        with self._best_changes:
            if self._best is tensors:
                self._best = {}

    def checkpoint(self, clock: Reached, outcome: SaveOutcome | None) -> None:
        """Log the outcome of a finished checkpoint to metrics.jsonl. Does nothing for None."""
        if outcome is not None:
            self._write(
                "checkpoint",
                clock,
                ok=outcome.ok,
                saved_step=outcome.step,
                stall_s=outcome.stall_s,
                save_s=outcome.save_s,
                bytes_written=outcome.bytes_written,
                reason=outcome.reason or None,
            )

    def note(self, clock: Reached, text: str) -> None:
        """Write a text message to metrics.jsonl, the log file and the progress display."""
        self._write("note", clock, text=text)
        log.info("%s", text)

    def warn(self, clock: Reached, text: str) -> None:
        """Write a warning to metrics.jsonl, and print it even if the progress display is off."""
        if self._recorder:
            self._recorder.write("note", clock.step, epoch=clock.epoch, text=text)
            log.warning("warning: %s", text)

    def _tell_settings(self, clock: Reached) -> None:
        """Write config.toml and log the changed settings, after a resumed run's first step."""
        if self._run_folder:
            self._run_folder.keep_config(self._config)
        self._config = ""
        if self._changed:
            text = f"{', '.join(self._changed)} from step {clock.step}"
            self._write("note", clock, text=text, settings=list(self._changed))
            log.info("%s", text)

    def say(self, lines: Sequence[str]) -> None:
        """Print lines, such as the startup header, without writing them to metrics.jsonl."""
        self._progress.say(lines)

    def load_totals(self, clock: Reached) -> None:
        """Read the time and traffic totals of earlier attempts. Call it before the first step."""
        if self._run_folder and self._rank == 0:
            self._totals = read_totals(self._run_folder.metrics, clock)

    def summary(
        self,
        clock: Reached,
        results: dict[str, float],
        attempt: Sums,
        source: BytesSource,
        next_steps: Sequence[str],
    ) -> None:
        """Log and print the whole run's totals of time and traffic, with the final results.

        `attempt` holds this attempt's sums over all ranks.
        """
        totals = defaultdict(float, self._totals)
        for name in SECONDS:
            totals[name] += getattr(attempt, name) / self._size
        for name in BYTES:
            totals[name] = round(totals[name] + getattr(attempt, name))
        if self._recorder and self._steps:
            progress = {"samples": clock.samples, "epoch": clock.epoch}
            self._recorder.write("totals", clock.step, **progress, **totals)
        self._progress.summary(
            Summary(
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
                following=next_steps,
                after_step=int(totals["after_step"]),
            )
        )

    def end(self, clock: Reached, exit_code: int) -> None:
        """Write the final state to status.json: complete, stopped or failed, by the exit code."""
        self._ended = True
        if self._recorder and self._run_folder:
            states: dict[int, Ending] = {EXIT_COMPLETE: "complete", EXIT_STOPPED: "stopped"}
            state = states.get(exit_code, "failed")
            self._run_folder.end(state, clock.step, clock.samples, clock.epoch, exit_code)

    def cut_short(self, clock: Reached, exit_code: int) -> None:
        """Record in status.json that this rank is about to abort the job.

        Rank 0 waits at most 5 s.
        """
        if self._rank:
            if self._run_folder and exit_code not in (EXIT_COMPLETE, EXIT_STOPPED):
                self._run_folder.cut_short(self._rank, exit_code)
        elif not self._ended:
            self.end(clock, exit_code)
            thread = threading.Thread(target=self._write_out, daemon=True)
            thread.start()
            thread.join(_LAST_WORD_S)

    def flush(self) -> None:
        """Block until everything logged is on disk, and check the run folder's lease. Any thread.

        The logs must be complete before a checkpoint is committed. So must the best model, since a
        resumed run does not produce it again.

        Raises:
            LeaseLostError: Another job has taken the run over.
            OSError: The best model could not be written.
        """
        best = self._best
        self._write_out()
        if best and self._best is best:
            number = self._best_error or errno.EIO
            raise OSError(number, os.strerror(number), BEST)

    def _write_out(self) -> None:
        if self._writer:
            self._writer.ask(self._write_best)
            for lines in (self._recorder, self._plan):
                if lines:
                    self._writer.ask(lines.sync)
            self._writer.wait()

    def close(self) -> None:
        """Flush and close the log files. Call it before the run is marked complete or stopped.

        Raises:
            WriteError: Some data could not be written, for example on a full disk.
        """
        try:
            self.flush()
        except OSError as error:
            raise WriteError(f"{self.folder}/{BEST} is not written: {reason(error)}") from None
        for lines in (self._recorder, self._plan):
            if lines:
                lines.close()

    def _rates(self, sums: Sums) -> dict[str, float | None]:
        """Return the mean timings, bytes and throughput per step since the last step line."""
        previous, self._told = self._told, sums
        steps = (sums.steps_timed - previous.steps_timed) / self._size
        if steps == 0:
            return {}
        seconds = {n: (getattr(sums, n) - getattr(previous, n)) / steps for n in SECONDS}
        means: dict[str, float | None] = {n: s / self._size for n, s in seconds.items()}
        for name in BYTES:
            means[name] = round((getattr(sums, name) - getattr(previous, name)) / steps)
        step_s = means["step_s"]
        samples = (sums.samples_timed - previous.samples_timed) / steps
        means["samples_per_s"] = samples / step_s if step_s else None
        return means

    def _write(self, kind: Kind, clock: Reached, **values: object) -> None:
        if self._recorder is None:
            return
        samples = clock.samples if clock.samples or not clock.step else None  # without a loader
        line = self._recorder.write(kind, clock.step, samples=samples, epoch=clock.epoch, **values)
        self._progress.show(line)
        if self._tensorboard:
            self._tensorboard.show(line)

    def running(self, clock: Reached) -> None:
        """Write the current progress to status.json, at most every few seconds."""
        if self._recorder and self._run_folder:
            self._run_folder.running(clock.step, clock.samples, clock.epoch)
