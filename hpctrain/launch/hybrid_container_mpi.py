"""Supports the hybrid container model, in which the host's MPI launcher starts container ranks.

It detects the launcher's MPI family and finds the folders that have to be bind-mounted.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from hpctrain.config.toml_read import parse_toml, read_config_text
from hpctrain.errors import BackendError, ConfigError
from hpctrain.launch.container_image import MPI_FAMILY_NAMES, run_command
from hpctrain.launch.download_dirs import existing_download_dirs
from hpctrain.runs.schedulers.base import MpiFamily
from hpctrain.runs.schedulers.slurm import detect_pmi_plugin

_VERSION_SIGNATURES: dict[MpiFamily, str] = {
    "openmpi": r"open mpi|openrte|prrte",
    "mpich": r"hydra|mpich|intel\(r\) mpi|mvapich|pals|parastation",
}
"""For each MPI family, a pattern that identifies it in the lower-cased `LAUNCHER --version`."""

DEFAULT_BINDS = ("/tmp", "/var/tmp")
"""Folders that Apptainer bind-mounts by default, in addition to $HOME."""


def detect_mpi_family(launcher: str) -> MpiFamily | None:
    """Detect from its --version output whether an MPI launcher belongs to Open MPI or to MPICH.

    Returns None if that is unknown, as for srun. Local.

    Raises:
        BackendError: The launcher cannot be started, or hangs.
    """
    if Path(launcher).name == "srun":
        return None
    remedy = 'load the site\'s MPI module, or name another launcher (--launcher "mpiexec -n 4")'
    result = run_command([launcher, "--version"], remedy)
    version_text = (result.stdout + result.stderr).lower()
    signatures = _VERSION_SIGNATURES.items()
    return next((family for family, regex in signatures if re.search(regex, version_text)), None)


def find_host_launcher(ranks: int, mpi: MpiFamily) -> tuple[list[str], MpiFamily | None]:
    """Find the host's MPI launcher: mpirun or mpiexec if one is on PATH, else srun. Local.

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
        launcher = launcher or "mpirun"
        return [launcher, "-n", str(ranks)], detect_mpi_family(launcher)
    mpi_plugin = detect_pmi_plugin(mpi)
    if mpi_plugin is None:
        raise BackendError(
            "neither mpirun nor mpiexec is on PATH, and this srun starts no "
            f"{MPI_FAMILY_NAMES[mpi]} (srun --mpi=list): load the site's MPI module, or take an "
            "image of the other family"
        )
    return ["srun", *([f"--mpi={mpi_plugin}"] if mpi_plugin else []), "-n", str(ranks)], mpi


def find_folders_to_mount(
    arguments: Sequence[str], environ: Mapping[str, str] | None = None, cwd: Path | None = None
) -> list[str]:
    """Return the host folders that must be bind-mounted for a training command in a container.

    Local.

    These are the working directory, the folders of the configuration and its base files, of the run
    folder, of paths in [data], of model.start and batch.plan, of downloads, and $TMPDIR. Folders
    inside $HOME, /tmp or another of these are omitted. For a symbolic link, both the link and its
    target are bound.

    Args:
        arguments: The arguments of the `hpctrain` command.
        environ: The environment, by default this process's.
        cwd: The working directory, by default this process's.
    """
    env = os.environ if environ is None else environ
    work_dir = cwd or Path.cwd()
    names = [str(work_dir), env.get("HPCTRAIN_DATA", ""), env.get("TMPDIR", "")]
    names += existing_download_dirs(env)
    names += _paths_in_arguments(arguments, work_dir)
    folders = []
    for name in filter(None, names):
        path = work_dir / Path(name).expanduser()
        while not path.is_dir() and path != path.parent:
            path = path.parent
        folders += [Path(os.path.normpath(path)), path.resolve()]
    bound = [Path(name) for name in (env.get("HOME", ""), *DEFAULT_BINDS) if name]
    binds: list[Path] = []
    # normpath resolves `..` after a symbolic link wrongly, so a folder may not exist.
    for folder in sorted(candidate for candidate in set(folders) if candidate.is_dir()):
        is_root = folder == Path(folder.anchor)
        if not is_root and not any(folder.is_relative_to(other) for other in (*bound, *binds)):
            binds.append(folder)
    return [str(folder) for folder in binds]


def _paths_in_arguments(argv: Sequence[str], work_dir: Path) -> Iterator[str]:
    """Yield the paths in a command line, and in the configuration files that it refers to."""
    for index, argument in enumerate(argv):
        option, _, value = argument.partition("=")
        if not value and index + 1 < len(argv):
            value = argv[index + 1]
        if option in ("--out", "--resume") and value not in ("auto", "never"):
            yield from _paths_in_config(work_dir / value / "config.toml")
        elif option == "--set" and value.startswith(("data.", "model.start", "batch.plan")):
            yield value.partition("=")[2].strip("\"'")
        elif argument.endswith(".toml"):
            yield from _paths_in_config(work_dir / argument)


def _paths_in_config(config: Path, visited: tuple[Path, ...] = ()) -> Iterator[str]:
    """Yield a configuration file, its base files, and each string in them that may be a path.

    A string that is no path resolves to the working directory, which is bound anyway. An invalid
    file is skipped: the run itself reports the error.
    """
    yield str(config)
    try:
        tree = parse_toml(read_config_text(config), str(config))
    except (FileNotFoundError, ConfigError):
        return
    base = tree.get("base")
    if isinstance(base, str) and config.resolve() not in visited:
        base_file = config.parent / Path(base).expanduser()
        yield from _paths_in_config(base_file, (*visited, config.resolve()))
    tables = {name: table for name, table in tree.items() if isinstance(table, dict)}
    data, model, batch = (tables.get(name, {}) for name in ("data", "model", "batch"))
    values = (*data.values(), model.get("start"), batch.get("plan"))
    yield from (value for value in values if isinstance(value, str))
