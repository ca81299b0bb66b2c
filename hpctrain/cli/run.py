"""The `hpctrain run` command, which starts a user's training script on every rank."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.arguments import Walltime
from hpctrain.cli.output import let_errors_speak, print_notice
from hpctrain.errors import UsageError


def run(
    program: Annotated[
        list[str] | None,
        typer.Argument(metavar="PROGRAM", help="Command line; a .py file is run by this Python."),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(help="Run folder, resumed if it exists. Default: that of `track`."),
    ] = None,
    walltime: Walltime = None,
    ddp: Annotated[
        bool,
        typer.Option(
            "--ddp",
            help="For scripts with torch's own DDP or FSDP: set RANK, WORLD_SIZE, LOCAL_RANK, "
            "LOCAL_WORLD_SIZE, MASTER_ADDR and MASTER_PORT, as torchrun does.",
        ),
    ] = False,
) -> None:
    """Run your own training script, also one with DDP or FSDP.

    --out and --walltime apply to scripts that call hpctrain.track, or the track method of the
    handle that hpctrain.attach or hpctrain.reconcile returns. Without options it is the same as
    `python train.py`.

    Example: mpirun -n 4 hpctrain run --out runs/a train.py --lr 0.1
    """
    from hpctrain.custom_loop.env_vars import OUT, START_FOLDER, WALLTIME
    from hpctrain.trainer.stop_request import hold_for_script
    from hpctrain.transport.compile_caches import keep_caches_private
    from hpctrain.units import option_seconds

    argv = list(program or ())
    if not argv:
        raise UsageError("give the program: hpctrain run --out runs/a train.py --lr 0.1")
    if argv[0].endswith(".py"):
        argv.insert(0, sys.executable)
    os.environ[START_FOLDER] = os.getcwd()
    if out is not None:
        out = out.expanduser()
        os.environ[OUT] = str(out.absolute())
    if walltime is not None:
        os.environ[WALLTIME] = str(option_seconds("--walltime", walltime))
    if ddp:
        _set_for_torch(out.parent if out else Path())
    keep_caches_private()
    hold_for_script()
    try:
        os.execvp(argv[0], argv)
    except OSError as error:
        raise UsageError(f"{argv[0]}: cannot be started: {error.strerror}") from None


def _set_for_torch(folder: Path) -> None:
    """Set the environment variables that torch.distributed reads, like torchrun. Collective."""
    from hpctrain.launch import torch_env
    from hpctrain.transport.launcher_env import launch_from_environment, torch_launcher

    if torch_launcher() == "torchrun":
        raise UsageError(
            "torchrun has started this process, and has set RANK and its like itself: leave out "
            "--ddp, or start with mpirun or srun in place of torchrun"
        )
    let_errors_speak()
    launch = launch_from_environment()
    env = torch_env.variables(launch, folder, sys.argv[1:])
    if launch.rank == 0 and (overwritten := [name for name in env if name in os.environ]):
        print_notice(f"--ddp sets {', '.join(overwritten)} anew")
    os.environ.update(env)
