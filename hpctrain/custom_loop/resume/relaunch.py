"""Detects whether a relaunched script may have more to train after its run was completed."""

from __future__ import annotations

import sys
import zlib
from functools import cache
from pathlib import Path
from typing import Any

from hpctrain.custom_loop.resume.script_completion import has_script_finished
from hpctrain.errors import warn_user
from hpctrain.runs.environment_info import ARGV
from hpctrain.runs.nested_runs import is_training_complete
from hpctrain.runs.run_folder import RunFolder
from hpctrain.runs.size_limited_read import read_json_object
from hpctrain.runs.status import read_status
from hpctrain.transport.communicator import Communicator


class Relaunch:
    """Compares this launch with the one that completed the run, if any. Collective to create.

    Arguments may hold passwords. They are therefore kept only in env.json, which only its owner can
    read, and the warning does not quote them.

    Args:
        comm: The communicator of the training ranks.
        folder: The run folder, before this job has replaced its status.json and env.json.
        step: The step at which this job begins.
    """

    def __init__(self, comm: Communicator, folder: RunFolder, step: int) -> None:
        self._folder = folder
        self._step = step
        self.facts: dict[str, Any] = {}
        """Rank 0's entries of env.json, with which later launches compare themselves."""
        found: dict[str, bool] = comm.broadcast_json(self._inspect() if comm.rank == 0 else None)
        self.was_complete = found.get("complete", False)
        """True if an earlier job has completed this training."""
        self._had_script_finished = found.get("finished", False)
        """True if an earlier job has also completed the script's later trainings."""
        self._has_new_arguments = found.get("new_arguments", False)
        self._is_script_edited = found.get("edited", False)

    def _inspect(self) -> dict[str, bool]:
        """Read how the last job ended, and fill in `facts`. Local, on rank 0."""
        self.facts["script_checksum"] = script_checksum()
        status = read_status(self._folder.path)
        if status is None or not is_training_complete(self._folder.path, status):
            return {}
        command, checksum = _read_command_and_checksum(self._folder, self._step)
        self.facts["completed_by"] = {"command": command, "step": self._step}
        return {
            "complete": True,
            "finished": has_script_finished(self._folder.path),
            "new_arguments": bool(command and command[1:] != list(ARGV[1:])),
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
                'which had other arguments (see "completed_by" in its env.json). To train with the '
                "new arguments, give another folder: track(out=...) or hpctrain run --out"
            )


@cache
def script_checksum() -> int | None:
    """Return the CRC-32 of the script's main file, or None if it has no readable file. Local."""
    try:
        return zlib.crc32(Path(sys.modules["__main__"].__file__ or "").read_bytes())
    except (OSError, AttributeError):
        return None


def _read_command_and_checksum(folder: RunFolder, step: int) -> tuple[list[str] | None, int | None]:
    """Return the last command that trained and the last script's checksum; None if unknown."""
    environment = read_json_object(folder.env_json_path)
    try:
        earlier = environment.get("completed_by", {})
        # A relaunch that trained nothing has kept the earlier command under "completed_by".
        last_training = earlier if earlier.get("step") == step else environment
        command = last_training["command"]
        return list(command), environment.get("script_checksum")
    except (KeyError, TypeError, AttributeError):
        return None, None
