"""Select and lock the run directory of a custom training loop before training starts."""

from __future__ import annotations

import json
import os
import sys
import zlib
from contextlib import ExitStack
from pathlib import Path
from weakref import WeakKeyDictionary

from hpctrain.control.stop_request import process_start_time_s
from hpctrain.custom_loop.core.env_vars import RUN_DIR_VAR, get_initial_working_dir
from hpctrain.custom_loop.core.first_draws import FIRST_DRAWS
from hpctrain.errors import UsageError, warn_user
from hpctrain.runs.checkpoint.atomic_io import format_os_error, write_atomic
from hpctrain.runs.checkpoint.kept_tensors import TensorKeeper
from hpctrain.runs.experiment.arguments import find_own_arguments
from hpctrain.runs.experiment.launch_record import Launch, describe_launch
from hpctrain.runs.experiment.source_files import read_source_files
from hpctrain.runs.experiment.stamped_folder import find_run_of_earlier_attempt
from hpctrain.runs.lock.open_run import open_and_lock_run_folder, sharing_errors
from hpctrain.runs.lock.select_run_folder import RUNS_DIR, find_resumable_run, has_checkpoint
from hpctrain.runs.nested_runs import choose_training_folder
from hpctrain.runs.run_folder import relative_to_cwd
from hpctrain.runs.run_names import make_run_name
from hpctrain.transport.communicator import Communicator

_START_RESOLUTION_S = 0.05
_USED_FOLDERS: WeakKeyDictionary[Communicator, list[tuple[str | None, str | None]]] = (
    WeakKeyDictionary()
)
"""The launcher's folder and the `out=` of this process's trainings so far, per communicator."""


class RunDirectoryLock:
    """Selects a script's run directory and locks it against other jobs. Collective to create.

    Args:
        comm: The communicator of the training ranks.
        out: The run directory; see `hpctrain.track`.
        keeper: Keeps the tensors that this rank verifies.

    Attributes:
        script_name: The script's file name, without its suffix.
        is_named: True if the script has given `out`, as it must if it trains several times.
        run: The run directory, and the checkpoint from which training resumes.
        exit_stack: Releases the lock when closed.

    Raises:
        UsageError: Another job, or an earlier training of this script, uses the directory, or it
            holds a run with other arguments, or one whose script or settings were edited.
    """

    def __init__(
        self,
        comm: Communicator,
        out: str | os.PathLike[str] | None,
        keeper: TensorKeeper | None = None,
    ) -> None:
        # The launcher's choice wins over `out`: job scripts watch the directory that they name.
        launcher_out = os.environ.get(RUN_DIR_VAR)
        script_out = None if out is None else os.fspath(out)
        used = _USED_FOLDERS.setdefault(comm, [])
        interactive = not hasattr(sys.modules["__main__"], "__file__")  # a cell may be run again
        earlier = [name for launcher_folder, name in used if launcher_folder == launcher_out]
        has_trained_before = bool(earlier) if launcher_out else bool(used)
        lacks_name = script_out is None and has_trained_before
        if (lacks_name or script_out in earlier) and not interactive:
            raise UsageError(
                "this script trains several times, and a run folder holds one training. Name a "
                "folder for each: track(..., out=...)"
            )
        self.script_name = Path(sys.argv[0]).stem or "python"
        self.is_named = script_out is not None
        self.exit_stack = ExitStack()
        start = get_initial_working_dir(interactive=interactive)
        name = make_run_name(self.script_name, start / RUNS_DIR)
        requested = launcher_out or script_out
        folder = None if requested is None else start / os.path.expanduser(requested)
        launch = None
        namesake = None
        if comm.rank == 0:  # it broadcasts the directory to the other ranks
            launch = _describe_own_launch(start)
            namesake = _find_run_after_chdir(name, folder, start)
            if folder and not launcher_out:
                folder = find_run_of_earlier_attempt(folder, launch) or folder
            if launcher_out and folder and not interactive:
                outs = [given or "" for given in earlier]
                first = outs[0] if outs else None
                with sharing_errors(comm):  # the others wait in `open_and_lock_run_folder`
                    folder = choose_training_folder(folder, script_out or "", first, outs)
        if folder is not None:
            folder = relative_to_cwd(folder)
        runs_dir = relative_to_cwd(start / RUNS_DIR)
        locked_run = open_and_lock_run_folder(name, folder, "auto", comm, runs_dir, keeper, launch)
        self.run = self.exit_stack.enter_context(locked_run)
        if namesake and self.run.checkpoint is None:
            setting = "launch it with --out " if launcher_out else "give track out="
            warn_user(
                f"warning: this is a new run, although {namesake} has a checkpoint. A run folder "
                f"is relative to {start.resolve()}, where the script started. To continue that "
                f'run, {setting}"{namesake}"'
            )
        if comm.rank == 0 and not (used or launcher_out or comm.is_simulated):
            FIRST_DRAWS.command.write_bookmark(self.run.folder.path, script_out)
            if FIRST_DRAWS.source and self.run.checkpoint is None:
                warn_user(f"warning: unless it is seeded, this run begins as {FIRST_DRAWS.source}")
        self._n_earlier = len(used)
        used.append((launcher_out, script_out))
        self._used = used

    def store_first_draws(self, comm: Communicator) -> None:
        """Store how each rank's generators began, unless the run knows that. Collective."""
        if comm.is_simulated:  # threads share their generators
            return
        content = json.dumps(FIRST_DRAWS.states).encode()
        name = FIRST_DRAWS.file.name
        by_rank = comm.allgather_json([name, zlib.crc32(content)])
        namesakes = {rank: crc for rank, (other, crc) in enumerate(by_rank) if other == name}
        # Ranks that no variable tells apart at their start would become alike.
        if comm.rank != min(namesakes) or len(set(namesakes.values())) > 1:
            return
        path = self.run.folder.path / FIRST_DRAWS.file
        try:
            if self.run.checkpoint is None or not path.exists():
                path.parent.mkdir(exist_ok=True)
                write_atomic(path, content)
        except OSError as error:
            warn_user(f"warning: cannot write {path}: {format_os_error(error)}")

    def release_unused(self) -> None:
        """Unlock a folder in which no training has started, so that the script can try again."""
        del self._used[self._n_earlier :]
        self.exit_stack.close()


def _describe_own_launch(start: Path) -> Launch:
    """Describe the launch of this process's script, which has started in the folder `start`."""
    arguments = find_own_arguments()
    script = getattr(sys.modules["__main__"], "__file__", None) or ""
    began_s = process_start_time_s() + _START_RESOLUTION_S
    return describe_launch(arguments, read_source_files(script, arguments or (), start, began_s))


def _find_run_after_chdir(name: str, folder: Path | None, start: Path) -> Path | None:
    """Return the run that a script would continue if it had started in its present directory.

    The result is None if there is no such run, or the script is still in `start`.
    """
    found = None
    if folder is None:
        found = find_resumable_run(name, RUNS_DIR)
    elif folder.is_relative_to(start) and has_checkpoint(folder.relative_to(start)):
        found = folder.relative_to(start)
    if found is None or found.resolve() == (start / found).resolve():
        return None
    return found.resolve()
