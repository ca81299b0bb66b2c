"""The `hpctrain container` commands: build, run and inspect. Each prints the command it runs."""

from __future__ import annotations

import os
import shlex
from enum import Enum
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hpctrain.cli.console_output import print_escaped, print_to_stderr
from hpctrain.cli.help_format import SectionedHelpCommand, SectionedHelpGroup
from hpctrain.errors import BackendError, UsageError
from hpctrain.redaction import redact_output, redact_settings

if TYPE_CHECKING:
    from hpctrain.launch.site_profile import Site
    from hpctrain.runs.schedulers.base import MpiFamily as MpiFamilyName

app = typer.Typer(cls=SectionedHelpGroup, no_args_is_help=True)


class MpiFamily(str, Enum):
    """The MPI implementations with which a container image can be built: Open MPI or MPICH."""

    openmpi = "openmpi"
    mpich = "mpich"


_contents = partial(typer.Option, rich_help_panel="Image contents")
_launch = partial(typer.Option, rich_help_panel="Launching ranks")
Program = Annotated[
    str | None,
    typer.Option(
        metavar="PATH", help="The apptainer or singularity executable. Default: found on PATH."
    ),
]
Bind = Annotated[
    list[str] | None, typer.Option(metavar="SRC[:DST[:OPTS]]", help="Bind mount; repeatable.")
]
Image = Annotated[Path, typer.Argument(metavar="IMAGE.sif", help="The container image.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Print the command, do not run it.")]


@app.callback()
def container_command_group() -> None:
    """Build, inspect and run container images."""


@app.command(cls=SectionedHelpCommand)
def build(
    out: Annotated[Path, typer.Argument(metavar="OUT.sif", help="The image to build.")],
    mpi: Annotated[
        MpiFamily | None, _contents(help="MPI family. Default: that of the host.")
    ] = None,
    cuda: Annotated[
        bool,
        _contents("--cuda", help="Build an image for NVIDIA GPUs, in which Horovod uses NCCL."),
    ] = False,
    rocm: Annotated[
        bool, _contents("--rocm", help="Build an image for AMD GPUs, which use PyTorch's RCCL.")
    ] = False,
    requirements: Annotated[
        Path | None,
        _contents(
            metavar="FILE", help="A pip requirements file with additional packages to install."
        ),
    ] = None,
    build_arg: Annotated[
        list[str] | None, _contents(metavar="NAME=VALUE", help="Argument of the definition file.")
    ] = None,
    bind: Bind = None,
    source: Annotated[
        Path | None, _contents(metavar="DIR", help="hpctrain checkout. Default: this installation.")
    ] = None,
    program: Program = None,
    dry_run: DryRun = False,
) -> None:
    """Build an image with hpctrain, torch, Horovod and MPI, without root."""
    from hpctrain.launch import container as apptainer
    from hpctrain.launch import container_definitions as definitions
    from hpctrain.launch.pip_requirements import requirements_build_args

    if out.exists():
        raise UsageError(f"{out} exists: remove it, or give another name.")
    if cuda and rocm:
        raise UsageError("--cuda or --rocm, not both: an image holds one build of torch.")
    if bad := [argument for argument in build_arg or [] if "=" not in argument]:
        raise UsageError(f"--build-arg {bad[0]}: write NAME=VALUE (NAME=none for no value).")
    if secret := [text for text in build_arg or [] if redact_settings(text) != text]:
        raise UsageError(
            f"--build-arg {secret[0]}: whoever can use an image can read its build arguments, so "
            "none may hold a secret. Download the packages with `pip download -d FOLDER`, and give "
            "--bind FOLDER:/mnt --build-arg wheels=/mnt."
        )
    if not os.access(out.absolute().parent, os.W_OK):
        raise UsageError(f"{out}: its folder is missing or read-only. Give another path.")
    files = definitions.find_container_build_context(source)
    # The build runs in another folder, so relative paths of the host are made absolute.
    binds = [os.path.join(os.getcwd(), os.path.expanduser(text)) for text in bind or []]
    unset_variables, inherited_binds = apptainer.limit_inherited_binds(os.environ)
    binds += [os.path.join(os.getcwd(), text) for text in inherited_binds]
    packages = requirements_build_args(requirements, binds) if requirements else []
    runtime = apptainer.find_container_runtime(program, required=not dry_run)
    if not dry_run:
        apptainer.check_builder_version(runtime)
    gpu_args = definitions.ROCM_ARGS_FILE if rocm else definitions.CUDA_ARGS_FILE
    argv = apptainer.apptainer_build_argv(
        definitions.DEFINITION_FILES[mpi.value if mpi else _detect_host_mpi()],
        str(out.absolute()),
        program=runtime,
        arguments=[*files.build_args, *packages, *(build_arg or [])],
        argument_file=gpu_args if cuda or rocm else None,
        binds=binds,
        flags=[] if os.geteuid() == 0 else ["--fakeroot"],
    )
    cache_env = apptainer.container_cache_dir_env(runtime)
    _print_and_exec_command([*unset_variables, *argv], cache_env, dry_run, files.folder)


