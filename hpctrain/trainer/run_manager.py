"""What every training has, whoever wrote its loop: a run folder, reasons to stop, saves, a record.

`hpctrain train` and scripts with a loop of their own stand on a `Keeper` alike, so whatever is kept
for one of them is kept for all. That includes the guards: an absolute run folder, the watchdog, the
check for inf and NaN before each save, and the last save. tests/faults/test_guards.py tests each
guard with each entry point.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from hpctrain.clock import Reached
from hpctrain.errors import say
from hpctrain.runs.checkpoint import restore
from hpctrain.runs.checkpoint.checkpointer import Checkpointer
from hpctrain.runs.checkpoint.manifest import VerifiedCheckpoint
from hpctrain.runs.checkpoint.non_finite_check import FiniteCheck
from hpctrain.runs.checkpoint.replica_consistency import Comparison, Expectation
from hpctrain.runs.config import CheckpointConfig, RecordConfig
from hpctrain.runs.lock.open_run import ClaimedRun
from hpctrain.runs.metrics.async_writer import Writer
from hpctrain.runs.metrics.batch_plan import Plan
from hpctrain.runs.metrics.metrics_file import Recorder
from hpctrain.runs.metrics.run_logger import Journal
from hpctrain.runs.metrics.tensorboard import TensorBoard
from hpctrain.runs.node_hours import Meter, this_job
from hpctrain.runs.progress_display import Progress
from hpctrain.state import State
from hpctrain.trainer.stop_request import StopRequest, process_start_s
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.watchdog import Watchdog


class Keeper:
    """Stops, saves and records one training. Collective to make; all ranks call it alike.

    Args:
        comm: All ranks.
        claimed_run: The claimed run folder; None on a dry run, which writes nothing.
        config: When to save.
        walltime_s: Stop before so many seconds have passed since the start.
        local: Ends what this rank watches and writes.
        watchdog: Watches the ranks. It starts earlier, since claiming the folder may hang too.

    Attributes:
        stop: Watches for reasons to stop.
        saves: The checkpoints.
        journal: The record, the status file and the display.
        found: The checkpoint from which the training continues.
    """

    def __init__(
        self,
        comm: Communicator,
        claimed_run: ClaimedRun | None,
        config: CheckpointConfig,
        walltime_s: float | None,
        local: ExitStack,
        watchdog: Watchdog,
    ) -> None:
        self.claimed_run, self._local, self._watchdog = claimed_run, local, watchdog
        self._comm = comm.duplicate()
        self.meter: Meter | None = None
        """On rank 0 what counts the node-hours of the run; None on a dry run."""
        if claimed_run and comm.rank == 0:
            job = this_job(process_start_s(), comm.topology.n_nodes)
            self.meter = local.enter_context(Meter(claimed_run.folder.path, job))
        folder = claimed_run.folder if claimed_run else None
        stop_file = folder.stop_file if folder and comm.rank == 0 else None
        self.stop = local.enter_context(StopRequest(walltime_s, stop_file))
        self.found: VerifiedCheckpoint | None = claimed_run.checkpoint if claimed_run else None
        self.saves = Checkpointer(
            folder.checkpoints if folder else Path(os.devnull),
            config,
            rank=comm.rank,
            size=comm.size,
            attempt=folder.attempt if folder else 0,
            saved_step=self.found.step if self.found else None,
            refused=[refusal.name for refusal in self.found.refused] if self.found else (),
        )
        self.journal = Journal(Progress(None, "none"), comm.size, 1, folder, rank=comm.rank)
        self._has_named_rank = False

    def require_finite(
        self, initial: dict[str, State], parts: Collection[str], *, may_recover: bool
    ) -> None:
        """From now on, refuse to save a state with inf or NaN, and end the training. Local.

        Args:
            initial: The state before a checkpoint is restored; it shows what is infinite by design.
            parts: The names of the models and optimizers in it.
            may_recover: Continue after a refused save, since a leader may restore the replica.
        """
        self.saves.finite_check = FiniteCheck(initial, parts)
        self.saves.may_recover = may_recover

    def restored(self, parts: dict[str, State], lazy: Collection[str] = ()) -> dict[str, State]:
        """Local. What the checkpoint holds of these components; nothing where there is none.

        The tensors of the parts in `lazy` are read one at a time, whenever they are used.

        Raises:
            ConfigError: it is of others.
        """
        if self.found is None:
            return {}
        return restore.load(self.found.path, self._comm.rank, self._comm.size, parts, lazy)

    def open_record(
        self,
        config: RecordConfig,
        progress: Progress,
        step: int,
        *,
        writes: bool = True,
        plans: bool = True,
    ) -> None:
        """Local, rank 0. From now on the journal writes files, beside the training.

        Args:
            config: What it writes.
            progress: What it shows.
            step: After which the training continues.
            writes: Whether it writes at all.
            plans: Whether hpctrain decides on batches, and keeps what it decided.

        Raises:
            WriteError: the record cannot be written, or another job has the folder.
            BackendError: TensorBoard is asked for and not installed.
        """
        claimed_run, local, size = self.claimed_run, self._local, self._comm.size
        local.enter_context(progress)
        if claimed_run is None or not writes:
            folder_of = claimed_run.folder if claimed_run else None
            self.journal = Journal(progress, size, config.every_steps, folder_of)
            return
        claimed_run.require()  # loading took its time, and from here on files are changed
        folder, writer = claimed_run.folder, Writer(claimed_run.hold)
        recorder = Recorder(
            folder.metrics, attempt=folder.attempt, step=step, ask=writer.ask, hold=claimed_run.hold
        )
        local.enter_context(recorder)
        plan = None
        if plans:
            plan = local.enter_context(Plan(folder.plan, step, writer.ask, claimed_run.hold))
        tensorboard = None
        if config.tensorboard:
            tensorboard = local.enter_context(TensorBoard(folder.tensorboard, step, writer.ask))
        folder.ask = writer.ask
        local.enter_context(writer)  # last, so that it ends before the files are closed
        self.journal = Journal(
            progress, size, config.every_steps, folder, recorder, plan, tensorboard, writer
        )
        self.saves.before_change = self.journal.flush

    def numbers(
        self, late: int = 0, update_s: float = 0.0
    ) -> tuple[int, tuple[float, float, float]]:
        """Local. What this rank says after a step: a reason to stop, and how far its save is.

        Args:
            late: After how many more steps all ranks know of it.
            update_s: How long a stop may then have to wait for the end of a gradient accumulation.
        """
        done, failed, wanted = self.saves.numbers()
        return self.stop.poll(self.saves.save_s + update_s, late), (done, failed, wanted)

    def advance(self, reached: Reached, reduced: Sequence[float]) -> None:
        """Local. Move the save under way on, by the maxima of what all ranks said of it.

        Raises:
            WriteError: on all ranks, where it failed and `checkpoint.on_error = "stop"`.
            NonFinite: on all ranks, where the state held inf or NaN.
        """
        self.journal.checkpoint(reached, self.saves.advance(reduced))

    def save(
        self, reached: Reached, parts: dict[str, State], compared: Mapping[str, Expectation]
    ) -> None:
        """Start a save. Collective.

        Args:
            reached: How far the training is.
            parts: The state of every component.
            compared: The parts that hold the user's objects. Their tensors are stored once only
                where a checksum shows them equal on all ranks.
        """
        if self._comm.size == 1:
            self.saves.save(reached.step, parts)
            return
        comparison = Comparison(self._comm, parts, compared, partial(self._name_rank, reached))
        self.saves.save(reached.step, parts, comparison.finish)

    def _name_rank(self, reached: Reached, difference: str) -> None:
        if self._comm.rank == 0 and not self._has_named_rank:
            self._has_named_rank = True
            text = (
                f"after step {reached.step} {difference}, although they must be equal. Usual "
                "causes are code that changes parameters by a rank's own data or random numbers, "
                "gradients that are not averaged, and faulty memory. The checkpoint keeps each "
                "rank's values; an export and another world size take those of rank 0"
            )
            say(f"warning: {text}")
            self.journal.note(reached, text)

    def finish_save(self, reached: Reached) -> None:
        """Collective. Wait for the save under way, if any."""
        self.journal.checkpoint(reached, self.saves.drain(partial(self._comm.allreduce, op="max")))

    def save_last(
        self,
        reached: Reached,
        save: Callable[[], None],
        *,
        stopped: bool,
        moved: bool = False,
    ) -> None:
        """Collective. The training's last save, on disk when this returns.

        Args:
            reached: How far it is.
            save: Starts a save of all that is done, through `save`.
            stopped: Whether it ends early.
            moved: Whether something changed since the last save that no step counts.

        Raises:
            WriteError: it failed.
            NonFinite: the state holds inf or NaN.
        """
        self._watchdog.enter("checkpoint")
        self.finish_save(reached)
        while self.saves.due_at_end(reached.step, stopped=stopped, moved=moved):
            save()
            self.finish_save(reached)
            moved = False
        self.saves.require_last()
