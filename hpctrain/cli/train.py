"""The `hpctrain train` command, which trains the model of a configuration file."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.arguments import ConfigArgument, SetOption, Walltime
from hpctrain.cli.fast_imports import importing_without_gc
from hpctrain.cli.startup_output import unmute_output
from hpctrain.transport.start_order import start_mpi_if_first


def train(
    config: ConfigArgument = None,
    set_: SetOption = None,
    out: Annotated[
        Path | None, typer.Option(help="Run folder. Default: the next free runs/NAME-NNN.")
    ] = None,
    resume: Annotated[
        str,
        typer.Option(
            metavar="auto|DIR|never",
            help="With auto, resume the newest unfinished run (or the run in --out), and start a "
            "new run if there is none. With DIR, resume the run in that folder. With "
            "never, start a new run.",
        ),
    ] = "never",
    walltime: Walltime = None,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run", help="Set up the run and process one batch, without writing any files."
        ),
    ] = False,
) -> None:
    """Train the model that a configuration file describes.

    Start this command with an MPI launcher, such as mpirun. When you resume a run, you can omit
    CONFIG.toml to keep the run's existing configuration.

    Example: mpirun -n 4 hpctrain train my.toml --out runs/a
    """
    from hpctrain.config.loader import load_config
    from hpctrain.trainer.memory_reuse import may_reuse_memory
    from hpctrain.transport.horovod_on_demand import allow_on_demand
    from hpctrain.units import parse_duration_option

    if walltime is not None:
        # Reject a bad value before importing torch, which takes seconds.
        parse_duration_option("--walltime", walltime)
    start_mpi_if_first()
    with importing_without_gc():
        from hpctrain.trainer.entrypoint import parse_start_options, train_and_get_exit_code

    allow_on_demand()

    options = parse_start_options(out=out, resume=resume, walltime=walltime, dry_run=dry_run)
    options = replace(options, reuse_memory=may_reuse_memory())
    loaded = load_config(config or _find_resumed_config(out, resume), set_ or [])
    unmute_output()
    raise typer.Exit(train_and_get_exit_code(loaded, options))


def _find_resumed_config(out: Path | None, resume: str) -> Path | None:
    """Return the stored config.toml of the run that is being resumed, if there is one."""
    if resume == "never":
        return None
    folder = out if resume == "auto" else Path(resume)
    path = folder / "config.toml" if folder else None
    return path if path and path.is_file() else None
