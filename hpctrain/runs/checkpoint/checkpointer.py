"""Checkpoints written in the background, agreed on without a single message of their own.

The state machine, equal on all ranks because it moves on reduced numbers only:

    idle --save()--> writing --all done--> committing --rank 0 done--> idle   (SaveOutcome ok)
                        |                      |
                        +-- failed on any rank +--> discarding --> idle       (SaveOutcome not ok)

save() copies this rank's tensors to host memory (the stall) and starts a thread that writes its
files into a temporary folder, unless the copy holds inf or NaN. Committing is rank 0's thread:
manifest, rename, prune. Discarding is rank 0's thread too: the temporary folder goes, older
checkpoints were never touched. Threads touch no MPI: `numbers()` says how far this rank is, the
loop puts that into its control all-reduce (a maximum, any number of steps late) and hands the
result to `advance()`.
"""

from __future__ import annotations

import json
import logging
import math
import os
import shutil
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import numpy as np

from hpctrain.clock import Every
from hpctrain.errors import HpctrainError, NonFinite, WriteError
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.checkpoint.atomic_io import NO_ROOM
from hpctrain.runs.checkpoint.background_tasks import DIVERGED, Jobs
from hpctrain.runs.checkpoint.non_finite_check import FiniteCheck
from hpctrain.runs.checkpoint.snapshot import Snapshot, SnapshotMemory, write_files
from hpctrain.runs.config import CheckpointConfig
from hpctrain.state import State

log = logging.getLogger(__name__)

SavePhase = Literal["idle", "writing", "committing", "discarding"]

N_NUMBERS = 3
"""Length of `Checkpointer.numbers()`."""

_BY_ITSELF_S = 600.0
_VISIBLE_WITHIN_S = 60.0
_NO_ROOM = {os.strerror(number) for number in NO_ROOM}


@dataclass(frozen=True)
class SaveOutcome:
    """How a save ended; equal on all ranks but for the times and bytes, which are this rank's."""

    step: int
    ok: bool
    stall_s: float
    """How long training stood still for the copy to host memory."""
    save_s: float
    """From the copy to the moment all ranks knew that the checkpoint was complete."""
    bytes_written: int
    reason: str = ""
    """Why it failed, e.g. "rank 3: No space left on device"."""
    diverged: bool = False
    """Whether it failed because the state holds inf or NaN."""


