"""What every door into a loop of one's own has: values over ranks, saves, the record, the end."""

from __future__ import annotations

import atexit
import logging
import os
import random
import sys
from collections.abc import Callable, Collection, Iterator
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakMethod

from torch import nn

from hpctrain.custom_loop import exit_status
from hpctrain.custom_loop.collectives import from_root, give_state, mean_over, sum_over
from hpctrain.custom_loop.dist_info import all_ranks
from hpctrain.custom_loop.grad_sync.backward_hooks import At
from hpctrain.custom_loop.grad_sync.reducer import AttachedModel
from hpctrain.custom_loop.tracked_model import Model
from hpctrain.custom_loop.watchdog import ScriptWatchdog
from hpctrain.errors import EXIT_COMPLETE, HpctrainError, UsageError, say
from hpctrain.transport.abort import AbortGuard, exit_code_of
from hpctrain.transport.communicator import Communicator
from hpctrain.units import argument_seconds

if TYPE_CHECKING:
    from typing_extensions import Self

    from hpctrain.custom_loop.resume.manager import Tracking

log = logging.getLogger(__name__)


class Door:
    """A model in a loop of one's own; `attach`, `reconcile` and `track` return one each.

    By itself it leaves the gradients to the script, as for `track`. It ends with `join`, with the
    `with` block, or with the script.

    Args:
        comm: The ranks, as `ranks_for` gives them.
        model: The model and its optimizer.
    """

    def __init__(self, comm: Communicator, model: Model | AttachedModel) -> None:
        self.rank, self.size = comm.rank, comm.size
        self.has_samples = True
        """Whether this rank has a share of the batch that `hpctrain.share` gave last."""
        self._comm, self._left = comm, False
        self._is_joined = False
        self.model = model
        self._script = script_on(comm)
        self._script.doors.append(self)
        self.watchdog = self._script.start_watchdog(comm)
        if self._script.guard:
            exit_status.watch()
            atexit.register(self._at_exit)

    def _come(self, at: At) -> None:
        """Collective. All ranks are about to come to this place, or none goes on."""
        tracking = self._script.tracking
        self.watchdog.beat(tracking.step if tracking else 0, at.words)

    def _wait_for_all(self) -> None:
        """Collective. Called when this rank has finished its training, before the last save."""
        self._come(At.LEAVING)

    def _end(self, *, together: bool) -> None:
        """Leave the loop; collective with `together`: then all ranks have the same model."""
        self.model.close(together=together)

    def mean(self, value: Any, samples: float = 1.0) -> Any:
        """Collective. The mean over ranks of a number, NumPy array or tensor; `samples` weigh.

        A module, such as averaged weights, takes the mean of what the ranks have, and is returned.
        """
        self._come(At.VALUE)
        if not isinstance(value, nn.Module):
            return mean_over(self._comm, value, samples)
        for tensor in value.state_dict().values():
            if tensor.is_floating_point() or tensor.is_complex():
                tensor.copy_(mean_over(self._comm, tensor, samples))
        return value

    def sum(self, value: Any) -> Any:
        """Collective. The sum over ranks of a number, NumPy array or tensor; booleans count."""
        self._come(At.VALUE)
        return sum_over(self._comm, value)

    def broadcast(self, value: Any) -> Any:
        """Collective. Rank 0's value on every rank.

        Args:
            value: Numbers, text, tensors, lists and dictionaries of these; or an object with
                `state_dict()`, which takes rank 0's state and is returned.
        """
        self._come(At.VALUE)
        if not hasattr(value, "state_dict"):
            return from_root(self._comm, value, "the value")
        state = from_root(self._comm, value.state_dict(), type(value).__name__)
        if self.rank != 0:
            give_state(value, state)
        return value

    def track(
        self,
        *,
        out: str | os.PathLike[str] | None = None,
        every: str | float = "10m",
        keep: int = 2,
        walltime: str | float | None = None,
        abort_s: str | float | None = None,
        ignore_warnings: Collection[str] | bool = False,
        **objects: Any,
    ) -> None:
        """Collective. From now on the script saves, stops in time, and goes on where it was.

        It does so between two batches of a tracked loader, or before a number of `steps`. The
        models of all doors on these ranks and their optimizers are saved in any case. What it takes
        is described in help(hpctrain.track).

        Raises:
            UsageError: an object cannot be saved, or another job has the folder.
        """
        drawn = random.getstate()  # rich draws from there when it is loaded
        from hpctrain.custom_loop.resume.manager import Tracking

        random.setstate(drawn)
        if self._script.tracking:
            raise UsageError(
                "sync.track was called already. Give it all objects at once; where a script trains "
                "several times, call sync.join() at the end of each training"
            )
        self.watchdog.set_limits(abort_s=argument_seconds("sync.track(abort_s=...)", abort_s))
        tracking = Tracking(
            self._comm,
            [door.model for door in self._script.doors],
            objects,
            lambda: self._come(At.NEXT),
            self.watchdog,
            out=out,
            every=every,
            keep=keep,
            walltime=walltime,
            ignore_warnings=ignore_warnings,
        )
        self._script.tracking = tracking
        if guard := self._script.guard:
            done = WeakMethod(tracking.was_complete)  # the guard lives as long as the process
            guard.is_no_failure = lambda error: (ask := done()) is not None and ask(error)

    def record(self, *, samples: float = 1.0, **values: Any) -> None:
        """Local. Numbers of this step for `hpctrain status`, `watch` and `report`.

        Any rank may call it, any number of times, also in an evaluation: it sends nothing and waits
        for nobody. A value that is recorded at every step is averaged over the steps of a line of
        metrics.jsonl; any other value appears at its own step. No line spans two epochs.

        Args:
            samples: Their weight in the mean.
            **values: By any name, numbers or tensors of one element; `loss` and `accuracy` (a
                fraction) have columns of their own. Beyond 10,000 names, or 500 characters in a
                name, a value is left out with a warning.

        Raises:
            UsageError: there is no run folder yet, or a value is something else.
        """
        if self._script.tracking is None:
            raise UsageError(
                "record writes into the run folder, and this training has none: call sync.track() "
                "before the loop, or hpctrain.track(model, optimizer)"
            )
        self._script.tracking.lines.add(values, samples)

    def epochs(self, count: int) -> Iterator[int]:
        """Collective. The numbers of the epochs still to be done, below `count`."""
        tracking = self._script.tracking
        yield from tracking.count(count, stops=False) if tracking else range(count)

    def steps(self, count: int) -> Iterator[int]:
        """Collective. As `epochs`, for loops without a tracked loader: stops between two numbers.

        A batch fetched ahead is lost there: fetch it in the number in which it is used.
        """
        tracking = self._script.tracking
        if tracking is None:
            return iter(range(count))
        from hpctrain.custom_loop.resume.carried_state_check import noting_held_over

        numbers = tracking.count(count, stops=True)
        if self.rank:
            return numbers
        return noting_held_over(numbers, sys._getframe(1), tracking.warnings.warn)

    def join(self) -> None:
        """Collective. End the training: save it, and make the model equal on all ranks.

        A rank that has fewer batches than others comes here first.

        Raises:
            NonFinite: the model or the optimizer holds inf or NaN, or a GPU has skipped the last
                update because of it.
            WriteError: the last checkpoint could not be written.
        """
        if self._left or self._is_joined:
            return
        error = sys.exc_info()[1]
        may_fail = error is not None and not isinstance(error, (StopIteration, SystemExit))
        if self._script.guard and self._script.tracking and (may_fail or exit_status.noted()):
            # Called from a `finally` or `except` block. Whether the run is complete shows when the
            # script ends or begins its next training; saving now would mark its loops as done.
            self._wait_for_all()
            self._end(together=True)
            self._is_joined = True
        else:
            self._complete()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._left:
            return
        code = EXIT_COMPLETE if error is None else exit_code_of(error)
        if code == EXIT_COMPLETE:
            self._complete()
            return
        if isinstance(error, SystemExit):
            self._end_others(code)
        self._leave(code, together=False)

    def _at_exit(self) -> None:
        """Collective. Join for a script that did not; one that fails ends all ranks."""
        if code := exit_status.noted():
            self._end_others(code)
            self._leave(code, together=False)
            return
        try:
            self._complete()
        except Exception as error:  # Python would print it, and exit with 0
            if self.rank == 0 and not isinstance(error, HpctrainError):
                say(
                    "the checkpoint at the end of the script failed. If saving needs something "
                    "that the script has ended, such as its process group, call join() before that"
                )
            assert self._script.guard is not None
            self._script.guard.abort_for(error)

    def _complete(self) -> None:
        """Collective. End after a complete training; the last door of a script saves it."""
        script = self._script
        try:
            if not self._is_joined:
                self._wait_for_all()
            if script.tracking and script.doors == [self]:
                script.tracking.finish()
        except Exception as error:
            log.info("%s: %s", type(error).__name__, error)
            self._leave(exit_code_of(error), together=False)
            raise
        self._leave(EXIT_COMPLETE, together=True)

    def _leave(self, code: int, *, together: bool) -> None:
        """As `_end`. The last door that closes ends the tracking."""
        if not self._is_joined:
            self._end(together=together)
        self._left = True
        atexit.unregister(self._at_exit)
        self._script.doors.remove(self)
        if code or not self._script.doors:
            self._script.end(code)

    def _end_others(self, code: int) -> None:
        """Local. They would wait for this rank, or train on without it."""
        if self._script.guard:
            self._script.guard.leave(code)


