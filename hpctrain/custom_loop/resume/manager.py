"""A loop of one's own that survives the cluster: it saves, stops in time, and goes on where it was.

Between two batches, when everything of the last one is done, all ranks look whether somebody wants
them to stop and whether a save is due. So what is saved is the same step on all ranks, and a
continued script finds its objects, its data and its random numbers as they were at that moment.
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
from hpctrain.errors import (
    EXIT_STOPPED,
    HpctrainError,
    UsageError,
    say,
)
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
"""Batches for which a save waits for the loader whose batch came first."""
_LOOP_ENDED = 100
"""Sent in place of a reason to stop by a rank whose loop has ended; greater than all reasons."""


class Tracking:
    """One script's run folder, checkpoints and reasons to stop. Collective to make, and to end.

    Args:
        comm: The ranks.
        models: Those of the script's doors.
        objects: What else is saved, by name: optimisers, schedulers, loaders, anything with a
            `state_dict`.
        meet: Called before each batch or step: all ranks come there, or none goes on.
        watchdog: The script's watchdog.
        out: As `track` takes it, or claimed.
        every, keep, walltime, ignore_warnings: As `track` takes them.
    """

    progress, done = 0.0, False
    """Unknown: the script decides when it ends."""

    def __init__(
        self,
        comm: Communicator,
        models: Sequence[Model | AttachedModel],
        objects: dict[str, Any],
        meet: Callable[[], object],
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
            raise UsageError(f"sync.track(keep={keep}): at least 1 checkpoint stays")
        config = CheckpointConfig(
            every_s=argument_seconds("sync.track(every=...)", every), keep=keep, on_error="continue"
        )
        limits = [one for one in (walltime, os.environ.get(WALLTIME)) if one is not None]
        walltime_s = min(
            (argument_seconds("sync.track(walltime=...)", one) for one in limits), default=None
        )
        seed = int(from_root(comm, torch.initial_seed() % 2**63, "the seed"))
        self._random = LoopRandomState(seed, comm)
        self._state = state = ScriptState(comm, models, objects, self._random, self.warnings)
        self._setup = ScriptSetup(state, self.warnings)
        self._accumulation = Accumulation(models)
        self._comm, self._models, self._meet = comm.duplicate(), models, meet
        self._watchdog = watchdog
        self._replicas, self._optimizers = state.replicas, state.optimizers
        self._message = StepMessage(comm.duplicate())
        self._looks = Looks(self._message, in_step=self._replicas is None)
        self._rounds, self._began_s, self._reason = 0, time.monotonic(), stop_request.NONE
        self.loaders = state.loaders
        self._loops = Loops(self.loaders.values())
        self._restored: dict[str, State] | None = None
        """The checkpoint, until it has been restored once more before the first batch."""
        self._has_warmed_up = False
        self._side: list[TrackedLoader] = []
        """Loaders that are read side by side, the one that was asked first in front."""
        self._behind = 0
        """Batches that others gave since that one was asked."""
        self._lr: Any = None
        """Step size of the first model's last update."""
        self._counts_epochs = False
        """Whether the outermost loop is one over `epochs`."""
        self._saved: object = None
        """What `_place` was at the last save."""
        self._updated = False
        """Whether an optimizer has made a step since the last save."""
        self._ended = False
        self._uneven = UnevenLoaders(self.loaders, self._comm)
        claim = out if isinstance(out, Claim) else Claim(comm, out)
        self._held = claim.held
        try:
            self._open(claim, config, walltime_s)
        except BaseException:
            self._held.close()
            raise
        others = [one for one in state.given.values() if hasattr(one, "param_groups")]
        self._given_optimizers = WeakSet([*self._optimizers, *others])
        self.omissions = Omissions(state, self.warnings)
        self._held.callback(self.omissions.close)
        self._held.callback(register_optimizer_step_post_hook(self._after_update).remove)
        for loader in self.loaders.values():
            loader.follow(partial(self.between, loader))
            self._held.callback(loader.follow, None)

    def count(self, end: int, *, stops: bool) -> Iterator[int]:
        """Collective. The numbers below `end` that are still to be done.

        Args:
            end: How many there are.
            stops: Whether the script may be stopped before each of them, also beside a loader.
        """
        self._counts_epochs |= not stops and not self._loops.depth
        for number in self._loops.count(end):
            if stops or not self.loaders or self._loops.was_idle:
                self.between()
            rounds = self._rounds
            try:
                yield number
            except GeneratorExit:
                exit_status.note_raised()
                raise
            if self.loaders and not stops:
                self._end_epoch(idle=rounds == self._rounds)
        if not self._loops.depth:
            self._meet()
            self.finish()

    def _end_epoch(self, *, idle: bool) -> None:
        """Local. An epoch in which no tracked loader was read counts as one step."""
        if idle and not self._loops.idle:
            self._say(
                "an epoch has not read the tracked loader, so the script saves and stops only "
                "between epochs. To stop inside an epoch, keep the DataLoader that was given to "
                "track instead of creating a new one"
            )
        if idle:
            self._restored = None  # the epoch has trained on it
        self._loops.idle += idle
        self._loops.was_idle = idle

    def between(self, loader: TrackedLoader | None = None) -> None:
        """Collective. Save if it is due and stop if asked to, where everything up to here is done.

        Args:
            loader: The one that is asked for its next batch; None: the loop begins a number.

        Raises:
            SystemExit: with code 75, on all ranks, once the checkpoint is on disk.
            WriteError: it could not be written.
            NonFinite: the state that was to be saved holds inf or NaN.
            UsageError: other ranks have no batch left, or have left their loop.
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
        said = Maxima(code, saves, time.monotonic() - self._began_s)
        heard = self._looks.look(self._rounds, said)
        self._watchdog.enter("the loop")
        if heard and heard.stop_code == _LOOP_ENDED:
            raise UsageError(
                f"this rank asks for a batch after step {self.step}, and another rank has left its "
                "loop. All ranks must make the same number of steps: decide on early stopping by "
                "track.mean(x) or track.broadcast(x)"
            )
        if heard:
            self._keeper.advance(self, heard.saves)
            self._reason = int(heard.stop_code)
        first = next(iter(self.loaders.values()), None)
        epoch = self._loops.first * self._counts_epochs, 0 if first is None else first.passes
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
        """Local. What a line of the record says of the models."""
        fields: dict[str, Any] = {}
        for model in reversed(self._models):
            fields |= model.tally()
        return fields

    def was_complete(self, error: BaseException) -> bool:
        """Local. Whether a script fails that was complete before, and is started once more.

        Its loops give it nothing, and what stands behind them may need what is only made in them.
        """
        ours = isinstance(error, HpctrainError) or not isinstance(error, Exception)
        if not self._complete or self._loops.gives or ours:
            return False
        self._say(
            f"the run was complete before. What stands behind its loop ended where it lacks what "
            f"the loop makes: {type(error).__name__}: {error}"
        )
        return True

    def _stop(self) -> NoReturn:
        """Collective. Save, and end the script on all ranks.

        Raises:
            SystemExit: with code 75.
            WriteError: the checkpoint could not be written.
        """
        self._save_last()
        self._say(
            f"stopped after step {self.step} by {stop_request.describe(self._reason)}; its checkpoint is "
            f"good: the same command goes on from there"
        )
        self.end(EXIT_STOPPED)
        self._comm.barrier()  # launchers kill the others when the first rank has left
        self._watchdog.close()
        raise SystemExit(EXIT_STOPPED)

    def _warm_up(self) -> None:
        """After the first update, look for omissions and reserve the snapshot's memory. Local."""
        self._has_warmed_up = True
        self.omissions.after_first_update()
        if self._keeper.saves.phase == "idle":
            self._keeper.saves.reserve(self._state.large_parts())

    def _can_save(self, begins_step: bool) -> bool:
        """Return whether a resume could continue exactly from here, or time is up. Collective.

        Args:
            begins_step: Whether this rank's loop is about to begin a step.
        """
        accumulation, keeper = self._accumulation, self._keeper
        accumulates = begins_step and accumulation.is_under_way()
        is_urgent = accumulation.cannot_wait(self._reason, keeper.stop, keeper.saves.save_s)
        told = self._comm.allgather_json([begins_step, accumulates, is_urgent])
        begins, waits, urgent = zip(*told, strict=True)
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
        """Local. Whether a round of the loop begins with this loader's batch.

        Of loaders that are read side by side, or one inside the other, it does with that of the one
        that was asked first; not when it has no more: what stands behind the loop belongs to the
        last batch, and the others' passes are about to be left.
        """
        side = [one for one in self._side if one.is_read or one is loader]
        if loader not in side:
            side.append(loader)
        loader.counts &= side[0] is loader
        self._behind = 0 if side[0] is loader else self._behind + 1
        self._side = side = side if self._behind <= _STANDS_STILL else [loader]
        return side[0] is loader and not loader.at_end

    def end(self, code: int) -> None:
        """Write how the script ended, and release the run folder; the first call counts. Local."""
        if self._ended:
            return
        self._ended = True
        self._keeper.journal.end(self, code)
        self._held.close()

    def cut_short(self, code: int) -> None:
        """All ranks are about to be ended with this exit code; say so on disk. Local."""
        self._keeper.journal.cut_short(self, code)
        self.end(code)

    def _after_update(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        """Hook of any optimizer's step."""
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
        """Batches done over all starts, or without a loader numbers counted. Local."""
        if not self.loaders:
            return self._loops.done
        return sum(loader.batches for loader in self.loaders.values()) + self._loops.idle

    @property
    def _place(self) -> object:
        """Differs wherever a continued script would go on elsewhere."""
        loaders = [(loader.passes, loader.batches) for loader in self.loaders.values()]
        return self._loops.state(), loaders

    @property
    def samples(self) -> int:
        """Of all ranks, over all starts. Local."""
        return sum(loader.samples for loader in self.loaders.values())

    @property
    def epoch(self) -> float:
        """Passes over the first loader, with fraction; 0 where nobody counts epochs. Local."""
        loader = next(iter(self.loaders.values()), None)
        if loader is None:
            return float(self._loops.first) if self._counts_epochs else 0.0
        return loader.passes + (loader.batch / loader.length if loader.length else 0.0)

    def _open(self, claim: Claim, config: CheckpointConfig, walltime_s: float | None) -> None:
        comm, held, claimed_run = self._comm, self._held, claim.run
        status = read_status(claimed_run.folder.path) if comm.rank == 0 else None
        self._complete = bool(
            comm.broadcast_json(status is not None and status.state == "complete")
        )
        self._keeper = keeper = Keeper(comm, claimed_run, config, walltime_s, held, self._watchdog)
        self.warnings.open(claimed_run.folder.path)
        for loader in self.loaders.values():
            loader.warn = self.warnings.warn
        own = self._parts()  # also refuses at once what could not be saved later
        may_recover = any(model.may_recover for model in self._models)
        keeper.require_finite(own, self._state.trained, may_recover=may_recover)
        if found := keeper.found:
            stored = restore.load_counters(found.path)
            wanted = self._state.wanted(found.path, stored, own)
            large = {*self._state.modules, *self._state.kept} - self.loaders.keys()
            self._restored = keeper.restored(wanted, lazy=large)
            self._setup.resume(stored["loop"].counters)
            self._load(self._restored, at_batch=False)
            self._loops.load_state(self._restored["loop"])
            self._saved = self._place
            for one in self._optimizers:
                # Else schedulers warn, where a continued epoch has no batch left before their step.
                torch_compat.mark_stepped(one)
        if comm.rank == 0:
            keeper.open_record(RecordConfig(), Progress(None, "none"), self.step, plans=False)
            facts = {"script": claim.script, "exchange": [m.algorithm for m in self._models]}
            claimed_run.folder.begin(None, environment.collect(comm.topology, facts))
            if found:
                keeper.journal.resume(self, found, "", ())
        every = RecordConfig().every_steps if self._replicas is None else EVERY
        on_gpu = self._state.gpu is not None
        self.lines = MetricLogger(
            comm,
            keeper.journal,
            every,
            self._own_fields,
            self,
            in_step=self._replicas is None,
            on_gpu=any(comm.allgather_json(on_gpu)),
        )
        self._say(f"{claimed_run.note}{f' after step {self.step}' if found else ''}")

    def _parts(self) -> dict[str, State]:
        for loader in self.loaders.values():
            loader.end_left_pass()
            loader.in_use = loader.is_read and loader not in self._side
        loop = self._loops.state()
        parts = self._state.parts() | {"random": self._random.state(), "loop": loop}
        loop.counters |= self._setup.counters()
        return parts

    def _load(self, parts: dict[str, State], *, at_batch: bool) -> None:
        """Restore models, objects and random generators; see `ScriptState.load`. Collective."""
        assert self._keeper.found is not None
        counters = parts["loop"].counters
        if at_batch and not counters.get("after_loop"):  # else the script has moved on since
            self._setup.restore_requires_grad(counters)
        self._state.load(self._keeper.found.path, parts, at_batch=at_batch)
        self._random.continue_from(parts["random"], self.samples)

    def _save(self, *, after_loop: bool = False, reached: Reached | None = None) -> None:
        """Start a save of all that is done up to here. Collective."""
        parts = self._parts()  # which ends passes that the loop has left
        parts["loop"].counters["after_loop"] = after_loop
        self._saved, self._updated = self._place, False
        self._keeper.save(reached or self, parts, self._state.expectations(parts))

    def finish(self) -> None:
        """Collective. Save at the end of a loop or of the script, unless the run was stopped.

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
        """Collective. What is done up to here is on disk when this returns."""
        self._watchdog.enter("checkpoint")
        if heard := self._message.wait_maxima():
            self._reason = max(self._reason, int(heard.stop_code))  # for the next loop
        self.lines.flush(self, self._last_lr)
        # Updates outside the tracked loops count too, but a complete run that is started again
        # would apply them a second time.
        repeats = self._complete and self.step > 0
        moved = self._saved != self._place or (self._updated and not repeats)
        steps, moves = zip(*self._comm.allgather_json((self.step, moved)), strict=True)
        reached = Stand(max(steps), self.samples, self.epoch)  # replicas may differ by some steps
        save = partial(self._save, after_loop=after_loop, reached=reached)
        self._keeper.save_last(reached, save, stopped=True, moved=any(moves))

    def _say(self, text: str) -> None:
        if self._comm.rank == 0:
            say(text)
            log.info("%s", text)
