"""Gives Open MPI's mpirun a private session directory.

By default mpirun creates a directory with a predictable name in /tmp, and reuses an existing one
whoever owns it (tested with 4.1.4 and 5.0.11). So does its daemon on every other node. Batch jobs
get theirs from job_script/mpirun.sh.
"""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from hpctrain.host.private_tmpdir import make_private_dir
from hpctrain.transport.openmpi_tuning import find_mca_param_files

_MPIRUN_NAMES = ("mpirun", "mpiexec", "orterun", "prterun")
_TMPDIR_BASE_VARS = ("OMPI_MCA_orte_tmpdir_base", "PRTE_MCA_prte_tmpdir_base")
"""Environment variables that set the parent of the session directory in Open MPI 4 and 5."""


def mpirun_session_dir_env(launcher: Sequence[str], environ: Mapping[str, str]) -> dict[str, str]:
    """Return environment variables that give a local mpirun a private session directory.

    The result is empty for other launchers, and if the site has configured a location. The
    directory is reused by later launches. On other nodes Open MPI's daemon creates one of the same
    name.
    """
    mpirun = next((shutil.which(arg) for arg in launcher if Path(arg).name in _MPIRUN_NAMES), None)
    if mpirun is None:
        return {}
    files = find_mca_param_files(environ, Path(mpirun).resolve())
    try:
        texts = [*environ, *launcher, *(file.read_text(errors="replace") for file in files)]
        if any(re.search(r"^[^#\n]*(tmpdir_base|--tmpdir)", text, re.MULTILINE) for text in texts):
            return {}
        session_dir = make_private_dir(Path(tempfile.gettempdir()), f"hpctrain-mpi-{os.geteuid()}")
    except OSError:  # the folder cannot be created: mpirun reports that itself
        return {}
    return dict.fromkeys(_TMPDIR_BASE_VARS, str(session_dir))
