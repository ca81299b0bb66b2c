"""Joins the `.sh` files of this folder to the restart logic of one scheduler."""

from __future__ import annotations

import re
from pathlib import Path

END_OF_USER_PART = "# ==== Nothing below this line needs editing: it is hpctrain's restart logic."
_SHARED_FILES = ("restart", "mpirun", "apptainer")


def read_functions(*names: str) -> str:
    """Return the text of the shared files and of the named ones, which only defines things."""
    files = [Path(__file__).with_name(f"{name}.sh") for name in (*_SHARED_FILES, *names)]
    texts = [file.read_text(encoding="utf-8") for file in files]
    return "\n".join(text.removeprefix("# shellcheck shell=bash\n") for text in texts)


def read_restart_logic(scheduler: str) -> str:
    """Return the bash text that runs a job's attempts under "slurm" or "pbs".

    It ends the script with the job's exit code, unless the run is complete.
    """
    return f"{read_functions(scheduler)}\nrun_job || exit\n"


def list_setting_names() -> list[str]:
    """Return the names of the variables that the user's part of a job script may assign."""
    arrays = re.findall(r"^\w*_SETTINGS=\(([^)]*)\)", read_functions(), re.MULTILINE)
    return " ".join(arrays).split()


def cut_user_part(script: str) -> str:
    """Return the lines of a generated job script that precede its restart logic. Pure."""
    return script.partition(f"\n{END_OF_USER_PART}\n")[0]
