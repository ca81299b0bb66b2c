"""Site profiles: TOML files that describe a cluster's scheduler, launcher, modules and defaults.

A profile is looked up by name in $HPCTRAIN_SITES, in ~/.config/hpctrain/sites, and among those
that ship with hpctrain (jobs/sites in the repository). The first match is used.
"""

from __future__ import annotations

import os
import unicodedata
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Literal

from pydantic import AfterValidator, StringConstraints, ValidationError, model_validator

from hpctrain.config.error_messages import explain_all, nearest
from hpctrain.config.toml_read import parse, text_of
from hpctrain.config_base import Table
from hpctrain.errors import ConfigError
from hpctrain.launch.submit_options import JobOptions, resolve_aliases

VARIABLE = r"^[A-Za-z_][A-Za-z0-9_]*$"
"""Names of environment variables that every shell can set."""
_NOT_IN_A_LINE = {"Cc", "Zl", "Zp"}
"""Unicode's categories of control characters and of what separates lines and paragraphs."""
_SHIPPED = Path(__file__).resolve().parent / "sites"
"""In the repository a link to jobs/sites."""


def one_line(text: str) -> str:
    """Return the text unchanged if it has no line break or other control character. Local.

    Raises:
        ValueError: The text has such a character.
    """
    if any(unicodedata.category(character) in _NOT_IN_A_LINE for character in text):
        raise ValueError("must be one line without control characters")
    return text


Line = Annotated[str, AfterValidator(one_line)]
Word = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9_.,:=/@+-]*$")]
Variable = Annotated[str, StringConstraints(pattern=VARIABLE)]
GPU_KIND = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}"
"""Pattern of a SLURM GPU type, such as a100 or nvidia_h100_80gb."""


class Site(Table, JobOptions):
    """A site profile: how to launch jobs on one cluster, and its defaults for the submit options.

    Only `scheduler` is required.
    """

    title: Line = ""
    """Description of the profile, for the script's header comment."""
    scheduler: Literal["slurm", "pbs"]
    launcher: Literal["srun", "mpirun", "mpiexec"] = "mpirun"
    """srun: SLURM's; mpirun: that of the MPI library; mpiexec: Cray PALS under PBS."""
    mpi: Literal["openmpi", "mpich"] = "openmpi"
    """Family of the launcher and of the MPI library: libmpi.so.40 or libmpi.so.12."""
    srun_mpi: Word = "pmix"
    """Value of `srun --mpi`; "" for the site's default. `srun --mpi=list` shows the choices."""
    placement: list[Line] | None = None
    """Flags that place and bind the ranks, instead of the default ones of mpirun or mpiexec;
    {nodes}, {ranks}, {ranks_per_node} and {cpus_per_rank} are filled in."""
    launcher_flags: list[Line] = []
    """Extra launcher flags, passed on unchanged."""
    hosts: Literal["nodefile", "scheduler"] = "nodefile"
    """Source of mpirun's host list under PBS: $PBS_NODEFILE, or PBS itself (tm interface)."""
    agent: Line = ""
    """Remote shell with which Open MPI's mpirun reaches the nodes, e.g. "ssh"; "": its default."""
    gpu_request: Literal["gpus-per-node", "gres"] = "gpus-per-node"
    """SLURM: --gpus-per-node=N, or the older --gres=gpu:N."""
    gpu_kind: Annotated[str, StringConstraints(pattern=f"^({GPU_KIND})?$")] = ""
    """SLURM: the GPU type to request if --gpus-per-node gives only a count."""
    memory: Word = ""
    """Default of --mem: memory per node, such as "64G"; "0": all of it."""
    chunk: list[Word] = []
    """PBS: more resources of each node in `select`, e.g. "system=polaris"."""
    place: Word = "scatter"
    """PBS: -l place."""
    direct_output: bool = True
    """PBS: -k doe, so that the log can be read while the job runs."""
    modules: list[Line] = []
    """Environment modules to load with `module load`, in this order."""
    setup: list[Line] = []
    """Shell lines to run after loading the modules; they must put hpctrain on PATH."""
    environment: dict[Variable, Line] = {}
    """Environment variables for all ranks, e.g. fabric settings. Values are not expanded."""
    directives: list[Line] = []
    """Extra scheduler directives, without #SBATCH or #PBS, passed on unchanged."""
    container: Literal["apptainer", "singularity"] = "apptainer"
    sharens: bool = True
    """Apptainer: share one user namespace among a node's ranks, if a probe shows that it works."""
    preemptible: bool | None = None
    """True if jobs can be preempted, so that a container runs from an unpacked copy of its image.

    By default a SLURM job queries its partition, and a PBS job assumes that it is not preemptible.
    """
    container_setup: list[Line] = []
    """Shell lines to run after `setup` with --container, e.g. to expose the host's MPI inside."""
    binds: list[Line] = []
    """Folders to bind-mount into a container, each SRC[:DST[:OPTS]]."""
    container_flags: list[Line] = []
    """Extra flags of `apptainer exec`, passed on unchanged."""

    @model_validator(mode="after")
    def _combinations(self) -> Site:
        """Check that the launcher is compatible with the scheduler and the MPI family."""
        required_scheduler = {"srun": "slurm", "mpiexec": "pbs"}.get(self.launcher, self.scheduler)
        if required_scheduler != self.scheduler:
            raise ValueError(
                f'launcher = "{self.launcher}" belongs to scheduler = "{required_scheduler}"; '
                f'with "{self.scheduler}" use "mpirun"'
            )
        if self.launcher == "mpiexec" and self.mpi != "mpich":
            raise ValueError('launcher = "mpiexec" (Cray PALS) starts mpi = "mpich"')
        return self


def load_site(name_or_path: str, environment: Mapping[str, str] = os.environ) -> Site:
    """Load and validate a site profile, given by its name or its path. Local.

    Args:
        name_or_path: A name, or the path of a file that ends with .toml.
        environment: Where HPCTRAIN_SITES and HOME are looked up.

    Raises:
        ConfigError: The profile is invalid, or does not exist; then it lists the known ones.
    """
    if name_or_path.lower().endswith(".toml"):
        return _read(Path(name_or_path))
    paths = known_sites(environment)
    if name_or_path not in paths:
        raise ConfigError(
            f"--site {name_or_path}: no such profile{nearest(name_or_path, sorted(paths))}. Give "
            "one of these, the path of a .toml file, or put NAME.toml into $HPCTRAIN_SITES or "
            "~/.config/hpctrain/sites"
        )
    return _read(paths[name_or_path])


def known_sites(environment: Mapping[str, str] = os.environ) -> dict[str, Path]:
    """Return the file of every site profile on the search path, by profile name. Local."""
    profiles: dict[str, Path] = {}
    for folder in _folders(environment):
        for path in sorted(folder.glob("*.toml")) if folder.is_dir() else ():
            profiles.setdefault(path.stem, path)
    return profiles


def _folders(environment: Mapping[str, str]) -> Iterator[Path]:
    if sites_dir := environment.get("HPCTRAIN_SITES"):
        yield Path(sites_dir)
    if home := environment.get("HOME"):
        yield Path(home) / ".config" / "hpctrain" / "sites"
    yield _SHIPPED


def _read(path: Path) -> Site:
    try:
        tree = resolve_aliases(parse(text_of(path), str(path)))
    except FileNotFoundError:
        raise ConfigError(f"{path}: no such file") from None
    try:
        return Site.model_validate(tree)
    except ValidationError as error:
        raise ConfigError(explain_all(error, Site, tree, str(path), {})) from None
