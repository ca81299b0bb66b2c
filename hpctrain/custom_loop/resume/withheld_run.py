"""Keeps a run resumable between the end of its training and the exit of its script."""

from __future__ import annotations

from hpctrain.clock import ProgressSnapshot
from hpctrain.custom_loop.resume.run_lock import RunDirectoryLock
from hpctrain.errors import EXIT_COMPLETE, EXIT_STOPPED
from hpctrain.runs.checkpoint.checkpointer import Checkpointer
from hpctrain.runs.run_folder import FinalState, RunFolder, make_write_error


class WithheldRun:
    """A run whose final checkpoint is written, but counts only if the script exits with code 0.

    In that checkpoint, a loop that was left early is finished. Until the exit it therefore has a
    provisional name, and the run stays locked and "running". Commands that read a model find it
    under that name. The next launch publishes it if the run was moved, and else renames it aside.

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
        # The run's logs and their background writer are closed already.
        self._folder = RunFolder(lock.run.folder.path, lock.run.folder.attempt)
        checkpointer.before_change = lock.run.check_lease

    def end(self, code: int) -> None:
        """Publish the checkpoint if `code` is 0, write the status, and unlock the run. Local.

        Raises:
            WriteError: The checkpoint could not be published.
        """
        is_in_place = self._folder.path.exists()  # the script may have moved or deleted it
        if is_in_place and self._rank == 0:
            if code == EXIT_COMPLETE:
                self._publish_checkpoint()
            states: dict[int, FinalState] = {EXIT_COMPLETE: "complete", EXIT_STOPPED: "stopped"}
            state = states.get(code, "failed")
            at = self._progress
            self._folder.write_final_status(state, at.step, at.samples, at.epoch, code)
        elif is_in_place and code not in (EXIT_COMPLETE, EXIT_STOPPED):
            self._folder.record_abort(self._rank, code)
        self._lock.exit_stack.close()

    def _publish_checkpoint(self) -> None:
        try:
            self._checkpointer.publish_checkpoint()
        except OSError as error:
            raise make_write_error(self._folder.checkpoints, error) from None
