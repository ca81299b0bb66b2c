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
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Any, NoReturn
from weakref import WeakSet

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from hpctrain import torch_compat
from hpctrain.clock import Reached, Stand
from hpctrain.custom_loop import exit_status
from hpctrain.custom_loop.collectives import from_root
from hpctrain.custom_loop.env_vars import WALLTIME
from hpctrain.custom_loop.grad_sync.reducer import AttachedModel
from hpctrain.custom_loop.loader.base import TrackedLoader
from hpctrain.custom_loop.loader.length_check import UnevenLoaders
from hpctrain.custom_loop.resume.grad_accumulation import Accumulation
from hpctrain.custom_loop.resume.loop_counters import Loops
from hpctrain.custom_loop.resume.metrics import MetricLogger
from hpctrain.custom_loop.resume.run_lock import Claim
from hpctrain.custom_loop.resume.script_state import ScriptState
from hpctrain.custom_loop.resume.setup_snapshot import ScriptSetup
from hpctrain.custom_loop.resume.untracked_state_check import Omissions
from hpctrain.custom_loop.rng import LoopRandomState
from hpctrain.custom_loop.tracked_model import Model
from hpctrain.errors import EXIT_STOPPED, HpctrainError, UsageError, say
from hpctrain.runs import environment
from hpctrain.runs.checkpoint import restore
from hpctrain.runs.config import CheckpointConfig, RecordConfig
from hpctrain.runs.progress_display import Progress
from hpctrain.runs.resume_warnings import ResumeWarnings
from hpctrain.runs.status import read_status
from hpctrain.state import State
from hpctrain.trainer import stop_request
from hpctrain.trainer.control_plane import EVERY, Looks
from hpctrain.trainer.run_manager import Keeper
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_message import Maxima, StepMessage
from hpctrain.transport.watchdog import Watchdog
from hpctrain.units import argument_seconds

log = logging.getLogger(__name__)

_STANDS_STILL = 100
"""Number of batches from other loaders after which a checkpoint stops waiting for the lead loader.
"""
_LOOP_ENDED = 100
"""Stop code sent by a rank whose loop has ended; it exceeds all others, so a max-reduce keeps it.
"""


