"""`hpctrain run`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.output import let_errors_speak, say


def run(
    program: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="PROGRAM", help="With its arguments. A file .py is run by this Python."
        ),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(help="Run folder; what it holds is continued. Default: that of `track`."),
    ] = None,
    walltime: Annotated[
        str | None,
        typer.Option(
            metavar="30m", help="Save and exit 75 before this much time has passed: 90, 30m, 4h."
        ),
    ] = None,
    ddp: Annotated[
        bool,
        typer.Option(
            "--ddp",
            help="For scripts with torch's own DDP or FSDP: set RANK, WORLD_SIZE, LOCAL_RANK, "
            "LOCAL_WORLD_SIZE, MASTER_ADDR and MASTER_PORT, as torchrun does.",
        ),
    ] = False,
) -> None:
    """Run a script of your own: mpirun -n 4 hpctrain run --out runs/a train.py --lr 0.1.

    --out and --walltime are for scripts that call hpctrain.track, or track of what hpctrain.attach
    or hpctrain.reconcile returns. Without options `python train.py` does the same.
    """
    import os

    from hpctrain.custom_loop.env_vars import OUT, START_FOLDER, WALLTIME
    from hpctrain.errors import UsageError
    from hpctrain.trainer.stop_request import hold_for_script
    from hpctrain.transport.compile_caches import keep_caches_private
    from hpctrain.units import option_seconds

    words = list(program or ())
    if not words:
        raise UsageError("give the program: hpctrain run --out runs/a train.py --lr 0.1")
    if words[0].endswith(".py"):
        words.insert(0, sys.executable)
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
        os.execvp(words[0], words)
    except OSError as error:
        raise UsageError(f"{words[0]}: cannot be started: {error.strerror}") from None


def _set_for_torch(folder: Path) -> None:
    """Collective. The variables that torch.distributed reads."""
    import os

    from hpctrain.errors import UsageError
    from hpctrain.launch import torch_env
    from hpctrain.transport.launcher_env import launch_from_environment, torch_launcher

    if torch_launcher() == "torchrun":
        raise UsageError(
            "torchrun has started this process, and has set RANK and its like itself: leave out "
            "--ddp, or start with mpirun or srun in place of torchrun"
        )
    let_errors_speak()
    launch = launch_from_environment()
    found = torch_env.variables(launch, folder, sys.argv[1:])
    if launch.rank == 0 and (old := [name for name in found if name in os.environ]):
        say(f"hpctrain: --ddp sets {', '.join(old)} anew", file=sys.stderr)
    os.environ.update(found)
