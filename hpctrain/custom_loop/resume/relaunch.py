"""Detects whether a relaunched script may have more to train after its run was completed."""

from __future__ import annotations

import sys
import zlib
from functools import cache
from pathlib import Path
from typing import Any

from hpctrain.custom_loop.resume.script_completion import has_script_finished
from hpctrain.errors import warn_user
from hpctrain.runs.lock.open_run import LockedRunFolder
from hpctrain.runs.nested_runs import is_training_complete
from hpctrain.runs.size_limited_read import read_json_object
from hpctrain.runs.status import read_status
from hpctrain.transport.communicator import Communicator


class Relaunch:
    """Compares this launch with the one that completed the run, if any. Collective to create.

    Args:
        comm: The communicator of the training ranks.
        run: The run, before this job has replaced its status.json and env.json.
        step: The step at which this job begins.
    """

    def __init__(self, comm: Communicator, run: LockedRunFolder, step: int) -> None:
        self._folder = run.folder
        self._step = step
        self.facts: dict[str, Any] = {"launch": run.launch}
        """Rank 0's entries of env.json, with which later launches compare themselves."""
        found: dict[str, bool] = comm.broadcast_json(self._inspect() if comm.rank == 0 else None)
        self.was_complete = found.get("complete", False)
        """True if an earlier job has completed this training."""
        self._had_script_finished = found.get("finished", False)
        """True if an earlier job has also completed the script's later trainings."""
        self._has_new_arguments = self.was_complete and run.has_other_arguments
        self._is_script_edited = found.get("edited", False)

    def _inspect(self) -> dict[str, bool]:
        """Read how the last job ended, and fill in `facts`. Local, on rank 0."""
        self.facts["script_checksum"] = script_checksum()
        status = read_status(self._folder.path)
        if status is None or not is_training_complete(self._folder.path, status):
            return {}
        checksum = read_json_object(self._folder.env_json_path).get("script_checksum")
        return {
            "complete": True,
            "finished": has_script_finished(self._folder.path),
            "edited": checksum not in (None, script_checksum()),
        }

    @property
    def may_extend_run(self) -> bool:
        """True if new arguments or an edit may have made a complete run longer."""
        return self._has_new_arguments or (self._had_script_finished and self._is_script_edited)

    def has_nothing_to_train(self, *, may_reach_more_loops: bool) -> bool:
        """Return True if the rest of the script could only skip finished loops. Local."""
        if not self._had_script_finished or self._is_script_edited:  # an edit may add stages
            return False
        return not (may_reach_more_loops and self._has_new_arguments)

    def warn_of_ignored_arguments(self, step: int) -> None:
        """Warn if the arguments differ and the job ends at the step at which it began. Local."""
        if step == self._step and self._has_new_arguments:
            warn_user(
                f"warning: nothing was trained, because {self._folder.path} holds a complete run, "
                "which these arguments do not make longer. To train anew with them, give another "
                "folder: track(out=...) or hpctrain run --out"
            )


@cache
def script_checksum() -> int | None:
    """Return the CRC-32 of the script's main file, or None if it has no readable file. Local."""
    try:
        return zlib.crc32(Path(sys.modules["__main__"].__file__ or "").read_bytes())
    except (OSError, AttributeError):
        return None