class Tracking:
    """Manages the run directory, checkpoints, resume and stop requests of a custom loop.

    Collective to create and to end.

    Args:
        comm: The communicator of the training ranks.
        models: The models of the script's loop handles.
        objects: Further objects to checkpoint, by name: optimizers, schedulers, loaders, or
            anything with a `state_dict`.
        rendezvous: Called before each batch or step; returns only once all ranks have called it.
        watchdog: The script's hang detector.
        out: The run directory as `track` takes it, or its lock if already acquired.
        every, keep, walltime, ignore_warnings: See `track`.
    """

    progress, done = 0.0, False
    """Placeholders for the progress protocol: only the script knows when training ends."""

    def __init__(
        self,
        comm: Communicator,
        models: Sequence[Model | AttachedModel],
        objects: dict[str, Any],
        rendezvous: Callable[[], object],
        watchdog: Watchdog,
        *,
        out: str | os.PathLike[str] | Claim | None,
        every: str | float,
        keep: int,
        walltime: str | float | None,
        ignore_warnings: Collection[str] | bool,
    ) -> None:
        self.warnings = ResumeWarnings(ignore_warnings, comm.rank)
        if keep < 1:
            raise UsageError(f"sync.track(keep={keep}): at least 1 checkpoint must be kept")
        config = CheckpointConfig(
            every_s=argument_seconds("sync.track(every=...)", every), keep=keep, on_error="continue"
        )
        limits = [limit for limit in (walltime, os.environ.get(WALLTIME)) if limit is not None]
        walltime_s = min(
            (argument_seconds("sync.track(walltime=...)", limit) for limit in limits), default=None
        )
        seed = int(from_root(comm, torch.initial_seed() % 2**63, "the seed"))
        self._random = LoopRandomState(seed, comm)
        self._state = state = ScriptState(comm, models, objects, self._random, self.warnings)
        self._setup = ScriptSetup(state, self.warnings)
        self._accumulation = Accumulation(models)
        self._comm, self._models, self._meet = comm.duplicate(), models, rendezvous
        self._watchdog = watchdog
        self._replicas, self._optimizers = state.replicas, state.optimizers
        self._message = StepMessage(comm.duplicate())
        self._looks = Looks(self._message, in_step=self._replicas is None)
        self._rounds, self._began_s, self._reason = 0, time.monotonic(), stop_request.NONE
        self.loaders = state.loaders
        self._loops = Loops(self.loaders.values())
        self._restored: dict[str, State] | None = None
        """The loaded checkpoint, kept until the second restore just before the first batch."""
        self._has_warmed_up = False
        self._side: list[TrackedLoader] = []
        """Loaders that are being iterated at the same time; the first one is the lead loader."""
        self._behind = 0
        """Number of batches that other loaders have yielded since the lead loader's last batch."""
        self._lr: Any = None
        """Learning rate of the first model's last optimizer step."""
        self._counts_epochs = False
        """True if the outermost loop iterates over `epochs`."""
        self._saved: object = None
        """The loop and loader position at the last checkpoint."""
        self._updated = False
        """True if an optimizer has stepped since the last checkpoint."""
        self._ended = False
        self._uneven = UnevenLoaders(self.loaders, self._comm)
        lock = out if isinstance(out, Claim) else Claim(comm, out)
        self._held = lock.held
        try:
            self._open(lock, config, walltime_s)
        except BaseException:
            self._held.close()
            raise
        other_optimizers = [
            value for value in state.given.values() if hasattr(value, "param_groups")
        ]
        self._given_optimizers = WeakSet([*self._optimizers, *other_optimizers])
        self.omissions = Omissions(state, self.warnings)
        self._held.callback(self.omissions.close)
        self._held.callback(register_optimizer_step_post_hook(self._after_update).remove)
        for loader in self.loaders.values():
            loader.follow(partial(self.between, loader))
            self._held.callback(loader.follow, None)

    def count(self, end: int, *, stops: bool) -> Iterator[int]:
        """Yield the epoch or step indices below `end` that are not done yet. Collective.

        Args:
            end: The total number of iterations.
            stops: If True, the script may be stopped before each iteration, even if it has a
                tracked loader.
        """
        self._counts_epochs |= not stops and not self._loops.depth
        for index in self._loops.count(end):
            if stops or not self.loaders or self._loops.was_idle:
                self.between()
            n_boundaries = self._rounds
            try:
                yield index
            except GeneratorExit:
                exit_status.note_raised()
                raise
            if self.loaders and not stops:
                self._end_epoch(idle=n_boundaries == self._rounds)
        if not self._loops.depth:
            self._meet()
            self.finish()

    def _end_epoch(self, *, idle: bool) -> None:
        """Finish an epoch; one that read no tracked loader counts as one step. Local."""
        if idle and not self._loops.idle:
            self._say(
                "an epoch has not read the tracked loader, so the script saves and stops only "
                "between epochs. To stop inside an epoch, keep the DataLoader that was given to "
                "track instead of creating a new one"
            )
        if idle:
            self._restored = None  # the epoch has trained on the restored state: do not reload it
        self._loops.idle += idle
        self._loops.was_idle = idle

    def between(self, loader: TrackedLoader | None = None) -> None:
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
            self._uneven.require_batch(loader)
        self._meet()
        if self._restored is not None:
            self._load(self._restored, at_batch=True)
            self._restored = None
            self.lines.discard_pending()  # the earlier attempt has recorded it
        if self._updated and not self._has_warmed_up:
            self._warm_up()
        begins_step = loader is None or self._leads(loader)
        self._rounds += 1
        code, saves = self._keeper.numbers(self._looks.late, self._accumulation.update_s)
        local = Maxima(code, saves, time.monotonic() - self._began_s)
        reduced = self._looks.look(self._rounds, local)
        self._watchdog.enter("the loop")
        if reduced and reduced.stop_code == _LOOP_ENDED:
            raise UsageError(
                f"this rank asks for a batch after step {self.step}, and another rank has left its "
                "loop. All ranks must make the same number of steps: decide on early stopping by "
                "track.mean(x) or track.broadcast(x)"
            )
        if reduced:
            self._keeper.advance(self, reduced.saves)
            self._reason = int(reduced.stop_code)
        first_loader = next(iter(self.loaders.values()), None)
        epoch = (
            self._loops.first * self._counts_epochs,
            0 if first_loader is None else first_loader.passes,
        )
        self.lines.step(self, self._last_lr, epoch, complete=loader is None or not loader.at_end)
        due = self._reason or self._keeper.saves.due(self.step)
        if due and self._can_save(begins_step):
            if self._reason:
                self._stop()
            self.lines.flush(self, self._last_lr)  # a resumed run does not record it again
            self._save()
        self._keeper.journal.running(self)

    @property
    def _last_lr(self) -> float | None:
        """The learning rate of the last update; None if reading it would wait for a GPU. Local."""
        on_gpu = isinstance(self._lr, torch.Tensor) and self._lr.is_cuda
        return None if on_gpu or self._lr is None else float(self._lr)

    def _own_fields(self) -> dict[str, Any]:
        """Return the models' communication statistics for a row of the metrics file. Local."""
        fields: dict[str, Any] = {}
        for model in reversed(self._models):
            fields |= model.tally()
        return fields

    def was_complete(self, error: BaseException) -> bool:
        """Return True, and warn, if an error stems from relaunching a finished run. Local.

        The loops of a finished run yield nothing, so code after them may miss variables that only
        the loop body assigns.
        """
        is_unrelated = isinstance(error, HpctrainError) or not isinstance(error, Exception)
        if not self._complete or self._loops.gives or is_unrelated:
            return False
        self._say(
            f"the run was complete before, so its loop was skipped, and the code after the loop "
            f"failed without its results: {type(error).__name__}: {error}"
        )
        return True

    def _stop(self) -> NoReturn:
        """Write a final checkpoint and exit the script on all ranks. Collective.

        Raises:
            SystemExit: with code 75.
            WriteError: the checkpoint could not be written.
        """
        self._save_last()
        self._say(
            f"stopped after step {self.step} by {stop_request.describe(self._reason)}; "
            "its checkpoint is good: the same command resumes from there"
        )
        self.end(EXIT_STOPPED)
        self._comm.barrier()  # launchers kill the others when the first rank has left
        self._watchdog.close()
        raise SystemExit(EXIT_STOPPED)

    def _warm_up(self) -> None:
        """Check for untracked state and preallocate the checkpoint's staging memory. Local."""
        self._has_warmed_up = True
        self.omissions.after_first_update()
        if self._keeper.saves.phase == "idle":
            self._keeper.saves.reserve(self._state.large_parts())

    def _can_save(self, begins_step: bool) -> bool:
        """Return True if all ranks could resume exactly from here, or time is up. Collective.

        Args:
            begins_step: True if this rank's loop is about to begin a step.
        """
        accumulation, manager = self._accumulation, self._keeper
        accumulates = begins_step and accumulation.is_under_way()
        is_urgent = accumulation.cannot_wait(self._reason, manager.stop, manager.saves.save_s)
        by_rank = self._comm.allgather_json([begins_step, accumulates, is_urgent])
        begins, waits, urgent = zip(*by_rank, strict=True)
        if not all(begins) or (any(waits) and not any(urgent)):
            return False
        if any(waits) and self._reason and not accumulation.is_endless:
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
        accumulation.note_save()
        return True

    def _leads(self, loader: TrackedLoader) -> bool:
        """Return True if this loader's next batch begins a new training step. Local.

        Of several loaders that are zipped or nested, the one that was read first (the lead loader)
        begins the step. It does not once it is exhausted: the code after its loop belongs to the
        last batch, and the other loaders' epochs are about to be abandoned.
        """
        active = [other for other in self._side if other.is_read or other is loader]
        if loader not in active:
            active.append(loader)
        loader.counts &= active[0] is loader
        self._behind = 0 if active[0] is loader else self._behind + 1
        self._side = active = active if self._behind <= _STANDS_STILL else [loader]
        return active[0] is loader and not loader.at_end

    def end(self, code: int) -> None:
        """Write the exit status and release the run directory; later calls do nothing. Local."""
        if self._ended:
            return
        self._ended = True
        self._keeper.journal.end(self, code)
        self._held.close()

    def cut_short(self, code: int) -> None:
        """Record in the run directory that all ranks are aborting with this exit code. Local."""
        self._keeper.journal.cut_short(self, code)
        self.end(code)

    def _after_update(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        """Record an optimizer step and its learning rate, or report an untracked optimizer."""
        if optimizer not in self._given_optimizers:
            self.omissions.optimizer_stepped(optimizer, self.step)
            return
        self._updated = True
        self._watchdog.enter("the loop")
        self._accumulation.note_update(self.step)
        if optimizer in self._optimizers[:1]:
            self._lr = optimizer.param_groups[0].get("lr")

    @property
    def step(self) -> int:
        """The global step: batches done over all attempts, or loop iterations without a loader."""
        if not self.loaders:
            return self._loops.done
        return sum(loader.batches for loader in self.loaders.values()) + self._loops.idle

    @property
    def _place(self) -> object:
        """The loop counters and loader positions that determine where a resume continues."""
        loaders = [(loader.passes, loader.batches) for loader in self.loaders.values()]
        return self._loops.state(), loaders

    @property
    def samples(self) -> int:
        """The number of samples consumed by all ranks, over all attempts. Local."""
        return sum(loader.samples for loader in self.loaders.values())

    @property
    def epoch(self) -> float:
        """The fractional epoch count of the first loader; 0 if nothing counts epochs. Local."""
        loader = next(iter(self.loaders.values()), None)
        if loader is None:
            return float(self._loops.first) if self._counts_epochs else 0.0
        return loader.passes + (loader.batch / loader.length if loader.length else 0.0)

    def _open(self, lock: Claim, config: CheckpointConfig, walltime_s: float | None) -> None:
        """Open the run directory, restore its checkpoint if any, and start logging. Collective."""
        comm, stack, claimed_run = self._comm, self._held, lock.run
        status = read_status(claimed_run.folder.path) if comm.rank == 0 else None
        self._complete = bool(
            comm.broadcast_json(status is not None and status.state == "complete")
        )
        self._keeper = manager = Keeper(
            comm, claimed_run, config, walltime_s, stack, self._watchdog
        )
        self.warnings.open(claimed_run.folder.path)
        for loader in self.loaders.values():
            loader.warn = self.warnings.warn
        current = self._parts()  # also refuses at once what could not be saved later
        may_recover = any(model.may_recover for model in self._models)
        manager.require_finite(current, self._state.trained, may_recover=may_recover)
        if checkpoint := manager.found:
            stored = restore.load_counters(checkpoint.path)
            template = self._state.wanted(checkpoint.path, stored, current)
            large = {*self._state.modules, *self._state.kept} - self.loaders.keys()
            self._restored = manager.restored(template, lazy=large)
            self._setup.resume(stored["loop"].counters)
            self._load(self._restored, at_batch=False)
            self._loops.load_state(self._restored["loop"])
            self._saved = self._place
            for optimizer in self._optimizers:
                # Otherwise schedulers warn if the resumed epoch has no batch before their step.
                torch_compat.mark_stepped(optimizer)
        if comm.rank == 0:
            manager.open_record(RecordConfig(), Progress(None, "none"), self.step, plans=False)
            facts = {"script": lock.script, "exchange": [m.algorithm for m in self._models]}
            claimed_run.folder.begin(None, environment.collect(comm.topology, facts))
            if checkpoint:
                manager.journal.resume(self, checkpoint, "", ())
        every = RecordConfig().every_steps if self._replicas is None else EVERY
        self.lines = MetricLogger(
            comm,
            manager.journal,
            every,
            self._own_fields,
            self,
            in_step=self._replicas is None,
            on_gpu=any(comm.allgather_json(self._state.gpu is not None)),
        )
        self._say(f"{claimed_run.note}{f' after step {self.step}' if checkpoint else ''}")

    def _parts(self) -> dict[str, State]:
        """Return the components of a checkpoint: models, objects, RNG and loop. Collective."""
        for loader in self.loaders.values():
            loader.end_left_pass()
            loader.in_use = loader.is_read and loader not in self._side
        loop = self._loops.state()
        parts = self._state.parts() | {"random": self._random.state(), "loop": loop}
        loop.counters |= self._setup.counters()
        return parts

    def _load(self, parts: dict[str, State], *, at_batch: bool) -> None:
        """Restore models, objects and RNG state; see `ScriptState.load`. Collective."""
        assert self._keeper.found is not None
        counters = parts["loop"].counters
        if at_batch and not counters.get("after_loop"):  # else the script has moved on since
            self._setup.restore_requires_grad(counters)
        self._state.load(self._keeper.found.path, parts, at_batch=at_batch)
        self._random.continue_from(parts["random"], self.samples)

    def _save(self, *, after_loop: bool = False, reached: Reached | None = None) -> None:
        """Start writing a checkpoint of the current state in the background. Collective."""
        parts = self._parts()  # first, since it ends the epochs that the loop has broken out of
        parts["loop"].counters["after_loop"] = after_loop
        self._saved, self._updated = self._place, False
        self._keeper.save(reached or self, parts, self._state.expectations(parts))

    def finish(self) -> None:
        """Checkpoint at the end of a loop or script, unless the run was stopped. Collective.

        Raises:
            WriteError: the checkpoint could not be written.
            NonFinite: the state holds inf or NaN.
        """
        if self._ended:
            return
        self._watchdog.enter("the end of the loop")
        if self._replicas is None:  # a rank that asks for another batch would wait forever
            self._looks.look(self._rounds, Maxima(_LOOP_ENDED))
        self._save_last(after_loop=True)

    def _save_last(self, *, after_loop: bool = False) -> None:
        """Checkpoint the current state if it changed, and wait until it is on disk. Collective."""
        self._watchdog.enter("checkpoint")
        if reduced := self._message.wait_maxima():
            self._reason = max(self._reason, int(reduced.stop_code))  # for the next loop
        self.lines.flush(self, self._last_lr)
        # Updates outside the tracked loops count too, but a complete run that is started again
        # would apply them a second time.
        repeats = self._complete and self.step > 0
        moved = self._saved != self._place or (self._updated and not repeats)
        steps, moves = zip(*self._comm.allgather_json((self.step, moved)), strict=True)
        progress = Stand(max(steps), self.samples, self.epoch)  # replicas may differ by some steps
        save = partial(self._save, after_loop=after_loop, reached=progress)
        self._keeper.save_last(progress, save, stopped=True, moved=any(moves))

    def _say(self, text: str) -> None:
        """Print and log a message on rank 0."""
        if self._comm.rank == 0:
            say(text)
            log.info("%s", text)
