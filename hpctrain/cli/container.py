"""`hpctrain container`: build, inspect and run images; each prints the exact command it runs."""

from __future__ import annotations

from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hpctrain.cli.output import say

if TYPE_CHECKING:
    from hpctrain.launch.site_profile import Site

app = typer.Typer(no_args_is_help=True, help="Build, inspect and run container images.")


class Mpi(str, Enum):
    """MPI families there are images of."""

    openmpi = "openmpi"
    mpich = "mpich"


Program = Annotated[
    str | None,
    typer.Option(
        metavar="PATH", help="apptainer or singularity. Default: the first of them on PATH."
    ),
]
Bind = Annotated[
    list[str] | None,
    typer.Option(metavar="SRC[:DST[:OPTS]]", help="A folder to show inside; may be repeated."),
]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Print the command, do not run it.")]


@app.callback()
def container() -> None:
    """Build, inspect and run container images."""


@app.command()
def build(
    out: Annotated[Path, typer.Argument(metavar="OUT.sif", help="The image to make.")],
    mpi: Annotated[Mpi, typer.Option(help="Family of the launcher it will run under.")] = (
        Mpi.openmpi
    ),
    cuda: Annotated[
        bool, typer.Option("--cuda", help="For NVIDIA GPUs: Horovod with NCCL.")
    ] = False,
    requirements: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="A pip requirements file of more packages to install."),
    ] = None,
    build_arg: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=VALUE", help="A build argument; see the definition file."),
    ] = None,
    bind: Bind = None,
    source: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR", help="A checkout of hpctrain to install. Default: this installation."
        ),
    ] = None,
    program: Program = None,
    dry_run: DryRun = False,
) -> None:
    """Build an image with hpctrain, torch, Horovod and MPI, as an ordinary user."""
    import os

    from hpctrain.errors import UsageError
    from hpctrain.launch.container import build_words, cache_settings, find_program
    from hpctrain.launch.container_definitions import ARGUMENTS_CUDA, DEFINITIONS, find_image_source
    from hpctrain.launch.pip_requirements import requirement_arguments

    if out.exists():
        raise UsageError(f"{out} exists: remove it, or give another name.")
    wrong = [argument for argument in build_arg or [] if "=" not in argument]
    if wrong:
        raise UsageError(f"--build-arg {wrong[0]}: write NAME=VALUE (NAME= for an empty value).")
    if not os.access(out.absolute().parent, os.W_OK):
        raise UsageError(f"{out}: its folder is missing or read-only. Give another place.")
    files = find_image_source(source)
    # The build runs in another folder, so relative paths of the host are made absolute.
    binds = [os.path.join(os.getcwd(), os.path.expanduser(text)) for text in bind or []]
    packages = requirement_arguments(requirements, binds) if requirements else []
    used = find_program(program, required=not dry_run)
    words = build_words(
        DEFINITIONS[mpi.value],
        str(out.absolute()),
        program=used,
        arguments=[*files.arguments, *packages, *(build_arg or [])],
        argument_file=ARGUMENTS_CUDA if cuda else None,
        binds=binds,
        flags=[] if os.geteuid() == 0 else ["--fakeroot"],
    )
    _start(words, cache_settings(used), dry_run, files.folder)


