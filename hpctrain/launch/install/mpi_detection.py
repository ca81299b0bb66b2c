"""Chooses the MPI to build and run with: the site's if it is complete, else the one in .venv."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from hpctrain.launch.install.command_runner import SetupError, find_executable, run_short_command

MPI_LAUNCHERS = ("mpirun", "mpiexec")
MPI_COMPILERS = ("mpicxx", "mpic++", "mpiCC")

PROBE_SOURCE = """#include <mpi.h>
#include <cstdio>
int main() {
  char text[MPI_MAX_LIBRARY_VERSION_STRING];
  int length;
  MPI_Get_library_version(text, &length);
  std::puts(text);
}
"""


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


def parse_library_version(text: str) -> str:
    """Extract the MPI library's name and version from the output of MPI_Get_library_version."""
    first = text.strip().splitlines()[0] if text.strip() else ""
    return " ".join(first.split(",")[0].split())


def query_mpicxx_mpi_version(mpicxx: Path | str, env: Mapping[str, str]) -> str:
    """Return the name and version of the MPI library that the compiler wrapper `mpicxx` links.

    It compiles and runs a small test program to find out.

    Raises:
        SetupError: The probe does not compile, or does not run.
    """
    with tempfile.TemporaryDirectory(prefix="hpctrain-setup-") as folder:
        source = Path(folder, "probe.cpp")
        program = source.with_suffix("")
        source.write_text(PROBE_SOURCE)
        for command in ([str(mpicxx), str(source), "-o", str(program)], [str(program)]):
            result = run_short_command(command, env)
            if result.returncode != 0:
                raise SetupError(
                    f"{mpicxx} is on PATH but does not work: `{' '.join(command)}` ended with "
                    f"{result.returncode}:\n{(result.stderr or result.stdout).strip()}\n"
                    "Repair that MPI, or load another one, or take it off PATH."
                )
    return parse_library_version(result.stdout)


def query_mpi4py_mpi_version(python: Path | str, env: Mapping[str, str]) -> str:
    """Return the version of the MPI library that mpi4py loads in `python`, or "" if none."""
    code = (
        "import mpi4py; mpi4py.rc.initialize = False\n"
        "from mpi4py import MPI; print(MPI.Get_library_version())"
    )
    result = run_short_command([python, "-c", code], env)
    return "" if result.returncode else parse_library_version(result.stdout)
