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

from hpctrain.config.error_messages import format_did_you_mean, format_validation_errors
from hpctrain.config.toml_read import parse_toml, read_config_text
from hpctrain.config_base import Table
from hpctrain.errors import ConfigError
from hpctrain.launch.submit_options import JobResourceOptions, resolve_option_aliases
from hpctrain.runs.schedulers.base import ResumeMode

ENV_NAME_PATTERN = r"^[A-Za-z_][A-Za-z0-9_]*$"
"""Names of environment variables that every shell can set."""
_CONTROL_CATEGORIES = {"Cc", "Zl", "Zp"}
"""The Unicode categories of control characters, line separators and paragraph separators."""
_BUILT_IN_SITES_DIR = Path(__file__).resolve().parent / "sites"
"""In the repository a link to jobs/sites."""


def check_single_line(text: str) -> str:
    """Return the text unchanged if it has no line break or other control character.

    Raises:
        ValueError: The text has such a character.
    """
    if any(unicodedata.category(character) in _CONTROL_CATEGORIES for character in text):
        raise ValueError("must be one line without control characters")
    return text


SingleLine = Annotated[str, AfterValidator(check_single_line)]
DirectiveValue = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9_.,:=/@+-]*$")]
EnvName = Annotated[str, StringConstraints(pattern=ENV_NAME_PATTERN)]
GPU_TYPE_PATTERN = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}"
"""Pattern of a SLURM GPU type, such as a100 or nvidia_h100_80gb."""


class Site(Table, JobResourceOptions):
    """The settings for submitting jobs on one cluster: scheduler, MPI launcher, modules and more.

    Such a site profile is read from a TOML file, and also gives defaults for the options of
    `hpctrain submit`.

    Only `scheduler` is required.
    """

    title: SingleLine = ""
    """Description of the profile, for the script's header comment."""
    scheduler: Literal["slurm", "pbs"]
    launcher: Literal["srun", "mpirun", "mpiexec"] = "mpirun"
    """srun: SLURM's; mpirun: that of the MPI library; mpiexec: Cray PALS under PBS."""
    mpi: Literal["openmpi", "mpich"] = "openmpi"
    """Family of the launcher and of the MPI library: libmpi.so.40 or libmpi.so.12."""
    srun_mpi: DirectiveValue = "pmix"
    """Value of `srun --mpi`; "" for the site's default. `srun --mpi=list` shows the choices."""
    placement: list[SingleLine] | None = None
    """Flags that place and bind the ranks, instead of the default ones of mpirun or mpiexec;
    {nodes}, {ranks}, {ranks_per_node} and {cpus_per_rank} are filled in."""
    launcher_flags: list[SingleLine] = []
    """Extra launcher flags, passed on unchanged."""
    hosts: Literal["nodefile", "scheduler"] = "nodefile"
    """Source of mpirun's host list under PBS: $PBS_NODEFILE, or PBS itself (tm interface)."""
    agent: SingleLine = ""
    """Remote shell with which Open MPI's mpirun reaches the nodes, e.g. "ssh"; "": its default."""
    gpu_request: Literal["gpus-per-node", "gres"] = "gpus-per-node"
    """SLURM: --gpus-per-node=N, or the older --gres=gpu:N."""
    gpu_kind: Annotated[str, StringConstraints(pattern=f"^({GPU_TYPE_PATTERN})?$")] = ""
    """SLURM: the GPU type to request if --gpus-per-node gives only a count."""
    memory: DirectiveValue = ""
    """Default of --mem: memory per node, such as "64G"; "0": all of it."""
    chunk: list[DirectiveValue] = []
    """PBS: more resources of each node in `select`, e.g. "system=polaris"."""
    place: DirectiveValue = "scatter"
    """PBS: -l place."""
    direct_output: bool = True
    """PBS: -k doe, so that the log can be read while the job runs."""
    modules: list[SingleLine] = []
    """Environment modules to load with `module load`, in this order."""
    setup: list[SingleLine] = []
    """Shell lines to run after loading the modules; they must put hpctrain on PATH."""
    environment: dict[EnvName, SingleLine] = {}
    """Environment variables for all ranks, e.g. fabric settings. Values are not expanded."""
    directives: list[SingleLine] = []
    """Extra scheduler directives, without #SBATCH or #PBS, passed on unchanged."""
    container: Literal["apptainer", "singularity"] = "apptainer"
    sharens: bool = True
    """Apptainer: share one user namespace among a node's ranks, if a probe shows that it works."""
    preemptible: bool | None = None
    """True if jobs can be preempted, so that a container runs from an unpacked copy of its image.

    By default a SLURM job queries its partition, and a PBS job assumes that it is not preemptible.
    """
    container_setup: list[SingleLine] = []
    """Shell lines to run after `setup` with --container, e.g. to expose the host's MPI inside."""
    binds: list[SingleLine] = []
    """Folders to bind-mount into a container, each SRC[:DST[:OPTS]]."""
    container_flags: list[SingleLine] = []
    """Extra flags of `apptainer exec`, passed on unchanged."""
    link: SingleLine = ""
    """A node's bandwidth, for `hpctrain plan`, such as "25gbit" or "200gbit,2us"."""
    uplink: SingleLine = ""
    """The nodes per group and the bandwidth out of a group, for `hpctrain plan`: "32:100gbit"."""
    after_stop: ResumeMode | None = None
    """Default of --after-stop: "chain" for a SLURM site that forbids requeueing."""

    @model_validator(mode="after")
    def _check_launcher_compatible(self) -> Site:
        """Check that the launcher is compatible with the scheduler and the MPI family."""
        required_scheduler = {"srun": "slurm", "mpiexec": "pbs"}.get(self.launcher, self.scheduler)
        if required_scheduler != self.scheduler:
            raise ValueError(
                f'launcher = "{self.launcher}" belongs to scheduler = "{required_scheduler}"; '
                f'with "{self.scheduler}" use "mpirun"'
            )
        if self.launcher == "mpiexec" and self.mpi != "mpich":
            raise ValueError('launcher = "mpiexec" (Cray PALS) requires mpi = "mpich"')
        return self


