"""Finds out which MPI library a compiler wrapper links, and which one mpi4py loads."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from pathlib import Path

from hpctrain.launch.install.command_runner import SetupError, run_short_command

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
