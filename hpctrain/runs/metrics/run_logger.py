"""What a run tells: its record, its status file, its display. Rank 0 writes; the others hold none.

Seconds and bytes reach a line one step late: they travel with the next step's control message, so
that telling them costs no message of their own.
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
    """Tells a run's steps, evaluations, checkpoints and end. All methods are local.

    Args:
        progress: Shows; nothing on ranks other than 0.
        size: Number of ranks.
        every_steps: Steps between two recorded lines.
        run_folder: None on a dry run.
        recorder: On rank 0; None on others and on a dry run.
        plan: Likewise.
        tensorboard: On rank 0 where asked for.
        writer: Writes what these four are told, beside the training.
        rank: Whose journal it is.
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
        """The best model, until it is on disk."""
        self._best_changes = threading.Lock()
        self._best_error = 0
        """Number of the error that kept it from there."""
        self._told = Sums()
        """As of the last step line."""
        self._latest: dict[str, object] = {}
        """What the last step said of itself."""
        self._unwritten: Sums | None = None
        """What was heard after it, until it has a line."""
        self._steps = 0
        self._totals: dict[str, float] = {}
        """Of the earlier attempts; on rank 0, after `load_totals`."""
        self._config = ""
        """Of a run that continues, until it has made a step with it."""
        self._changed: Sequence[str] = ()

    @property
    def folder(self) -> Path | None:
        """The run folder; None on a dry run."""
        return shortest_path(self._run_folder.path) if self._run_folder else None

    def resume(
        self, clock: Reached, checkpoint: VerifiedCheckpoint, config: str, changed: Sequence[str]
    ) -> None:
        """The run continues from `checkpoint`.

        Args:
            clock: As it was then.
            checkpoint: The one that was found.
            config: The text of config.toml from the next step on.
            changed: In what that differs from the settings so far, in words.
        """
        for refusal in checkpoint.refused:
            self.note(clock, f"checkpoint {refusal.name} is not used: {refusal.reason}")
        self.note(
            clock,
            f"continues after step {clock.step} from {checkpoint.path.name}, "
            f"written by {checkpoint.size} rank(s)",
        )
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
        """A step is done.

        Args:
            clock: With the step counted.
            sums: What all ranks said since the last time, seconds and bytes up to the step before;
                None where nothing new was heard.
            batch_global: Samples of the step over all ranks.
            passes: Micro-batches of this rank.
            lr: Its step size.
            source: Of the bytes.
            exchange: The exchange's own numbers.
            sync: The rules' own numbers.
            regulariser: The regularisers' own numbers.
            noise: Gives those of the gradient noise; asked for a line that is written.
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
        """A step's line with these fields: of a loop of one's own."""
        self._write("step", clock, **fields)

    def last_step(
        self,
        clock: Reached,
        sums: Sums | None,
        noise: Callable[[], Mapping[str, float | None]],
    ) -> None:
        """The run ends early after the last `step`, which has a line like any last one.

        `sums` are what was said in its steps and not heard before; `noise` as in `step`.
        """
        if self._steps:
            self._unwritten = sums or self._unwritten
            self._write_step(clock, noise)

    def _write_step(self, clock: Reached, noise: Callable[[], Mapping[str, float | None]]) -> None:
        """The line of what was heard last, unless it has one."""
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
        """The batch policy decided on the next step. With `tell` the display says so too."""
        if self._plan:
            self._plan.write(
                step=clock.step,
                samples=clock.samples,
                batch_global=decision.batch_global,
                lr_gain=decision.gain,
                reason=decision.reason,
                facts=decision.facts,
            )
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
        """An evaluation is done; with numbers of the user's own, and the best one so far."""
        self._write("eval", clock, **results, eval_s=eval_s, metrics=metrics or None, **best or {})

    def keep_best(self, tensors: Mapping[str, Tensor]) -> None:
        """Have the model of the best evaluation written; `tensors` stay as they are."""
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
        """A save ended, if `outcome` is not None."""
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
        """A remark for the record, the log and the display."""
        self._write("note", clock, text=text)
        log.info("%s", text)

    def warn(self, clock: Reached, text: str) -> None:
        """Record a warning, and print it whatever the display is."""
        if self._recorder:
            self._recorder.write("note", clock.step, epoch=clock.epoch, text=text)
            log.warning("warning: %s", text)

    def _tell_settings(self, clock: Reached) -> None:
        if self._run_folder:
            self._run_folder.keep_config(self._config)
        self._config = ""
        if self._changed:
            text = f"{', '.join(self._changed)} from step {clock.step}"
            self._write("note", clock, text=text, settings=list(self._changed))
            log.info("%s", text)

    def say(self, lines: Sequence[str]) -> None:
        """Show lines that are not recorded, the header for one."""
        self._progress.say(lines)

    def load_totals(self, clock: Reached) -> None:
        """Read the seconds and bytes of the earlier attempts, before this one's first step."""
        if self._run_folder and self._rank == 0:
            self._totals = read_totals(self._run_folder.metrics, clock)

    def summary(
        self,
        clock: Reached,
        results: dict[str, float],
        attempt: Sums,
        source: BytesSource,
        following: Sequence[str],
    ) -> None:
        """Record and show the totals of the whole run; `attempt` has this one's, over all ranks."""
        totals = defaultdict(float, self._totals)
        for name in SECONDS:
            totals[name] += getattr(attempt, name) / self._size
        for name in BYTES:
            totals[name] = round(totals[name] + getattr(attempt, name))
        if self._recorder and self._steps:
            reached = {"samples": clock.samples, "epoch": clock.epoch}
            self._recorder.write("totals", clock.step, **reached, **totals)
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
                following=following,
                after_step=int(totals["after_step"]),
            )
        )

    def end(self, clock: Reached, exit_code: int) -> None:
        """The run is over: complete, stopped early, or failed, as the exit code says."""
        self._ended = True
        if self._recorder and self._run_folder:
            states: dict[int, Ending] = {EXIT_COMPLETE: "complete", EXIT_STOPPED: "stopped"}
            state = states.get(exit_code, "failed")
            self._run_folder.end(state, clock.step, clock.samples, clock.epoch, exit_code)

    def cut_short(self, clock: Reached, exit_code: int) -> None:
        """This rank is about to end all of them; say so on disk, within a moment."""
        if self._rank:
            if self._run_folder and exit_code not in (EXIT_COMPLETE, EXIT_STOPPED):
                self._run_folder.cut_short(self._rank, exit_code)
        elif not self._ended:
            self.end(clock, exit_code)
            last = threading.Thread(target=self._write_out, daemon=True)
            last.start()
            last.join(_LAST_WORD_S)

    def flush(self) -> None:
        """Return when all that was told is on disk and the run folder is still this job's.

        From any thread. What a checkpoint continues from must be complete before it is. That holds
        for the best model too, since a run that continues does not make it again.

        Raises:
            ClaimLost: another job has taken the run over.
            OSError: the best model could not be written.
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
        """Write the rest of what was told, before a run is called complete or stopped.

        Raises:
            WriteError: it found no room.
        """
        try:
            self.flush()
        except OSError as error:
            raise WriteError(f"{self.folder}/{BEST} is not written: {reason(error)}") from None
        for lines in (self._recorder, self._plan):
            if lines:
                lines.close()

    def _rates(self, sums: Sums) -> dict[str, float | None]:
        """Means per step since the last line, of what `sums` covers."""
        told, self._told = self._told, sums
        steps = (sums.steps_timed - told.steps_timed) / self._size
        if steps == 0:
            return {}
        seconds = {n: (getattr(sums, n) - getattr(told, n)) / steps for n in SECONDS}
        means: dict[str, float | None] = {n: s / self._size for n, s in seconds.items()}
        for name in BYTES:
            means[name] = round((getattr(sums, name) - getattr(told, name)) / steps)
        step_s = means["step_s"]
        samples = (sums.samples_timed - told.samples_timed) / steps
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
        """Bring the status file up to date, now and then."""
        if self._recorder and self._run_folder:
            self._run_folder.running(clock.step, clock.samples, clock.epoch)
