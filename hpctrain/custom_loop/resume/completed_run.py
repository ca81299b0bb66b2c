"""Makes a complete run resumable again if its script fails after `join`."""

from __future__ import annotations

import os
import weakref
from contextlib import suppress
from pathlib import Path

from hpctrain.errors import EXIT_STOPPED
from hpctrain.runs.checkpoint.manifest import step_folder_name
from hpctrain.runs.run_folder import RunFolder
from hpctrain.runs.status import read_status


class CompletedRun:
    """A run whose training has ended, while its script goes on. All methods are local.

    Args:
        folder: The run folder.
        early_step: The step of the final checkpoint, if a loop that was left early is finished in
            it. The script may have left that loop because of its failure.
    """

    def __init__(self, folder: RunFolder, early_step: int | None = None) -> None:
        self.early_step = early_step
        self._path = folder.path
        self._attempt = folder.attempt
        self._descriptor: int | None = None
        with suppress(OSError):  # the folder is gone already
            self._descriptor = os.open(folder.path, os.O_PATH)
            weakref.finalize(self, os.close, self._descriptor).atexit = False

    def find_folder(self) -> RunFolder | None:
        """Return the run folder, even if it was renamed; None if it is gone or another job's."""
        path = self._path
        if self._descriptor is not None and not path.exists():
            with suppress(OSError):
                path = Path(os.readlink(f"/proc/self/fd/{self._descriptor}"))
        status = read_status(path)
        is_own = status is not None and status.attempt == self._attempt
        return RunFolder(path, self._attempt) if is_own else None

    def revoke(self, code: int) -> None:
        """Mark the run as failed, so that the next launch continues it."""
        folder = self.find_folder()
        if folder is None:
            return
        if self.early_step is not None and code != EXIT_STOPPED:
            # Under the name of a withheld checkpoint it can be read, but is not resumed.
            final = folder.checkpoints / step_folder_name(self.early_step)
            with suppress(FileNotFoundError):  # another rank has failed first
                final.rename(final.with_suffix(f".end-{self._attempt}"))
        folder.revoke_completion(code)