def _detect_host_mpi() -> MpiFamilyName:
    """Return the family of the host's mpirun, or else of its MPI library, and print the choice."""
    from hpctrain.launch.hybrid_container_mpi import detect_mpi_family, parse_mpi_family
    from hpctrain.launch.job_mpi import query_mpi_library

    try:
        family = detect_mpi_family("mpirun")
    except BackendError:
        family = None  # a build needs no working launcher
    family = family or parse_mpi_family(query_mpi_library(os.environ))
    if family is None:
        print_to_stderr("warning: the MPI of this host is unknown, so the image gets --mpi openmpi")
        return "openmpi"
    print_to_stderr(f"the image gets the MPI family of this host: --mpi {family}")
    return family


@app.command(cls=SectionedHelpCommand)
def run(
    image: Image,
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="-- ARGUMENTS", help="Arguments for hpctrain, such as `-- train my.toml`."
        ),
    ] = None,
    ranks: Annotated[int | None, _launch(min=1, help="Number of ranks to start.")] = None,
    launcher: Annotated[
        str | None, _launch(metavar='"mpirun -n 4 ..."', help="Launcher command; replaces --ranks.")
    ] = None,
    bind: Bind = None,
    site: Annotated[
        str | None, _launch(metavar="NAME|FILE.toml", help="Site profile with launcher and binds.")
    ] = None,
    program: Program = None,
    dry_run: DryRun = False,
) -> None:
    """Run hpctrain inside an image, started by the host's MPI launcher.

    The folders that your hpctrain command uses are bind-mounted into the container automatically.
    If you pass neither --ranks nor --launcher, the command starts a single process.
    """
    from hpctrain.launch import container as apptainer
    from hpctrain.launch import container_binds as mounts
    from hpctrain.launch.container_image import check_image_exists
    from hpctrain.launch.job_spec import split_command_line
    from hpctrain.launch.mpirun_session_dir import mpirun_session_dir_env
    from hpctrain.launch.site_profile import load_site_profile

    profile = load_site_profile(site) if site else None
    if ranks and launcher:
        raise UsageError("--ranks or --launcher, not both: put the number into --launcher.")
    launcher_argv = split_command_line("--launcher", launcher) if launcher else []
    runtime = apptainer.find_container_runtime(program or (profile.container if profile else None))
    site_env = profile.environment if profile else {}
    environment = {**os.environ, **site_env}
    extra_env = apptainer.container_cache_dir_env(runtime, environment)
    check_image_exists(image)
    apptainer.check_binds(mounts.read_bind_variables(environment))
    if ranks or launcher_argv:
        launcher_argv, family = _resolve_launcher(launcher_argv, ranks, profile, image, runtime)
        _check_mpi_family(launcher_argv[0], family, image, runtime)
        if family == "openmpi":
            extra_env |= mpirun_session_dir_env(launcher_argv, environment)
            launcher_argv += _openmpi_export_flags(launcher_argv[0], site_env)
    site_binds = profile.binds if profile else []
    arguments = arguments or []
    found_binds, warnings = mounts.find_binds(arguments, environment, Path.cwd())
    # Of two binds to one folder the first wins, which must not be an automatic one.
    taken = set(map(mounts.get_bind_destination, mounts.split_binds(bind or [])))
    found_binds = [each for each in found_binds if mounts.get_bind_destination(each) not in taken]
    for warning in warnings:
        print_to_stderr(f"warning: {warning}")
    may_share = bool(launcher_argv) and (not profile or profile.sharens)
    exec_argv = apptainer.apptainer_exec_argv(
        str(image.absolute()),
        program=runtime,
        binds=[*site_binds, *found_binds, *(bind or [])],
        flags=profile.container_flags if profile else [],
        gpu=apptainer.detect_apptainer_gpu_flag(),
        sharens=may_share and apptainer.supports_shared_namespace(runtime),
    )
    argv = [*launcher_argv, *exec_argv, "hpctrain", *arguments]
    _print_and_exec_command(argv, extra_env | site_env, dry_run)


