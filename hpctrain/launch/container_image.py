"""Reads the labels of a container image and checks that its MPI matches the host's launcher.

The definition files under containers/ write these labels. Nothing here loads MPI.
"""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from hpctrain.errors import BackendError, UsageError
from hpctrain.runs.schedulers.base import MpiFamily

MPI_FAMILY_NAMES: dict[MpiFamily, str] = {"openmpi": "Open MPI", "mpich": "MPICH"}

_TIMEOUT_S = 60.0
"""Timeout for a short query to an external program, such as `mpirun --version`."""

LOAD_APPTAINER_HINT = (
    "load the site's module (module load apptainer, or singularity), or name the program "
    "(--program PATH)"
)

LABEL_MPI = "org.hpctrain.mpi"
"""Family of the MPI in the image: "openmpi" (libmpi.so.40) or "mpich" (libmpi.so.12)."""
LABEL_MPI_VERSION = "org.hpctrain.mpi.version"


_SUMMARY_LABELS = (
    ("hpctrain", "org.opencontainers.image.version"),
    ("MPI family", LABEL_MPI),
    ("MPI version", LABEL_MPI_VERSION),
    ("torch", "org.hpctrain.torch"),
    ("Horovod", "org.hpctrain.horovod"),
    # The CUDA version that torch and Horovod were built for; "none" in a CPU image.
    ("CUDA", "org.hpctrain.cuda"),
)
_COMPATIBLE_LAUNCHERS: dict[str, str] = {
    "openmpi": "mpirun of Open MPI, srun --mpi=pmix",
    "mpich": "mpiexec of MPICH, Intel MPI or PALS, srun --mpi=pmi2",
}


def apptainer_inspect_argv(image: Path, program: str = "apptainer") -> list[str]:
    """Return the `apptainer inspect` command line that prints an image's labels as JSON.

    Pure.
    """
    return [program, "inspect", "--labels", "--json", str(image)]


def format_image_labels(image_labels: dict[str, str]) -> str:
    """Format an image's labels (MPI, torch, Horovod and CUDA versions) as a short table.

    Pure.
    """
    rows = [(title, image_labels.get(name, "(no label)")) for title, name in _SUMMARY_LABELS]
    family = image_labels.get(LABEL_MPI, "")
    rows.append(("starts under", _COMPATIBLE_LAUNCHERS.get(family, "(unknown)")))
    return "\n".join(f"{title:<13} {value}" for title, value in rows)


def run_command(
    command: Sequence[str], remedy: str, env: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run an external program with a timeout and capture its output, whatever its exit code.

    Args:
        command: The program and its arguments.
        remedy: Advice to append to the error message if the program fails to start or hangs.
        env: The program's environment, if not that of this process.

    Raises:
        BackendError: The program cannot be started, or does not finish within a minute.
    """
    try:
        return subprocess.run(
            command,
            env=env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=_TIMEOUT_S,
        )
    except subprocess.TimeoutExpired:
        reason = f"has not answered `{' '.join(command)}` for {_TIMEOUT_S:.0f} s"
    except OSError as error:
        reason = f"cannot be started ({error.strerror})"
    raise BackendError(f"{command[0]} {reason}: {remedy}.")


def check_image_exists(image: Path) -> None:
    """Raise a UsageError unless the image is a file or a sandbox folder."""
    if image.exists():
        return
    if re.match(r"[a-z-]+:/", str(image)):
        uri = str(image).replace(":/", "://", 1)  # a Path drops the second slash
        raise UsageError(
            f"{uri} is a URI, but this command needs a SIF file or a sandbox folder. Download the "
            f"image first: apptainer pull OUT.sif {uri}"
        )
    raise UsageError(
        f"{image}: no such image. Build one (hpctrain container build {image}), or give the path "
        "of an existing SIF file or sandbox folder."
    )


def read_image_labels(image: Path, program: str = "apptainer") -> dict[str, str]:
    """Read the labels of a container image. It runs `apptainer inspect`.

    Args:
        image: A SIF file or a sandbox folder.
        program: "apptainer" or "singularity", or a path of one.

    Raises:
        UsageError: there is no such image.
        BackendError: the program is missing, or it cannot read the image.
    """
    check_image_exists(image)
    command = apptainer_inspect_argv(image, program)
    result = run_command(command, LOAD_APPTAINER_HINT)
    if result.returncode != 0:
        raise BackendError(
            f"`{' '.join(command)}` ended with {result.returncode}: {result.stderr.strip()}. "
            "Is it a complete SIF file (apptainer sif list IMAGE)?"
        )
    return _parse_labels(result.stdout)


def check_image_mpi_matches(
    image: Path, family: MpiFamily, program: str = "apptainer"
) -> str | None:
    """Check that a container image and the host's launcher both use Open MPI, or both MPICH.

    Measured on a mismatch: MPICH's mpiexec with an Open MPI image starts N jobs of one rank and
    reports success; Open MPI's mpirun with an MPICH image aborts in MPI_Init.

    Args:
        image: A SIF file or a sandbox folder.
        family: MPI family of the launcher on the host.
        program: "apptainer" or "singularity", or a path of one.

    Returns:
        A warning if the image has no MPI label, else None.

    Raises:
        BackendError: The image has the other MPI family, or cannot be read.
        UsageError: There is no such image.
    """
    actual = read_image_labels(image, program).get(LABEL_MPI)
    if actual is None:
        return (
            f"{image} has no label {LABEL_MPI}, so its MPI cannot be compared with the "
            f"launcher ({MPI_FAMILY_NAMES[family]}). hpctrain itself checks again when it starts."
        )
    if actual != family:
        raise BackendError(
            f"{image} holds the MPI family {actual!r} (label {LABEL_MPI}), the launcher is of "
            f"{MPI_FAMILY_NAMES[family]} ({family!r}). Together they start N jobs of one rank "
            "each, or end in MPI_Init, instead of one job of N ranks. Use an image of the "
            f"launcher's family (hpctrain container build --mpi {family} OUT.sif), or a launcher "
            f"of the image's family ({'mpirun' if actual == 'openmpi' else 'mpiexec'} of {actual})."
        )
    return None


def _parse_labels(text: str) -> dict[str, str]:
    """Extract the labels from `apptainer inspect --json`, whose nesting varies by version."""
    try:
        node = json.loads(text)
        for key in ("data", "attributes", "labels"):
            node = node.get(key, node)
        return {str(name): str(value) for name, value in node.items()}
    except (ValueError, AttributeError):
        return {}
