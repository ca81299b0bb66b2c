"""Builds the command lines of Apptainer and Singularity.

The host's environment variables pass into the container unchanged: those of the MPI launcher
(OMPI_*, PMI*, PMIX_*, SLURM_*) must reach the ranks, so neither --cleanenv nor --contain is used.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from hpctrain.errors import BackendError, UsageError
from hpctrain.host.private_tmpdir import make_private_dir
from hpctrain.launch.container_binds import (
    BIND_VARIABLES,
    get_bind_destination,
    read_bind_variables,
    split_binds,
)
from hpctrain.launch.container_image import LOAD_APPTAINER_HINT, run_command

CONTAINER_RUNTIMES = ("apptainer", "singularity")
MIN_SHARENS_VERSION = (1, 3)
"""Apptainer's first version with --sharens; Singularity has none."""
_MIN_BUILDER_VERSIONS = {"apptainer": (1, 3), "singularity": (4, 0)}
"""Older versions have no build arguments, or drop a default such as torch==2.13.0."""
_INSTALLATION = Path("/opt/venv")
"""The Python environment of an image. Its MPI, in /opt/mpi, may be replaced by the site's."""
_BUILD_MOUNT_POINTS = ("/mnt", "/media", "/srv")
"""The empty folders of the base image, on which a build can bind the host's files."""


def apptainer_exec_argv(
    image: str,
    *,
    program: str = "apptainer",
    binds: Sequence[str] = (),
    flags: Sequence[str] = (),
    gpu: str | None = None,
    sharens: bool | None = None,
) -> list[str]:
    """Return the `apptainer exec` command line up to the image; the caller appends a command.

    Args:
        image: Path of the image.
        program: "apptainer" or "singularity", or a path of one.
        binds: Folders to bind-mount, each SRC[:DST[:OPTS]].
        flags: More flags of `exec`, passed on unchanged.
        gpu: "--nv", "--rocm" or None, see `detect_apptainer_gpu_flag`.
        sharens: Let the ranks of a node share one user namespace, so that shared memory between
            them works. None: on if the program is apptainer; see `supports_shared_namespace`.

    Raises:
        UsageError: A bind would hide the installation in the image.
    """
    check_binds(binds, flags)
    argv = [program, "exec"]
    if sharens is None:
        sharens = Path(program).name == "apptainer"
    if sharens:
        argv.append("--sharens")
    if gpu:
        argv.append(gpu)
    for bind in binds:
        argv += ["--bind", bind]
    return [*argv, *flags, image]


def apptainer_build_argv(
    definition: str,
    image: str,
    *,
    program: str = "apptainer",
    arguments: Sequence[str] = (),
    argument_file: str | None = None,
    binds: Sequence[str] = (),
    flags: Sequence[str] = (),
) -> list[str]:
    """Return the `apptainer build` command line, to be run in the build's folder. Pure.

    Args:
        definition: Path of the definition file.
        image: Path of the image to make.
        program: "apptainer" or "singularity", or a path of one.
        arguments: Build arguments, each NAME=VALUE; they win over the file's.
        argument_file: A file of build arguments (containers/cuda.args).
        binds: Folders to bind-mount during the build, each SRC[:DST[:OPTS]].
        flags: More flags of `build`, passed on unchanged.

    Raises:
        UsageError: A bind would hide the installation in the image.
    """
    check_binds(binds, flags)
    argv = [program, "build"]
    if argument_file:
        argv += ["--build-arg-file", argument_file]
    for argument in arguments:
        argv += ["--build-arg", _quote_build_argument(argument)]
    for bind in binds:
        argv += ["--bind", bind]
    return [*argv, *flags, image, definition]


def limit_inherited_binds(environ: Mapping[str, str]) -> tuple[list[str], list[str]]:
    """Keep the binds in a site's variables from a build, which cannot create their destinations.

    Returns:
        A command that goes before the build's and unsets those variables, and the binds among
        them that a build can use.
    """
    names = (*BIND_VARIABLES, "APPTAINER_MOUNT", "SINGULARITY_MOUNT")
    flags = [flag for name in names if name in environ for flag in ("-u", name)]
    binds = read_bind_variables(environ)
    usable = [bind for bind in binds if get_bind_destination(bind) in _BUILD_MOUNT_POINTS]
    return ["env", *flags] if flags else [], usable


