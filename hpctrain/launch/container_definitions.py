"""Locates the Apptainer definition files and the hpctrain package that an image is built from."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from hpctrain.errors import UsageError
from hpctrain.runs.schedulers.base import Family

DEFINITIONS: dict[Family, str] = {
    "openmpi": "containers/hpctrain.def",
    "mpich": "containers/hpctrain-mpich.def",
}
ARGUMENTS_CUDA = "containers/cuda.args"

_PACKAGE = Path(__file__).absolute().parents[1]
_IN_THE_WHEEL = _PACKAGE / "launch" / "image_source"
"""A wheel holds copies of the checkout's files here; `tools/fresh_build.py` lists them."""


@dataclass(frozen=True)
class ImageSource:
    """The source files that a container image is built from."""

    folder: Path
    """Working directory of the build; `DEFINITION_FILES` and `CUDA_ARGS_FILE` are relative to it.
    """
    arguments: tuple[str, ...] = ()
    """Build arguments that give the path of the package, if it is not inside `folder`."""


def find_image_source(checkout: Path | None = None) -> ImageSource:
    """Locate the image's source files in `checkout`, or else in the running installation. Local.

    Raises:
        UsageError: the folder is not a checkout, or the installation is incomplete.
    """
    if checkout is None and _has_definitions(_IN_THE_WHEEL):
        return ImageSource(_IN_THE_WHEEL, (f"package={_PACKAGE}",))
    folder = checkout or _PACKAGE.parent
    if _has_definitions(folder):
        return ImageSource(folder.absolute())
    if checkout:
        raise UsageError(
            f"--source {checkout}: no checkout of hpctrain, which has containers/hpctrain.def and "
            "pyproject.toml. Without --source the image gets the hpctrain that is installed."
        )
    raise UsageError(
        f"the installation in {_PACKAGE} lacks its definition files. Install hpctrain again with "
        "pip, or name a checkout with --source DIR."
    )


def _has_definitions(folder: Path) -> bool:
    return all((folder / name).is_file() for name in (*DEFINITIONS.values(), "pyproject.toml"))
