"""What `hpctrain run` tells a script of one's own, by the environment."""

import os
from contextlib import suppress
from pathlib import Path

OUT = "HPCTRAIN_OUT"
"""The run folder."""
WALLTIME = "HPCTRAIN_WALLTIME"
"""Seconds from the start of the process in which it has to save and stop."""
START_FOLDER = "HPCTRAIN_START_FOLDER"
"""The working directory in which the script was started."""
TRAINS_ALONE = "each would train alone"
"""Words of the error for ranks without a process group, by which `hpctrain verify` knows it."""


def start_folder(*, interactive: bool) -> Path:
    """Return the folder to which a script's run folder is relative. Local.

    A script may change its working directory at every start, as Hydra does, and must still find its
    run. Without `hpctrain run`, this is the working directory at `import hpctrain` or at the fork
    that created this process, and in an `interactive` session, such as a notebook, the present one.
    """
    return Path(os.environ.get(START_FOLDER) or (os.curdir if interactive else _AT_IMPORT))


def _note_start() -> None:
    global _AT_IMPORT
    with suppress(OSError):  # it has been removed
        _AT_IMPORT = os.getcwd()


_AT_IMPORT = os.curdir
_note_start()
os.register_at_fork(after_in_child=_note_start)