@app.command()
def run(
    image: Annotated[Path, typer.Argument(metavar="IMAGE.sif")],
    arguments: Annotated[
        list[str] | None,
        typer.Argument(metavar="-- ARGUMENTS", help="Words of hpctrain: -- train my.toml ..."),
    ] = None,
    ranks: Annotated[
        int | None, typer.Option(min=1, help="Start so many ranks with the host's launcher.")
    ] = None,
    launcher: Annotated[
        str | None,
        typer.Option(metavar='"mpirun -n 4 ..."', help="The launcher's own words instead."),
    ] = None,
    bind: Bind = None,
    site: Annotated[
        str | None,
        typer.Option(metavar="NAME|FILE.toml", help="Site profile: launcher, binds, variables."),
    ] = None,
    program: Program = None,
    dry_run: DryRun = False,
) -> None:
    """Run hpctrain inside an image, the host's launcher outside.

    Folders that the command names are bound. Without --ranks or --launcher one process starts.
    """
    import os

    from hpctrain.errors import UsageError
    from hpctrain.launch.container import (
        cache_settings,
        can_share,
        exec_words,
        find_program,
        gpu_flag,
    )
    from hpctrain.launch.container_image import LABEL_MPI, check_family, labels
    from hpctrain.launch.hybrid_container_mpi import family_of, folders_of, launcher_here
    from hpctrain.launch.job_spec import parse_words
    from hpctrain.launch.mpirun_session_dir import settings as mpirun_settings

    profile = _profile(site) if site else None
    if ranks and launcher:
        raise UsageError("--ranks or --launcher, not both: put the number into --launcher.")
    start = parse_words("--launcher", launcher) if launcher else []
    family = None
    used = find_program(program or (profile.container if profile else None))
    settings = cache_settings(used)
    environment = {**os.environ, **(profile.environment if profile else {})}
    if not image.exists():
        raise UsageError(f"{image}: no such image (hpctrain container build {image} makes one).")
    if ranks and profile:
        start = [profile.launcher, "-n", str(ranks), *profile.launcher_flags]
        if profile.launcher == "srun" and profile.srun_mpi:
            start.insert(1, f"--mpi={profile.srun_mpi}")
    elif ranks:
        holds = labels(image, used).get(LABEL_MPI)
        start, family = launcher_here(ranks, "mpich" if holds == "mpich" else "openmpi")
    elif start:
        family = family_of(start[0])
    if start:
        family = profile.mpi if profile else family
        if family is None:
            _say(
                f"{start[0]} does not say which MPI it is of, so the image's is not compared; "
                "hpctrain itself checks when it starts"
            )
        elif warning := check_family(image, family, used):
            _say(warning)
        if family == "openmpi":
            settings |= mpirun_settings(start, environment)
        if profile and family == "openmpi" and Path(start[0]).name != "srun":
            # Other nodes get what mpirun is told to pass on; srun and Hydra pass on everything.
            start += [word for name in profile.environment for word in ("-x", name)]
    site_binds = profile.binds if profile else []
    words = [
        *start,
        *exec_words(
            str(image.absolute()),
            program=used,
            binds=[*site_binds, *folders_of(arguments or [], environment), *(bind or [])],
            flags=profile.container_flags if profile else [],
            gpu=gpu_flag(),
            sharens=bool(start) and (not profile or profile.sharens) and can_share(used),
        ),
        "hpctrain",
        *(arguments or []),
    ]
    _start(words, settings | (profile.environment if profile else {}), dry_run)


@app.command()
def inspect(
    image: Annotated[Path, typer.Argument(metavar="IMAGE.sif")],
    json: Annotated[bool, typer.Option("--json", help="All labels, as JSON.")] = False,
    program: Program = None,
) -> None:
    """Say what is in an image: MPI, torch, Horovod, CUDA."""
    import json as json_
    import shlex

    from hpctrain.launch.container import find_program
    from hpctrain.launch.container_image import describe, inspect_words, labels

    used = find_program(program)
    _say(shlex.join(inspect_words(image, used)))
    found = labels(image, used)
    say(json_.dumps(found, indent=2, sort_keys=True) if json else describe(found))


def _profile(name: str) -> Site:
    from hpctrain.launch.site_profile import load_site

    return load_site(name)


def _say(text: str) -> None:
    typer.echo(f"hpctrain: {text}", err=True)


def _start(
    words: list[str], settings: dict[str, str], dry_run: bool, folder: Path | None = None
) -> None:
    """Print a command as it can be typed, then become it (signals then reach it directly)."""
    import os
    import shlex

    from hpctrain.errors import BackendError

    shown = [f"{name}={shlex.quote(value)}" for name, value in settings.items()]
    line = " ".join([*shown, shlex.join(words)])
    typer.echo(f"(cd {shlex.quote(str(folder))} && {line})" if folder else line, err=True)
    if dry_run:
        return
    if folder:
        os.chdir(folder)
    try:
        os.execvpe(words[0], words, {**os.environ, **settings})
    except OSError as error:
        raise BackendError(f"{words[0]} cannot be started: {error.strerror}") from None
