"""Asynchronous checkpointing, coordinated through the training loop's control all-reduce.

The state machine is identical on all ranks, because it moves only on all-reduced values:

    idle --save()--> writing --all done--> committing --rank 0 done--> idle   (result ok)
                        |                      |
                        +-- failed on any rank +--> discarding --> idle       (result not ok)

`save()` copies this rank's tensors to host memory, which stalls training, and starts a thread that
writes its files to a temporary folder, and fails if the copy has inf or NaN. To commit, a thread on
rank 0 writes the manifest, renames the folder and prunes old checkpoints. To discard, it deletes
the temporary folder; older checkpoints are untouched. The threads make no MPI calls: the loop adds
`status_for_allreduce()` to its control all-reduce (a maximum, which may arrive any number of steps
late) and passes the result to `update_save_state()`.
"""

from __future__ import annotations

import errno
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

from hpctrain.clock import IntervalTrigger
from hpctrain.errors import HpctrainError, NonFinite, TransientIOError, WriteTimeoutError
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.checkpoint.atomic_io import DISK_FULL_ERRNOS, write_error_class
from hpctrain.runs.checkpoint.background_tasks import (
    NON_FINITE_ERRNO,
    CheckpointTaskRunner,
    run_in_background,
)
from hpctrain.runs.checkpoint.non_finite_check import NonFiniteCheck
from hpctrain.runs.checkpoint.snapshot import (
    CheckpointHostBuffers,
    CheckpointSnapshot,
    write_snapshot,
)
from hpctrain.runs.config import CheckpointConfig
from hpctrain.state import State

log = logging.getLogger(__name__)

SavePhase = Literal["idle", "writing", "committing", "discarding"]

_DEFAULT_INTERVAL_S = 600.0
_VISIBILITY_TIMEOUT_S = 60.0
_RETRY_WAIT_S = 5.0
"""The pause before a final checkpoint is retried. A quota counts deleted files for a while."""
_DISK_FULL_MESSAGES = {os.strerror(number) for number in DISK_FULL_ERRNOS}


@dataclass(frozen=True)
class CheckpointSaveResult:
    """The result of writing one checkpoint. Identical on all ranks, except for times and bytes."""

    step: int
    ok: bool
    stall_s: float
    """The time for which training was blocked by the copy to host memory."""
    save_s: float
    """The time from the copy until all ranks knew that the checkpoint was complete."""
    bytes_written: int
    reason: str = ""
    """The cause of a failure, such as "rank 3: No space left on device"."""
    diverged: bool = False
    """True if the checkpoint failed because the state contains inf or NaN."""


