"""Chooses the MPI to build and run with: the site's if it is complete, else the one in .venv."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from hpctrain.launch.install.command_runner import find_executable
from hpctrain.launch.install.mpi_detection import MPI_COMPILERS

MPI_LAUNCHERS = ("mpirun", "mpiexec")


@dataclass(frozen=True)
class SystemMpiInstallation:
    """The launcher and the C++ compiler wrapper of an MPI installation on PATH."""

    mpirun: Path
    mpicxx: Path

    def installation_id(self) -> str:
        """Return a string that changes when another MPI is loaded or this one is upgraded."""
        parts = []
        for path in (self.mpirun, self.mpicxx):
            real = path.resolve()
            status = real.stat()
            parts.append(f"{path} {real} {status.st_size} {status.st_mtime_ns}")
        return "\n".join(parts)


def remove_from_path(folder: Path, search_path: str) -> str:
    """Return a PATH without its entries inside `folder`, such as those of an activated .venv."""
    excluded = folder.resolve()
    entries = filter(None, search_path.split(os.pathsep))
    kept = [entry for entry in entries if not Path(entry).resolve().is_relative_to(excluded)]
    return os.pathsep.join(kept)


def find_system_mpi(venv: Path, search_path: str) -> tuple[SystemMpiInstallation | None, str]:
    """Find the system's mpirun and mpicxx on PATH, ignoring those in the virtual environment.

    Where there is no mpirun, as on Cray systems, srun serves as the launcher.

    Returns that MPI installation or None, and a note for the user if only one of the two was found.
    """
    path = remove_from_path(venv, search_path)
    mpirun = find_executable(MPI_LAUNCHERS, path)
    mpicxx = find_executable(MPI_COMPILERS, path)
    if mpicxx and (launcher := mpirun or find_executable(("srun",), path)):
        return SystemMpiInstallation(Path(launcher), Path(mpicxx)), ""
    if mpirun:
        return None, (
            f"note: {mpirun} has no mpicxx beside it (on Debian: package libopenmpi-dev or\n"
            "      libmpich-dev), so nothing can be built for it; using an own Open MPI in .venv"
        )
    if mpicxx:
        return None, (
            f"note: {mpicxx} has neither mpirun nor mpiexec beside it (another package of it may\n"
            "      bring them); using an own Open MPI in .venv"
        )
    return None, ""
