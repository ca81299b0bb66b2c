"""Keeps a run resumable between the end of its training and the exit of its script."""

from __future__ import annotations

from hpctrain.clock import ProgressSnapshot
from hpctrain.custom_loop.resume.completed_run import CompletedRun
from hpctrain.custom_loop.resume.run_lock import RunDirectoryLock
from hpctrain.errors import EXIT_COMPLETE, EXIT_STOPPED
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.checkpoint.checkpointer import Checkpointer
from hpctrain.runs.lock.open_run import publish_withheld_checkpoint
from hpctrain.runs.run_folder import FinalState, RunFolder, make_write_error


class WithheldRun:
    """A run whose final checkpoint is written, but counts only if the script exits with code 0.

    In that checkpoint, a loop that was left early is finished. Until the exit it therefore has a
    provisional name, and the run stays locked and "running". Commands that read a model find it
    under that name. If it is left so, the next launch renames it aside.

    Args:
        rank: This rank.
        lock: The lock of the run folder.
        checkpointer: Has withheld the checkpoint.
        progress: The position at which the training has ended.
    """

    def __init__(
        self,
        rank: int,
        lock: RunDirectoryLock,
        checkpointer: Checkpointer,
        progress: ProgressSnapshot,
    ) -> None:
        self._rank = rank
        self._lock = lock
        self._checkpointer = checkpointer
        self._progress = progress
        self._run = CompletedRun(lock.run.folder)
        checkpointer.before_change = lock.run.check_lease

    def end(self, code: int) -> None:
        """Publish the checkpoint if `code` is 0, write the status, and unlock the run. Local.

        Raises:
            WriteError: The checkpoint could not be published.
        """
        has_news = self._rank == 0 or code not in (EXIT_COMPLETE, EXIT_STOPPED)
        folder = self._run.find_folder() if has_news else None  # the script may have moved it
        if folder and self._rank == 0:
            if code == EXIT_COMPLETE:
                self._publish_checkpoint(folder)
            states: dict[int, FinalState] = {EXIT_COMPLETE: "complete", EXIT_STOPPED: "stopped"}
            state = states.get(code, "failed")
            at = self._progress
            folder.write_final_status(state, at.step, at.samples, at.epoch, code)
        elif folder:
            folder.record_abort(self._rank, code)
        self._lock.exit_stack.close()

    def _publish_checkpoint(self, folder: RunFolder) -> None:
        try:
            if folder.path == self._lock.run.folder.path:
                self._checkpointer.publish_checkpoint()
                return
            for path in manifest.list_withheld(folder.checkpoints):
                publish_withheld_checkpoint(path)
        except OSError as error:
            raise make_write_error(folder.checkpoints, error) from None