def _resolve_launcher(
    launcher_argv: list[str], ranks: int | None, profile: Site | None, image: Path, runtime: str
) -> tuple[list[str], MpiFamilyName | None]:
    """Return the command for --launcher or --ranks, and its MPI family if that is known."""
    from hpctrain.launch import container_image as images
    from hpctrain.launch import hybrid_container_mpi as hybrid

    if not ranks:
        detected = hybrid.detect_mpi_family(launcher_argv[0])  # also checks that it can be started
        return launcher_argv, profile.mpi if profile else detected
    if profile:
        argv = [profile.launcher, "-n", str(ranks), *profile.launcher_flags]
        if profile.launcher == "srun" and profile.srun_mpi:
            argv.insert(1, f"--mpi={profile.srun_mpi}")
        return argv, profile.mpi
    is_mpich = images.read_image_labels(image, runtime).get(images.LABEL_MPI) == "mpich"
    return hybrid.find_host_launcher(ranks, "mpich" if is_mpich else "openmpi")


def _check_mpi_family(
    launcher: str, family: MpiFamilyName | None, image: Path, runtime: str
) -> None:
    """Compare the launcher's MPI family with the image's, and print a warning if in doubt."""
    from hpctrain.launch import container_image as images

    if family is None:
        print_to_stderr(
            f"the MPI family of {launcher} is unknown, so the image's is not compared; "
            "hpctrain itself checks when it starts"
        )
    elif warning := images.check_image_mpi_matches(image, family, runtime):
        print_to_stderr(warning)


def _openmpi_export_flags(launcher: str, variables: dict[str, str]) -> list[str]:
    """Return the -x flags that make Open MPI's mpirun forward `variables`. srun needs none."""
    if Path(launcher).name == "srun":
        return []
    return [flag for name in variables for flag in ("-x", name)]


@app.command(cls=SectionedHelpCommand)
def inspect(
    image: Image,
    json: Annotated[bool, typer.Option("--json", help="Print all labels as JSON.")] = False,
    program: Program = None,
) -> None:
    """Show the versions of MPI, torch, Horovod and CUDA in an image."""
    from json import dumps

    from hpctrain.launch import container_image as images
    from hpctrain.launch.container import find_container_runtime

    runtime = find_container_runtime(program)
    print_to_stderr(shlex.join(images.apptainer_inspect_argv(image, runtime)))
    labels = images.read_image_labels(image, runtime)
    text = dumps(labels, indent=2, sort_keys=True) if json else images.format_image_labels(labels)
    print_escaped(text)


def _print_and_exec_command(
    argv: list[str], env: dict[str, str], dry_run: bool, folder: Path | None = None
) -> None:
    """Print a command as it would be typed, then exec it, so that signals reach it directly."""
    assignments = [f"{name}={shlex.quote(value)}" for name, value in env.items()]
    line = " ".join([*assignments, shlex.join(argv)])
    line = redact_output(line)
    typer.echo(f"(cd {shlex.quote(str(folder))} && {line})" if folder else line, err=True)
    if dry_run:
        return
    if folder:
        os.chdir(folder)
    try:
        os.execvpe(argv[0], argv, {**os.environ, **env})
    except OSError as error:
        raise BackendError(f"{argv[0]} cannot be started: {error.strerror}") from None
