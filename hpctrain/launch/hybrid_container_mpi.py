"""Supports the hybrid container model, in which the host's MPI launcher starts container ranks.

It finds the launcher and detects its MPI family.
"""

from __future__ import annotations

import re
import shutil
from pathlib import Path

from hpctrain.errors import BackendError
from hpctrain.launch.container_image import MPI_FAMILY_NAMES, run_command
from hpctrain.runs.schedulers.base import MpiFamily
from hpctrain.runs.schedulers.slurm import detect_pmi_plugin

_VERSION_SIGNATURES: dict[MpiFamily, str] = {
    "openmpi": r"open mpi|^openmpi$|openrte|prrte",
    "mpich": r"hydra|mpich|intel\(r\) mpi|mvapich|pals|parastation",
}
"""For each MPI family, a pattern that identifies it in a lower-cased version or image label."""


def detect_mpi_family(launcher: str) -> MpiFamily | None:
    """Detect from its --version output whether an MPI launcher belongs to Open MPI or to MPICH.

    Returns None if that is unknown, as for srun.

    Raises:
        BackendError: The launcher cannot be started, or hangs.
    """
    if Path(launcher).name == "srun":
        return None
    remedy = 'load the site\'s MPI module, or name another launcher (--launcher "mpiexec -n 4")'
    result = run_command([launcher, "--version"], remedy)
    return parse_mpi_family(result.stdout + result.stderr)


def parse_mpi_family(text: str) -> MpiFamily | None:
    """Return the family in a launcher's or a library's version text, or None. Pure."""
    version_text = text.lower()
    signatures = _VERSION_SIGNATURES.items()
    return next((family for family, regex in signatures if re.search(regex, version_text)), None)


def find_host_launcher(ranks: int, mpi: MpiFamily) -> tuple[list[str], MpiFamily | None]:
    """Find the host's MPI launcher: mpirun or mpiexec if one is on PATH, else srun.

    Args:
        ranks: Number of ranks to start.
        mpi: Family of the MPI library that the ranks use.

    Returns:
        The launcher's command line, and its MPI family (None if unknown).

    Raises:
        BackendError: There is only srun, and it does not support this MPI family or hangs.
    """
    launcher = next((name for name in ("mpirun", "mpiexec") if shutil.which(name)), None)
    if launcher or not shutil.which("srun"):
        launcher = launcher or "mpirun"  # if none exists, `detect_mpi_family` reports that
        return [launcher, "-n", str(ranks)], detect_mpi_family(launcher)
    mpi_plugin = detect_pmi_plugin(mpi)
    if mpi_plugin is None:
        raise BackendError(
            "neither mpirun nor mpiexec is on PATH, and this srun cannot start "
            f"{MPI_FAMILY_NAMES[mpi]} (srun --mpi=list): load the site's MPI module, or use an "
            "image of the other family"
        )
    plugin_flags = [f"--mpi={mpi_plugin}"] if mpi_plugin else []
    return ["srun", *plugin_flags, "-n", str(ranks)], mpi