def load_site_profile(name_or_path: str, environment: Mapping[str, str] = os.environ) -> Site:
    """Load and validate a cluster's job settings (site profile) from TOML, by name or path.

    Args:
        name_or_path: A name, or the path of a file that ends with .toml.
        environment: Where HPCTRAIN_SITES and HOME are looked up.

    Raises:
        ConfigError: The profile is invalid, or does not exist; then it lists the known ones.
    """
    if name_or_path.lower().endswith(".toml"):
        return _read_site_profile_toml(Path(name_or_path))
    paths = find_site_profile_files(environment)
    if name_or_path not in paths:
        hint = format_did_you_mean(name_or_path, sorted(paths))
        raise ConfigError(
            f"--site {name_or_path}: no such profile{hint}. Give one of these, the path of a .toml "
            "file, or put NAME.toml into $HPCTRAIN_SITES or ~/.config/hpctrain/sites"
        )
    return _read_site_profile_toml(paths[name_or_path])


def is_built_in_profile(name: str) -> bool:
    """Return True if no profile of the user or the site hides the built-in one."""
    return find_site_profile_files()[name].parent == _BUILT_IN_SITES_DIR


def find_site_profile_files(environment: Mapping[str, str] = os.environ) -> dict[str, Path]:
    """Find all TOML files with a cluster's job settings (site profiles); return them by name."""
    profiles: dict[str, Path] = {}
    for folder in _site_profile_search_path(environment):
        if not folder.is_dir():
            continue
        for path in sorted(folder.glob("*.toml")):
            profiles.setdefault(path.stem, path)
    return profiles


def _site_profile_search_path(environment: Mapping[str, str]) -> Iterator[Path]:
    if sites_dir := environment.get("HPCTRAIN_SITES"):
        yield Path(sites_dir)
    if home := environment.get("HOME"):
        yield Path(home) / ".config" / "hpctrain" / "sites"
    yield _BUILT_IN_SITES_DIR


def _read_site_profile_toml(path: Path) -> Site:
    try:
        tree = resolve_option_aliases(parse_toml(read_config_text(path), str(path)))
    except FileNotFoundError:
        raise ConfigError(f"{path}: no such file") from None
    try:
        return Site.model_validate(tree)
    except ValidationError as error:
        raise ConfigError(format_validation_errors(error, Site, tree, str(path), {})) from None
