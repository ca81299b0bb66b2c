"""Environment variables through which `hpctrain run` passes settings to a user's script."""

import os
from contextlib import suppress
from pathlib import Path

RUN_DIR_VAR = "HPCTRAIN_OUT"
"""Name of the environment variable that holds the run folder."""
WALLTIME_VAR = "HPCTRAIN_WALLTIME"
"""Name of the variable with the time limit: seconds from process start to checkpoint and stop."""
START_FOLDER_VAR = "HPCTRAIN_START_FOLDER"
"""Name of the variable with the working directory in which the script was started."""
NO_PROCESS_GROUP_TEXT = "each would train alone"
"""Part of the error message for ranks without a process group; `hpctrain verify` matches it."""


def get_initial_working_dir(*, interactive: bool) -> Path:
    """Return the directory in which the script started, the base of a relative output path.

    A script may change its working directory at every start, as Hydra does, and must still find its
    run. Without `hpctrain run`, this is the working directory at `import hpctrain` or at the fork
    that created this process, and in an `interactive` session, such as a notebook, the present one.
    """
    default = os.curdir if interactive else _AT_IMPORT
    return Path(os.environ.get(START_FOLDER_VAR) or default)


def _capture_working_directory() -> None:
    """Store the working directory, at import and after a fork, before the script can change it."""
    global _AT_IMPORT
    with suppress(OSError):  # the working directory has been deleted
        _AT_IMPORT = os.getcwd()


_AT_IMPORT = os.curdir
_capture_working_directory()
os.register_at_fork(after_in_child=_capture_working_directory)