class Script:
    """The doors that a script has opened on these ranks, and the tracking that they share."""

    def __init__(self) -> None:
        self.doors: list[Door] = []
        self.tracking: Tracking | None = None
        self.guard: AbortGuard | None = None
        """Ends all ranks, where these are all that the launcher started."""
        self._watchdog: ScriptWatchdog | None = None

    def start_watchdog(self, comm: Communicator) -> ScriptWatchdog:
        """Return the watchdog that all doors share; the first call starts it. Collective."""
        if self._watchdog is None:
            if self.guard:
                from hpctrain.transport import mpi

                mpi.begin_training()
            abort: Callable[[int], object] = os._exit
            self._watchdog = ScriptWatchdog(comm, self.guard.abort if self.guard else abort)
            if self.guard and self._watchdog.note and comm.size > 1 and comm.rank == 0:
                say(self._watchdog.note)
        return self._watchdog

    def beat(self, step: int, phase: str) -> None:
        """Report to the watchdog where the loop is. Local."""
        if self._watchdog:
            self._watchdog.beat(step, phase)

    def end(self, code: int) -> None:
        """End the tracking, if any, and the watchdog; collective where the code is 0."""
        if self.tracking:
            self.tracking.end(code)
            self.tracking = None
        if self._watchdog:
            self._watchdog.silence() if code else self._watchdog.close()
            self._watchdog = None

    def cut_short(self, code: int) -> None:
        """This rank is about to end all. Local."""
        if self.tracking:
            self.tracking.cut_short(code)


_SCRIPTS: WeakKeyDictionary[Communicator, Script] = WeakKeyDictionary()


def script_on(comm: Communicator) -> Script:
    """Local. What the script of this process does on these ranks."""
    return _SCRIPTS.setdefault(comm, Script())


def ranks_for(comm: Communicator | None) -> Communicator:
    """Collective. The ranks of a door: these, or all that the launcher started."""
    if comm is not None:
        return comm
    comm = all_ranks()
    script = script_on(comm)
    if script.guard is None:
        from hpctrain.transport import mpi

        script.guard = mpi.guard()
        script.guard.before_abort.append(script.cut_short)
    return comm


def finish_joined(comm: Communicator) -> None:
    """Complete the trainings that were joined while an exception was being handled. Collective.

    The script is beginning another training, so it has caught that exception.
    """
    for door in [door for door in script_on(comm).doors if door._is_joined]:
        door._complete()