class Checkpointer:
    """Saves the states of a run's parts; see the module's docstring for the protocol.

    Args:
        folder: the `checkpoints` folder of the run.
        attempt: of the run folder, equal on all ranks.
        saved_step: the step just resumed from (already on disk), None for a fresh run.
        refused: names of the checkpoints that `manifest.latest` passed over (rank 0).
    """

    def __init__(
        self,
        folder: Path,
        config: CheckpointConfig,
        *,
        rank: int,
        size: int,
        attempt: int,
        saved_step: int | None = None,
        refused: Sequence[str] = (),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.folder = folder
        self.config = config
        self.rank = rank
        self.size = size
        self.attempt = attempt
        self.phase: SavePhase = "idle"
        self.saved_step = saved_step
        """Step of the newest checkpoint known to be good."""
        self.save_s = 0.0
        """Longest save so far, from copy to commit, for the deadline's budget; 0 before any."""
        self.last: SaveOutcome | None = None
        self.before_change: Callable[[], None] = lambda: None
        """Called on rank 0 before checkpoints appear or go; raises if they must not. An OSError
        keeps none from going: what found no room may find it then."""
        self.finite_check: FiniteCheck | None = None
        """Keeps a state with inf or NaN from being saved."""
        self.may_recover = False
        """Whether training continues after such a state, as when a leader restores a replica."""
        self._diverged = False
        self._diverged_key: str | None = None
        self._refused = frozenset(refused)
        self._clock = clock
        self._host = SnapshotMemory(rank, size)
        self._jobs = Jobs(rank)
        self._saves = 0
        self._overdue = False
        self._by_step = Every(config.every_steps)
        self._by_step.due(saved_step or 0)
        self._every_s = config.every_s or (math.inf if config.every_steps else _BY_ITSELF_S)
        self._last_save_s = clock()
        self._wanted = 0.0
        self._failure = ""
        self._last_saves = 0
        """Those made since the run's last step."""
        self._step = 0
        self._started_s = 0.0
        self._stall_s = 0.0
        self._bytes = 0

    def reserve(self, parts: dict[str, State]) -> None:
        """Allocate the host memory for `parts` now, or the first save stalls longer. Local."""
        self._host.take(0, parts)

    def numbers(self) -> list[float]:
        """This rank's progress, N_NUMBERS float64 to be max-reduced over the ranks. Local."""
        due = self.rank == 0 and self._clock() - self._last_save_s >= self._every_s
        return [*self._jobs.numbers(), float(self._saves + 1) if due else 0.0]

    def advance(self, reduced: Sequence[float]) -> SaveOutcome | None:
        """Move on by the reduced numbers. Local; the same result on all ranks in the same step.

        Returns:
            How a save ended, in the step in which all ranks learn it; else None.

        Raises:
            WriteError: on all ranks alike, when a save failed and `on_error` is "stop".
            NonFinite: on all ranks alike, when the state held inf or NaN.
        """
        outcome = self._advance(reduced)
        if outcome and not outcome.ok:
            ends = not self.may_recover if outcome.diverged else self.config.on_error == "stop"
            if ends:
                raise self._error(outcome)
        return outcome

    def due(self, step: int) -> bool:
        """Whether to save after `step`. Local; the same on all ranks. Ask once per step.

        A save that comes due while the previous one is under way is made as soon as that has ended.
        """
        if self._by_step.due(step) or self._wanted == self._saves + 1:
            if self.phase != "idle" and not self._overdue:
                log.info("checkpoint of step %d waits: step %d is under way", step, self._step)
            self._overdue = True
        return self._overdue and self.phase == "idle"

    def save(
        self, step: int, parts: dict[str, State], additions: Callable[[], dict[str, State]] = dict
    ) -> float:
        """Copy `parts` and start writing; returns the stall in seconds. Local, on all ranks alike.

        The arguments are those of `SnapshotMemory.take`.

        Raises:
            ValueError: a tensor or counter that cannot be stored (a defect of its component).
        """
        assert self.phase == "idle", f"save at step {step} while {self.phase} step {self._step}"
        self._started_s = self._clock()
        snapshot = self._host.take(step, parts, additions)
        self._step, self._bytes = step, snapshot.nbytes
        self._saves += 1
        self._overdue = False
        self._last_save_s = self._started_s
        self._failure, self._diverged, self._diverged_key = "", False, None
        self._begin("writing", lambda: self._write(snapshot))
        self._stall_s = self._clock() - self._started_s
        return self._stall_s

    def drain(self, reduce_max: Callable[[np.ndarray], None]) -> SaveOutcome | None:
        """Collective. Wait for the save under way, if any; its outcome. Never raises for a failure.

        Args:
            reduce_max: in-place blocking maximum over the ranks of a float64 vector.
        """
        outcome = None
        while self.phase != "idle":
            self._jobs.join()
            vector = np.array(self.numbers())
            reduce_max(vector)
            outcome = self._advance(vector.tolist())
        return outcome

    def due_at_end(self, step: int, *, stopped: bool, moved: bool = False) -> bool:
        """Whether a run that ends after `step` has to save. Local; the same on all ranks.

        It does if it was `stopped` early, if `at_end` is set, if the save before failed, or if one
        still waits for its turn. Ask again after the save: one that found no room is made once
        more, and the checkpoints that it replaces have gone before it. With `moved` something has
        changed since the last save that no step counts.
        """
        if moved:
            self._last_saves = 1
            return True
        missing = self._overdue or (self.last is not None and not self.last.ok)
        wanted = (stopped or self.config.at_end or missing) and self.saved_step != step
        due = wanted and self._last_saves < (2 if self._lacks_room else 1)
        self._last_saves += due
        return due

    def require_last(self) -> None:
        """Refuse to end a run whose last save failed, whatever `on_error` says. Local.

        Raises:
            WriteError: on all ranks alike; names the step that is good on disk.
            NonFinite: likewise, if the state held inf or NaN.
        """
        if self.last is not None and not self.last.ok:
            raise self._error(self.last)

    @property
    def on_disk(self) -> str:
        """What a run could continue from, in words."""
        if self.saved_step is None:
            return "No checkpoint is on disk"
        return f"The checkpoint of step {self.saved_step} is good on disk"

    def _advance(self, reduced: Sequence[float]) -> SaveOutcome | None:
        progress, failed, self._wanted = reduced
        if self.phase == "idle" or not self._jobs.ended(progress):
            return None
        if self.phase == "discarding":
            return self._end(ok=False)
        self._failure = self._jobs.failure(failed)
        if self._jobs.error_number(failed) == DIVERGED:
            where = self._diverged_key or f"see the log of {self._failure.partition(':')[0]}"
            self._failure, self._diverged = f"inf or NaN in the state ({where})", True
        if self._failure:
            self._begin("discarding", self._discard if self.rank == 0 else None)
            return None
        if self.phase == "writing":
            self._begin("committing", self._commit if self.rank == 0 else None)
            return None
        return self._end(ok=True)

    def _begin(self, phase: SavePhase, work: Callable[[], None] | None) -> None:
        self.phase = phase
        self._jobs.begin(f"{phase} the checkpoint of step {self._step}", work)

    def _end(self, ok: bool) -> SaveOutcome:
        self.phase = "idle"
        save_s = self._clock() - self._started_s
        self.save_s = max(self.save_s, save_s)
        if ok:
            self.saved_step = self._step
        self.last = SaveOutcome(
            self._step, ok, self._stall_s, save_s, self._bytes, self._failure, self._diverged
        )
        return self.last

    @property
    def _temporary(self) -> Path:
        return self.folder / f"{manifest.folder_name(self._step)}.tmp-{self.attempt}"

    def _write(self, snapshot: Snapshot) -> None:
        tensors = snapshot.replicated | snapshot.own
        if self.finite_check and (key := self.finite_check.first_diverged(tensors)):
            self._diverged_key = key
            log.info("step %d is not saved: %s holds inf or NaN", snapshot.step, key)
            raise OSError(DIVERGED, key)
        write_files(snapshot, self._temporary)

    def _commit(self) -> None:
        files: dict[str, Any] = {}
        for rank in range(self.size):
            path = self._temporary / f"{manifest.rank_name(rank)}.json"
            _wait_until_visible(path)
            files |= json.loads(path.read_bytes())["files"]
            files[path.name] = manifest.fingerprint(path)
        for name, stated in files.items():
            found_bytes = (self._temporary / name).stat().st_size
            if found_bytes != stated["bytes"]:
                raise OSError(f"{name} has {found_bytes} bytes; {stated['bytes']} were written")
        manifest.write_manifest(self._temporary, self._step, self.size, files)
        self.before_change()
        manifest.publish(self._temporary, self._step, self.attempt)
        try:
            self._prune(self.config.keep)
        except OSError as error:
            # The new checkpoint is complete; too many old ones are no reason to call it failed.
            log.warning("an old checkpoint could not be deleted: %s", error)

    def _discard(self) -> None:
        shutil.rmtree(self._temporary, ignore_errors=True)
        if self._last_saves and self._lacks_room:
            self._prune(self.config.keep - 1)

    def _prune(self, keep: int) -> None:
        with suppress(OSError):
            self.before_change()
        manifest.prune(self.folder, keep, self.attempt, self._refused)

    @property
    def _lacks_room(self) -> bool:
        return self._failure.partition(": ")[2] in _NO_ROOM

    def _error(self, outcome: SaveOutcome) -> HpctrainError:
        if outcome.diverged:
            return NonFinite(
                f"step {outcome.step} was not saved: {outcome.reason}. {self.on_disk}. Lower the "
                "learning rate, clip the gradients or check the data before you start the run again"
            )
        return WriteError(
            f"the checkpoint of step {outcome.step} could not be written to {self.folder}: "
            f"{outcome.reason}. {self.on_disk}, and what was trained since is lost. Free space or "
            "correct the permissions, then run the same command again with --resume auto"
        )


def _wait_until_visible(path: Path) -> None:
    # Another node's file is on disk before its rank says so, but NFS may show it seconds later.
    until = time.monotonic() + _VISIBLE_WITHIN_S
    while not path.exists() and time.monotonic() < until:
        time.sleep(0.2)
