"""Select and lock the run directory of a custom training loop before training starts."""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack
from pathlib import Path
from weakref import WeakKeyDictionary

from hpctrain.custom_loop.env_vars import OUT, start_folder
from hpctrain.errors import UsageError
from hpctrain.runs.lock.open_run import claimed
from hpctrain.runs.lock.select_folder import RUNS, has_checkpoint, newest_unfinished
from hpctrain.runs.run_folder import shortest_path
from hpctrain.runs.run_names import name_for
from hpctrain.transport.communicator import Communicator

_TAKEN: WeakKeyDictionary[Communicator, set[str | None]] = WeakKeyDictionary()
"""Run directories that this process has used, per communicator; None stands for the default one."""


class Claim:
    """Selects a script's run directory and locks it against other jobs. Collective to create.

    Args:
        comm: The communicator of the training ranks.
        out: The run directory; see `hpctrain.track`.

    Attributes:
        script_name: The script's file name, without its suffix.
        run: The run directory, and the checkpoint from which training resumes.
        exit_stack: Releases the lock when closed.

    Raises:
        UsageError: Another job, or an earlier training of this script, uses the directory.
    """

    def __init__(self, comm: Communicator, out: str | os.PathLike[str] | None) -> None:
        # The launcher's choice wins over `out`: job scripts watch the directory that they name.
        requested = os.environ.get(OUT) or (None if out is None else os.fspath(out))
        used = _TAKEN.setdefault(comm, set())
        interactive = not hasattr(sys.modules["__main__"], "__file__")  # a cell may be run again
        if used and (requested is None or requested in used) and not interactive:
            raise UsageError(
                "this script trains several times, and a run folder holds one training. Start the "
                "script once for each; or start it without hpctrain run or submit, and name a "
                "folder for each: track(..., out=...)"
            )
        self.script = Path(sys.argv[0]).stem or "python"
        self.held = ExitStack()
        start = start_folder(interactive=interactive)
        name = name_for(self.script, start / RUNS)
        folder = None if requested is None else start / os.path.expanduser(requested)
        if comm.rank == 0:  # it broadcasts the directory to the other ranks
            folder = _begun_elsewhere(name, folder, start) or folder
        self.run = self.held.enter_context(
            claimed(
                name, folder and shortest_path(folder), "auto", comm, shortest_path(start / RUNS)
            )
        )
        used.add(requested)


def _begun_elsewhere(name: str, folder: Path | None, start: Path) -> Path | None:
    """Return an existing run below the current working directory rather than `start`. Local.

    Release 0.2.0 created runs there if the script had changed its working directory.
    """
    if folder is None:
        return None if newest_unfinished(name, start / RUNS) else newest_unfinished(name, RUNS)
    if not folder.is_relative_to(start) or has_checkpoint(folder):
        return None
    relative = folder.relative_to(start)
    return relative if has_checkpoint(relative) else None
