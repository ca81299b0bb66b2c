"""The run folder of a training in a script, claimed before anything of the training is made."""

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
"""Folders that this process has given to trainings on these ranks; None: one that has no name."""


class Claim:
    """Collective to make.

    Args:
        comm: The ranks.
        out: As `hpctrain.track` takes it.

    Attributes:
        script: Its name.
        run: The folder, and the checkpoint from which the training continues.
        held: Ends the claim.

    Raises:
        UsageError: another job has the folder, or an earlier training of this script.
    """

    def __init__(self, comm: Communicator, out: str | os.PathLike[str] | None) -> None:
        # Who starts the script knows better: job scripts look at the folder that they name.
        named = os.environ.get(OUT) or (None if out is None else os.fspath(out))
        taken_before = _TAKEN.setdefault(comm, set())
        by_hand = not hasattr(sys.modules["__main__"], "__file__")  # a cell may be run again
        if taken_before and (named is None or named in taken_before) and not by_hand:
            raise UsageError(
                "this script trains several times, and a run folder holds one training. Start the "
                "script once for each; or start it without hpctrain run or submit, and name a "
                "folder for each: track(..., out=...)"
            )
        self.script = Path(sys.argv[0]).stem or "python"
        self.held = ExitStack()
        start = start_folder(interactive=by_hand)
        name = name_for(self.script, start / RUNS)
        folder = None if named is None else start / os.path.expanduser(named)
        if comm.rank == 0:  # the others learn the folder from it
            folder = _begun_elsewhere(name, folder, start) or folder
        self.run = self.held.enter_context(
            claimed(
                name, folder and shortest_path(folder), "auto", comm, shortest_path(start / RUNS)
            )
        )
        taken_before.add(named)


def _begun_elsewhere(name: str, folder: Path | None, start: Path) -> Path | None:
    """Return the run if it lies below the present working directory instead of `start`. Local.

    Release 0.2.0 began runs there if the script had changed its working directory.
    """
    if folder is None:
        return None if newest_unfinished(name, start / RUNS) else newest_unfinished(name, RUNS)
    if not folder.is_relative_to(start) or has_checkpoint(folder):
        return None
    relative = folder.relative_to(start)
    return relative if has_checkpoint(relative) else None
