"""The `hpctrain run` command, which starts a user's training script on every rank."""

from __future__ import annotations

import os
import sys
from glob import glob
from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.arguments import Walltime
from hpctrain.cli.console_output import print_to_stderr, unmute_stderr_on_all_ranks
from hpctrain.errors import UsageError

_ACCELERATOR_FILES = (
    "/dev/nvidia[0-9]*",
    "/dev/kfd",
    "/dev/dxg",
    "/dev/dri/render*",
    "/dev/accel*",
)


def run(
    program: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="PROGRAM",
            help="The script and its arguments. A .py file runs in hpctrain's Python interpreter.",
        ),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(help="Run folder to create or resume. Default: the folder given to track()."),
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
    """Run an existing training script, including DDP or FSDP.

    The options --out and --walltime take effect only if your script calls `hpctrain.track(...)` or
    `handle.track(...)`. Without options, `hpctrain run train.py` is equivalent to
    `python train.py`.

    Example: mpirun -n 4 hpctrain run --out runs/a train.py --lr 0.1
    """
    from hpctrain.control.stop_request import block_sigusr1_until_import
    from hpctrain.custom_loop.env_vars import RUN_DIR_VAR, START_FOLDER_VAR, WALLTIME_VAR
    from hpctrain.runs.frozen.import_hooks import add_startup_hook
    from hpctrain.transport.compile_caches import use_private_compile_caches
    from hpctrain.units import parse_duration_option

    argv = list(program or ())
    if not argv:
        raise UsageError("give the program: hpctrain run --out runs/a train.py --lr 0.1")
    if argv[0].endswith(".py"):
        argv.insert(0, sys.executable)
    os.environ[START_FOLDER_VAR] = os.getcwd()
    if out is not None:
        out = out.expanduser()
        os.environ[RUN_DIR_VAR] = str(out.absolute())
    if walltime is not None:
        os.environ[WALLTIME_VAR] = str(parse_duration_option("--walltime", walltime))
    if os.environ.get("HPCTRAIN_CODE"):  # other runs are spared the imports
        from hpctrain.launch.frozen_code import use_frozen_code

        use_frozen_code(in_this_process=False)
    # The hook sees how the script ends, also before its own import of hpctrain.
    os.environ["HPCTRAIN_REPORT_START"] = "1"
    add_startup_hook()
    if ddp:
        _export_torchrun_env(out.parent if out else Path())
    use_private_compile_caches()
    block_sigusr1_until_import()
    try:
        os.execvp(argv[0], argv)
    except OSError as error:
        raise UsageError(f"{argv[0]}: cannot be started: {error.strerror}") from None


def _export_torchrun_env(folder: Path) -> None:
    """Set the environment variables that torch.distributed reads, like torchrun. Collective."""
    from hpctrain.launch import torch_distributed_env
    from hpctrain.transport.launcher_env import detect_launcher_from_env, detect_torch_launcher

    if detect_torch_launcher() == "torchrun":
        raise UsageError(
            "torchrun has started this process, and has set RANK and its like itself: leave out "
            "--ddp, or start with mpirun or srun in place of torchrun"
        )
    unmute_stderr_on_all_ranks()
    launch = detect_launcher_from_env()
    env = torch_distributed_env.rendezvous_torchrun_env(launch, folder, sys.argv[1:])
    if launch.rank == 0 and (overwritten := [name for name in env if name in os.environ]):
        print_to_stderr(f"--ddp overwrites {', '.join(overwritten)}")
    os.environ.update(env)
    if os.environ.get("CUDA_VISIBLE_DEVICES") == "" or not any(map(glob, _ACCELERATOR_FILES)):
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")  # or its ranks form no process group
