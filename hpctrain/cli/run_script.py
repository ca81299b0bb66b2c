"""The `hpctrain run` command, which starts a user's training script on every rank."""

from __future__ import annotations

import os
import sys
from functools import partial
from glob import glob
from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.arguments import Walltime
from hpctrain.cli.console_output import print_to_stderr, unmute_stderr_on_all_ranks
from hpctrain.errors import UsageError

_AS_IN_SUBMIT = "For a program with its own checkpoints, as in `hpctrain submit`."
_own_option = partial(typer.Option, rich_help_panel="Programs with their own checkpoints")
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
    checkpoints: Annotated[str, _own_option(metavar="GLOB", help=_AS_IN_SUBMIT)] = "",
    resume_args: Annotated[str, _own_option(metavar="ARGS", help=_AS_IN_SUBMIT)] = "",
    stop_signal: Annotated[str, _own_option(metavar="TERM", help=_AS_IN_SUBMIT)] = "",
    signal_lead: Annotated[
        str, _own_option(metavar="5m", help="With --checkpoints: the time to save and exit.")
    ] = "5m",
) -> None:
    """Run an existing training script, including DDP or FSDP.

    The options --out and --walltime take effect only with --checkpoints, or if your script calls
    `hpctrain.track(...)` or `handle.track(...)`. Without options, `hpctrain run train.py` is
    equivalent to `python train.py`.

    Example: mpirun -n 4 hpctrain run --out runs/a train.py --lr 0.1
    """
    from hpctrain.control.stop_request import block_sigusr1_until_import
    from hpctrain.custom_loop.core.env_vars import RUN_DIR_VAR, START_FOLDER_VAR, WALLTIME_VAR
    from hpctrain.host.compile_caches import use_private_compile_caches
    from hpctrain.host.launcher_env import is_single_node
    from hpctrain.launch.own_checkpoints.options import parse_own_checkpoints
    from hpctrain.runs.frozen.import_hooks import add_startup_hook
    from hpctrain.transport.network_choice import export_gloo_interface
    from hpctrain.units import parse_duration_option

    argv = list(program or ())
    if not argv:
        raise UsageError("give the program: hpctrain run --out runs/a train.py --lr 0.1")
    own = parse_own_checkpoints(checkpoints, resume_args, stop_signal)
    if own and out is None:
        raise UsageError("--checkpoints: also give a run folder, as in --out runs/a")
    lead_s = parse_duration_option("--signal-lead", signal_lead)
    if argv[0].endswith(".py"):
        argv.insert(0, sys.executable)
    os.environ[START_FOLDER_VAR] = os.getcwd()
    # A vocabulary that is numbered from a set must be the same on every rank and in every job.
    os.environ.setdefault("PYTHONHASHSEED", "0")
    if out is not None:
        out = out.expanduser()
        os.environ[RUN_DIR_VAR] = str(out.absolute())
    walltime_s = None
    if walltime is not None:
        walltime_s = parse_duration_option("--walltime", walltime)
        os.environ[WALLTIME_VAR] = str(walltime_s)
    if os.environ.get("HPCTRAIN_CODE"):  # only a job with frozen code needs this import
        from hpctrain.launch.frozen_code import use_frozen_code

        use_frozen_code(in_this_process=bool(own))  # a supervising process writes env.json
    # The startup hook records how the script ends, even if that is before it imports hpctrain.
    os.environ["HPCTRAIN_REPORT_START"] = "1"
    add_startup_hook()
    use_private_compile_caches()
    # A script may start Gloo without --ddp, from the scheduler's variables.
    if not is_single_node():
        export_gloo_interface()
    if own and out:
        from hpctrain.launch.own_checkpoints.coordinator import SupervisedAttempt
        from hpctrain.runs.run_folder import RunFolder

        env = _meet_ranks(out.parent)
        if ddp:
            _export_torchrun_env(env)
        attempt = SupervisedAttempt(argv, own, RunFolder(out), walltime_s, lead_s)
        raise typer.Exit(attempt.run(env))
    if ddp:
        _export_torchrun_env(_meet_ranks(out.parent if out else Path()))
    block_sigusr1_until_import()
    try:
        os.execvp(argv[0], argv)
    except OSError as error:
        raise UsageError(f"{argv[0]}: cannot be started: {error.strerror}") from None


def _meet_ranks(folder: Path) -> dict[str, str]:
    """Return the environment variables that torch.distributed reads. Collective."""
    from hpctrain.host.launcher_env import detect_launcher_from_env, detect_torch_launcher
    from hpctrain.launch import torch_distributed_env

    if detect_torch_launcher() == "torchrun":
        raise UsageError(
            "torchrun has started this process, and has already set RANK and WORLD_SIZE: leave out "
            "--ddp, or start with mpirun or srun in place of torchrun"
        )
    unmute_stderr_on_all_ranks()
    launch = detect_launcher_from_env()
    return torch_distributed_env.rendezvous_torchrun_env(launch, folder, sys.argv[1:])


def _export_torchrun_env(env: dict[str, str]) -> None:
    from hpctrain.transport.network_choice import export_gloo_interface

    if env["RANK"] == "0" and (overwritten := [name for name in env if name in os.environ]):
        print_to_stderr(f"--ddp overwrites {', '.join(overwritten)}")
    os.environ.update(env)
    if env["GROUP_WORLD_SIZE"] != "1":
        export_gloo_interface(env["MASTER_ADDR"])
    if os.environ.get("CUDA_VISIBLE_DEVICES") == "" or not any(map(glob, _ACCELERATOR_FILES)):
        # Without this variable, Accelerate creates no process group on CPUs.
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")