class Checkpointer:
    """Writes checkpoints in background threads, and commits each once all ranks have finished.

    The module's docstring describes the protocol.

    Args:
        folder: The run's `checkpoints` folder.
        attempt: The run's attempt number, identical on all ranks.
        saved_step: The step that the run resumed from (already on disk), or None for a new run.
        refused: The names of the checkpoints that `find_latest_checkpoint` rejected (rank 0).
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
    ) -> None:
        self.folder = folder
        self.config = config
        self.rank = rank
        self.size = size
        self.attempt = attempt
        self.phase: SavePhase = "idle"
        self.saved_step = saved_step
        """The step of the newest checkpoint that is known to be valid."""
        self.save_s = 0.0
        """The longest time from copy to commit so far, or 0. Used to stop before a time limit."""
        self.last_outcome: CheckpointSaveResult | None = None
        self.before_change: Callable[[], None] = lambda: None
        """Called on rank 0 before a checkpoint is published or deleted; raises to prevent that. An
        OSError does not prevent a deletion, which may free the space that was missing.
        """
        self.finite_check: NonFiniteCheck | None = None
        """Prevents a state with inf or NaN from being saved."""
        self.may_recover = False
        """True if training continues after inf or NaN, for example because a diverged model replica
        is reset to the best one (the leader).
        """
        self.withholds_saves = False
        """True if new checkpoints have a provisional name until `publish_checkpoint`."""
        self.is_withheld = False
        """True if the latest checkpoint was started with `withholds_saves`."""
        self._diverged = False
        self._diverged_key: str | None = None
        self._refused = frozenset(refused)
        self._snapshot_memory = CheckpointHostBuffers(rank, size)
        self._tasks = CheckpointTaskRunner(rank)
        self._n_started = 0
        self._overdue = False
        self._step_trigger = IntervalTrigger(config.every_steps)
        # Advance the trigger, so that it does not fire for the steps before a resume.
        self._step_trigger.should_fire(saved_step or 0)
        default_interval_s = math.inf if config.every_steps else _DEFAULT_INTERVAL_S
        self._every_s = config.every_s or default_interval_s
        self._last_save_s = time.monotonic()
        self._requested_save = 0.0
        """The number of the save that rank 0's timer asks for, or 0. Unlike a flag, a number that
        arrives late cannot start a second save.
        """
        self._failure = ""
        self._n_final_saves = 0
        """The number of checkpoints attempted since the run's last step."""
        self._failure_errno = 0
        self._step = 0
        self._started_s = 0.0
        self._stall_s = 0.0
        self._bytes = 0

    def preallocate_host_buffers(self, parts: dict[str, State]) -> None:
        """Allocate the host buffers for checkpoints now, so the first save stalls less. Local."""
        self._snapshot_memory.take_snapshot(0, parts)

    def release_host_buffers(self) -> None:
        """Free the host buffers for checkpoints. A later save allocates new ones. Local."""
        self._snapshot_memory = CheckpointHostBuffers(self.rank, self.size)

    def status_for_allreduce(self) -> list[float]:
        """Encode the status of this rank's background checkpoint write as three floats. Local.

        The training loop all-reduces them with max, which tells every rank whether all writes have
        finished or one has failed. The last value is rank 0's request for a new checkpoint when the
        time interval has passed.
        """
        due = self.rank == 0 and time.monotonic() - self._last_save_s >= self._every_s
        requested_save = float(self._n_started + 1) if due else 0.0
        return [*self._tasks.status_for_allreduce(), requested_save]

    def update_save_state(self, reduced: Sequence[float]) -> CheckpointSaveResult | None:
        """Move a background checkpoint to its next phase once all ranks are ready for it. Local.

        Written files are committed, or discarded if a rank failed. `reduced` is the max all-reduce
        of every rank's write status.

        All ranks get the same result in the same step.

        Returns:
            The outcome of a checkpoint, in the step in which all ranks learn it; else None.

        Raises:
            WriteError: On all ranks, if a checkpoint failed and `on_error` is "stop".
            NonFinite: On all ranks, if the state contained inf or NaN.
        """
        outcome = self._advance_save_phase(reduced)
        if outcome and not outcome.ok:
            stops_on_error = self.config.on_error == "stop"
            is_fatal = not self.may_recover if outcome.diverged else stops_on_error
            if is_fatal:
                raise self._make_save_error(outcome)
        return outcome

    def should_save(self, step: int) -> bool:
        """Return True if a checkpoint is due after `step`. Local; identical on all ranks.

        Call it once per step. A checkpoint that falls due while the previous one is being written
        is postponed until that one has finished.
        """
        is_due_by_time = self._requested_save == self._n_started + 1
        if self._step_trigger.should_fire(step) or is_due_by_time:
            if self.phase != "idle" and not self._overdue:
                log.info("checkpoint of step %d waits: step %d is under way", step, self._step)
            self._overdue = True
        return self._overdue and self.phase == "idle"

    def save(self, step: int, parts: dict[str, State], started_s: float | None = None) -> float:
        """Start an asynchronous checkpoint: copy the state to host memory, write in a thread.

        Local.

        All ranks must call it in the same step. The arguments are those of
        `CheckpointHostBuffers.take_snapshot`. Returns the seconds for which training was blocked,
        counted from the monotonic time `started_s` if the caller has prepared the state.

        Raises:
            ValueError: A tensor or counter cannot be stored, which is a bug in its component.
        """
        assert self.phase == "idle", f"save at step {step} while {self.phase} step {self._step}"
        self._started_s = time.monotonic() if started_s is None else started_s
        snapshot = self._snapshot_memory.take_snapshot(step, parts)
        self._step = step
        self.is_withheld = self.withholds_saves
        self._bytes = snapshot.nbytes
        self._n_started += 1
        self._overdue = False
        self._last_save_s = self._started_s
        self._failure = ""
        self._diverged = False
        self._diverged_key = None
        self._start_phase("writing", lambda: self._write_snapshot(snapshot))
        self._stall_s = time.monotonic() - self._started_s
        return self._stall_s

    def wait_for_save(
        self, reduce_max: Callable[[np.ndarray], None]
    ) -> CheckpointSaveResult | None:
        """Wait for the checkpoint in progress, if any, and return its outcome. Collective.

        A failed checkpoint is returned, not raised.

        Args:
            reduce_max: A blocking in-place max all-reduce of a float64 vector.
        """
        outcome = None
        while self.phase != "idle":
            self._tasks.wait_for_current_task()
            vector = np.array(self.status_for_allreduce())
            reduce_max(vector)
            outcome = self._advance_save_phase(vector.tolist())
        return outcome

    def should_save_final(self, step: int, *, stopped: bool, moved: bool = False) -> bool:
        """Return True if a final checkpoint must be written when training ends at `step`. Local.

        A checkpoint is needed if training `stopped` early, if `at_end` is set, if the previous
        checkpoint failed, or if one is still postponed. Call it again afterwards: a checkpoint that
        hit an outage is retried once, and so is one that hit a full disk, after those that it
        replaces have been deleted. `moved` means that the state has changed since the last
        checkpoint without a step. The result is identical on all ranks.
        """
        if moved:
            self._n_final_saves = 1
            return True
        missing = self._overdue or (self.last_outcome is not None and not self.last_outcome.ok)
        is_needed = (stopped or self.config.at_end or missing) and self.saved_step != step
        max_tries = 2 if self._is_disk_full or self._is_outage else 1
        due = is_needed and self._n_final_saves < max_tries
        if due:
            self._n_final_saves += 1
        return due

    def raise_if_last_save_failed(self) -> None:
        """Raise an error if the run's last checkpoint failed, regardless of `on_error`. Local.

        Raises:
            WriteError: On all ranks. The message names the newest valid checkpoint.
            NonFinite: On all ranks, if the state contained inf or NaN.
        """
        if self.last_outcome is not None and not self.last_outcome.ok:
            raise self._make_save_error(self.last_outcome)

    @property
    def last_checkpoint_message(self) -> str:
        """A sentence for error messages that names the newest valid checkpoint, if there is one."""
        if self.saved_step is None:
            return "No checkpoint is on disk"
        return f"The checkpoint of step {self.saved_step} is good on disk"

    def _advance_save_phase(self, reduced: Sequence[float]) -> CheckpointSaveResult | None:
        progress, failed, self._requested_save = reduced
        if self.phase == "idle" or not self._tasks.all_ranks_finished(progress):
            return None
        if self.phase == "discarding":
            return self._finish_save(ok=False)
        self._failure = self._tasks.describe_failure(failed)
        self._failure_errno = self._tasks.failure_errno(failed)
        if self._failure_errno == NON_FINITE_ERRNO:
            failed_rank, _, _ = self._failure.partition(":")  # "rank 3: reason"
            where = self._diverged_key or f"see the log of {failed_rank}"
            self._failure = f"inf or NaN in the state ({where})"
            self._diverged = True
        if self._failure:
            self._start_phase("discarding", self._discard_checkpoint if self.rank == 0 else None)
            return None
        if self.phase == "writing":
            self._start_phase("committing", self._commit_checkpoint if self.rank == 0 else None)
            return None
        return self._finish_save(ok=True)

    def _start_phase(self, phase: SavePhase, work: Callable[[], None] | None) -> None:
        self.phase = phase
        self._tasks.start_task(f"{phase} the checkpoint of step {self._step}", work)

    def _finish_save(self, ok: bool) -> CheckpointSaveResult:
        self.phase = "idle"
        save_s = time.monotonic() - self._started_s
        self.save_s = max(self.save_s, save_s)
        if ok:
            self.saved_step = self._step
        self.last_outcome = CheckpointSaveResult(
            self._step, ok, self._stall_s, save_s, self._bytes, self._failure, self._diverged
        )
        return self.last_outcome

    @property
    def _temp_folder(self) -> Path:
        return self.folder / f"{manifest.step_folder_name(self._step)}.tmp-{self.attempt}"

    @property
    def _withheld_folder(self) -> Path:
        return self._temp_folder.with_suffix(f".end-{self.attempt}")

    def _write_snapshot(self, snapshot: CheckpointSnapshot) -> None:
        check = run_in_background(lambda: self._raise_if_non_finite(snapshot))
        eviction = run_in_background(self._evict_previous_checkpoint)
        try:
            write_snapshot(snapshot, self._temp_folder)
        finally:
            eviction.result()
            # An inf or NaN error must replace a write error, because a full disk would cause old
            # checkpoints to be deleted for a retry.
            check.result()

    def _evict_previous_checkpoint(self) -> None:
        """Drop this rank's previous checkpoint from the page cache, to make room for the next."""
        if self.saved_step is None or not hasattr(os, "posix_fadvise"):
            return
        folder = self.folder / manifest.step_folder_name(self.saved_step)
        names = [manifest.REPLICATED_FILE] if self.rank == 0 else []
        for name in (*names, f"{manifest.rank_file_stem(self.rank)}.safetensors"):
            # This is only a hint, and a rank need not have such a file.
            with suppress(OSError), open(folder / name, "rb") as file:
                # An offset and a length of 0 stand for the whole file.
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def _raise_if_non_finite(self, snapshot: CheckpointSnapshot) -> None:
        tensors = snapshot.replicated | snapshot.local
        if self.finite_check and (key := self.finite_check.find_non_finite(tensors)):
            self._diverged_key = key
            log.info("step %d is not saved: %s holds inf or NaN", snapshot.step, key)
            raise OSError(NON_FINITE_ERRNO, key)

    def _commit_checkpoint(self) -> None:
        """Finalize a checkpoint on rank 0, after all ranks have written their files.

        This checks the file sizes, writes the manifest, and publishes the checkpoint unless it is
        withheld.
        """
        files: dict[str, Any] = {}
        for rank in range(self.size):
            path = self._temp_folder / f"{manifest.rank_file_stem(rank)}.json"
            _wait_until_file_exists(path)
            files |= json.loads(path.read_bytes())["files"]
            files[path.name] = manifest.hash_file(path)
        for name, expected in files.items():
            size_bytes = (self._temp_folder / name).stat().st_size
            if size_bytes != expected["bytes"]:
                raise OSError(f"{name} has {size_bytes} bytes; {expected['bytes']} were written")
        manifest.write_manifest(self._temp_folder, self._step, self.size, files)
        if self.is_withheld:
            self._temp_folder.rename(self._withheld_folder)
        else:
            self.publish_checkpoint()

    def publish_checkpoint(self) -> None:
        """Give the latest checkpoint its final name, and delete old checkpoints. Rank 0 only.

        Raises:
            OSError: The rename fails, or another job has taken the run over.
        """
        self.before_change()
        written = self._withheld_folder if self.is_withheld else self._temp_folder
        manifest.finalize_checkpoint_folder(written, self._step, self.attempt)
        try:
            self._delete_old_checkpoints(self.config.keep, self._step)
        except (OSError, TransientIOError) as error:
            # The new checkpoint is complete, so a failed deletion does not fail the save.
            log.warning("an old checkpoint could not be deleted: %s", error)

    def _discard_checkpoint(self) -> None:
        shutil.rmtree(self._temp_folder, ignore_errors=True)
        if self._n_final_saves and self._is_disk_full:
            # Make room for the retry, by deleting the checkpoint that it would replace.
            self._delete_old_checkpoints(self.config.keep - 1, self.saved_step or 0)
        if self._n_final_saves == 1 and (self._failure_errno == errno.EDQUOT or self._is_outage):
            time.sleep(_RETRY_WAIT_S)

    def _delete_old_checkpoints(self, keep: int, spared_step: int) -> None:
        with suppress(OSError):
            self.before_change()
        spared = manifest.step_folder_name(spared_step)
        manifest.prune_checkpoints(self.folder, keep, self.attempt, self._refused, spared)

    @property
    def _is_outage(self) -> bool:
        return write_error_class(self._failure_errno) is WriteTimeoutError

    @property
    def _is_disk_full(self) -> bool:
        _, _, reason = self._failure.partition(": ")  # "rank 3: reason"
        return reason in _DISK_FULL_MESSAGES

    def _make_save_error(self, outcome: CheckpointSaveResult) -> HpctrainError:
        if outcome.diverged:
            return NonFinite(
                f"step {outcome.step} was not saved: {outcome.reason}. "
                f"{self.last_checkpoint_message}. Lower the learning rate, clip the gradients or "
                "check the data before you start the run again"
            )
        kind = write_error_class(self._failure_errno)
        remedy = "Free space or correct the permissions"
        if kind is WriteTimeoutError:
            remedy = "Wait until the file system works"
        return kind(
            f"the checkpoint of step {outcome.step} could not be written to {self.folder}: "
            f"{outcome.reason}. {self.last_checkpoint_message}, and what was trained since is "
            f"lost. {remedy}, then run the same command again with --resume auto"
        )


def _wait_until_file_exists(path: Path) -> None:
    # A rank's file is on disk before it reports success, but NFS may show it here seconds later.
    deadline = time.monotonic() + _VISIBILITY_TIMEOUT_S
    while not path.exists():
        if time.monotonic() >= deadline:
            raise OSError(errno.ETIMEDOUT, "the file has not become visible", str(path))
        time.sleep(0.2)
