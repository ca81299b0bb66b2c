"""Locates the Apptainer definition files and the hpctrain package that an image is built from."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from hpctrain.errors import UsageError
from hpctrain.runs.schedulers.base import MpiFamily

DEFINITION_FILES: dict[MpiFamily, str] = {
    "openmpi": "containers/hpctrain.def",
    "mpich": "containers/hpctrain-mpich.def",
}
CUDA_ARGS_FILE = "containers/cuda.args"
ROCM_ARGS_FILE = "containers/rocm.args"

_PACKAGE_DIR = Path(__file__).absolute().parents[1]
_WHEEL_IMAGE_SOURCE = _PACKAGE_DIR / "launch" / "image_source"
"""A wheel holds copies of the checkout's files here; `tools/fresh_build.py` lists them."""


@dataclass(frozen=True)
class ContainerBuildContext:
    """The source files that a container image is built from."""

    folder: Path
    """Working directory of the build; the definition and argument files are relative to it."""
    build_args: tuple[str, ...] = ()
    """Build arguments that give the path of the package, if it is not inside `folder`."""


def find_container_build_context(checkout: Path | None = None) -> ContainerBuildContext:
    """Locate the Apptainer definition files and the package to build a container image from.

    They are taken from the source tree `checkout` if given, else from the running installation.

    Raises:
        UsageError: the folder is not a checkout, or the installation is incomplete.
    """
    if checkout is None and _has_definition_files(_WHEEL_IMAGE_SOURCE):
        return ContainerBuildContext(_WHEEL_IMAGE_SOURCE, (f"package={_PACKAGE_DIR}",))
    folder = checkout or _PACKAGE_DIR.parent
    if _has_definition_files(folder):
        return ContainerBuildContext(folder.absolute())
    if checkout:
        raise UsageError(
            f"--source {checkout}: found no checkout of hpctrain there. Give a folder with "
            "containers/hpctrain.def and pyproject.toml, or leave out --source to use the "
            "installed hpctrain."
        )
    raise UsageError(
        f"the installation in {_PACKAGE_DIR} lacks its definition files. Reinstall hpctrain with "
        "pip, or name a checkout with --source DIR."
    )


def _has_definition_files(folder: Path) -> bool:
    return all((folder / name).is_file() for name in (*DEFINITION_FILES.values(), "pyproject.toml"))