def _quote_build_argument(argument: str) -> str:
    """Protect the commas and quotes in a value, because the builders read --build-arg as CSV."""
    if argument.startswith('"'):  # the user has quoted it
        return argument
    # `a=1,b=2` stays two arguments, which is how Apptainer and Singularity read it.
    fields = re.split(r",(?=[a-z_]+=)", argument.replace('"', '""'))
    return ",".join(f'"{field}"' if re.search('[,"]', field) else field for field in fields)


def check_binds(binds: Sequence[str], flags: Sequence[str] = ()) -> None:
    """Refuse a bind, also one among the runtime's flags, that covers the image's installation."""
    in_flags = re.findall(r"(?:^| )(?:--bind[ =]|-B[ =]?)(\S+)", " ".join(flags))
    for bind in split_binds([*binds, *in_flags]):
        destination = get_bind_destination(bind)
        if any((_INSTALLATION / part).is_relative_to(destination) for part in ("bin", "lib")):
            raise UsageError(
                f"the bind {bind} would hide {_INSTALLATION}, where the image has hpctrain. In "
                "--bind, the site profile and APPTAINER_BIND or APPTAINER_BINDPATH, name only the "
                "subfolders that you need, such as /opt/cray"
            )


def detect_apptainer_gpu_flag(devices: Path = Path("/dev")) -> str | None:
    """Return Apptainer's flag for this machine's GPUs (--nv or --rocm), or None without GPUs."""
    if (devices / "nvidiactl").exists():
        return "--nv"
    if (devices / "kfd").exists():
        return "--rocm"
    return None


def find_container_runtime(preferred: str | None = None, *, required: bool = True) -> str:
    """Return the container runtime to use: `preferred`, else apptainer or singularity on PATH.

    Args:
        preferred: The name or path that the user gave.
        required: False where the command is only printed, so that the program may be missing.

    Raises:
        BackendError: No runtime is found, and one is required.
    """
    names = (preferred,) if preferred else CONTAINER_RUNTIMES
    runtime = next((name for name in names if shutil.which(name)), None)
    if runtime is None and required:
        raise BackendError(
            f"{' and '.join(names)} not found on PATH: load the site's module (module load "
            "apptainer, or singularity), or name the program with --program PATH. At some sites "
            "only compute nodes have it."
        )
    return runtime or names[0]


def supports_shared_namespace(program: str) -> bool:
    """Return True if the container runtime is an Apptainer version that has the flag --sharens.

    That flag lets a node's ranks share one user namespace, so that shared memory between them
    works.

    It runs `PROGRAM --version`.

    Raises:
        BackendError: The runtime cannot be started, or hangs.
    """
    name, version = _read_runtime_version(program)
    return name == "apptainer" and version >= MIN_SHARENS_VERSION


def check_builder_version(program: str) -> None:
    """Refuse a runtime that is too old for the definition files. It runs `PROGRAM --version`.

    Raises:
        BackendError: The runtime is too old, cannot be started, or hangs.
    """
    name, version = _read_runtime_version(program)
    if name and version < _MIN_BUILDER_VERSIONS[name]:
        raise BackendError(
            f"{program} has version {version[0]}.{version[1]}, but a build needs at least "
            "Apptainer 1.3 or SingularityCE 4. Load a newer module, or build the image on another "
            "machine and copy it here."
        )


def _read_runtime_version(program: str) -> tuple[str, tuple[int, int]]:
    """Return "apptainer" or "singularity" and its version. An unknown program has the name ""."""
    result = run_command([program, "--version"], LOAD_APPTAINER_HINT)
    match = re.match(r"(apptainer|singularity)\S* version (\d+)\.(\d+)", result.stdout)
    if not match:
        return "", (0, 0)
    name, major, minor = match.groups()
    return name, (int(major), int(minor))


def container_cache_dir_env(
    program: str, environ: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Return environment variables that move the container runtime's cache out of $HOME.

    The result is empty if the user has set the cache folder already. Otherwise the folder is
    created with owner-only permissions, so that no other user can plant images in it.
    """
    env = os.environ if environ is None else environ
    name = f"{Path(program).name.upper()}_CACHEDIR"
    # Apptainer reads both variables, and is also installed under the name singularity.
    if env.get("APPTAINER_CACHEDIR") or env.get("SINGULARITY_CACHEDIR"):
        return {}
    temp_root = Path(env.get("TMPDIR") or "/var/tmp")
    try:
        return {name: str(make_private_dir(temp_root, f"{Path(program).name}-cache-{os.getuid()}"))}
    except OSError:  # the folder cannot be created: fall back to the default cache in $HOME
        return {}
