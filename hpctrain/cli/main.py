"""Entry point of the command line: registers the commands, dispatches them and reports errors.

Only the module of the command that runs is imported, and commands import what they need when they
run, so `--help` loads neither torch nor MPI. Under a launcher every rank runs this file, but only
rank 0 prints: the others see the same arguments and, as a rule, the same configuration file, so
their errors would only repeat it.
"""

from __future__ import annotations

import errno
import gc
import os
import socket
import sys
import time
from collections.abc import Container
from importlib import import_module
from pathlib import Path
from shlex import quote
from typing import Annotated

import typer

from hpctrain import __version__
from hpctrain.cli import startup_timeout
from hpctrain.cli.arguments import Checkpoint, ConfigArgument, RunArgument, SetOption, Walltime
from hpctrain.cli.console_output import print_escaped, print_to_stderr
from hpctrain.cli.help_format import SectionedHelpCommand, SectionedHelpGroup
from hpctrain.errors import (
    EXIT_COMPLETE,
    EXIT_USAGE,
    HpctrainError,
    UsageError,
    WriteError,
    add_locale_advice,
)
from hpctrain.launch.submit_options import MAX_COUNT
from hpctrain.runs.io_timeout import WARN_AFTER_S
from hpctrain.transport.failure_detection.failure_kinds import exit_code_for_exception
from hpctrain.transport.failure_detection.failure_reports import (
    REPORTS_ENV,
    report_early_failures,
    report_failure,
)
from hpctrain.transport.launcher_env import detect_launcher_from_env
from hpctrain.transport.start_order import start_mpi_if_first

_GLOBAL_OPTIONS = ("-h", "--help", "--version", "--install-completion", "--show-completion")
"""Options of `hpctrain` itself, which belong to no command."""
_COMPLETION_ENV_VAR = "_HPCTRAIN_COMPLETE"
"""Environment variable that the shell sets when it requests tab completion."""

EPILOG = """Examples:

\b
  mpirun -n 2 hpctrain                   # the built-in run on digits
  hpctrain config > my.toml              # start from its configuration
  hpctrain config --example              # list examples; NAME prints one
  hpctrain config --example full         # all four methods in one file
  hpctrain data fashion-mnist            # download an example's dataset
  hpctrain check my.toml --set lr.base=0.3
  mpirun -n 4 hpctrain train my.toml --out runs/a --resume auto
  mpirun -n 4 hpctrain run --ddp train.py
  hpctrain verify -- python train.py --lr 0.1
  hpctrain submit my.toml --scheduler slurm --nodes 4 --time 4h
  hpctrain submit my.toml --scheduler pbs --container hpctrain.sif
  hpctrain submit --scheduler slurm --nodes 4 -- python train.py

`hpctrain COMMAND --help` shows the options of a command.

Exit codes: 0 complete, 2 usage, 65 data, 69 backend unavailable, 70 internal, 71 a process was
lost or hardware failed, 73 cannot write, 75 stopped early with a good checkpoint (run again with
--resume auto), 78 configuration, 128+n signal.
"""


def hpctrain(
    version: Annotated[bool, typer.Option("--version", help="Print the version and exit.")] = False,
) -> None:
    """Train PyTorch models with mpirun, on SLURM or PBS, or in Apptainer.

    The four methods are Horovod's ring all-reduce, top-k compression, multi-leader groups and an
    adaptive batch size. Bring a TOML file, a DDP script or an unchanged program. A submitted job
    resumes after time limits and lost nodes.

    The default command is train: `hpctrain my.toml` means `hpctrain train my.toml`.
    """
    if version:
        print_escaped(f"hpctrain {__version__}")
        raise typer.Exit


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
    from hpctrain.units import parse_duration_option

    if walltime is not None:  # refused before torch is loaded, which takes seconds
        parse_duration_option("--walltime", walltime)
    start_mpi_if_first()
    # Garbage collection during the imports would cost each rank 0.3 s and find nothing.
    gc.disable()
    from hpctrain.trainer.entrypoint import parse_start_options, train_and_get_exit_code

    gc.freeze()
    gc.enable()

    options = parse_start_options(out=out, resume=resume, walltime=walltime, dry_run=dry_run)
    loaded = load_config(config or _find_resumed_config(out, resume), set_ or [])
    _unmute_output()
    raise typer.Exit(train_and_get_exit_code(loaded, options))


def status(
    run: Annotated[
        Path, typer.Argument(metavar="RUN", help="A run folder, or a folder of runs.")
    ] = Path("runs"),
    json: Annotated[
        bool, typer.Option("--json", help="Print one run's state and account as JSON.")
    ] = False,
) -> None:
    """Show the state of a run, or list all runs.

    For one run, the command also shows where its node-hours went. If you omit RUN, it lists all
    runs in the runs/ folder, newest first.
    """
    from hpctrain.cli.run_status import describe_runs

    print_escaped(describe_runs(run, as_json=json))


def stop(
    run: RunArgument,
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="End a hung run at once. It keeps only its earlier checkpoints."
        ),
    ] = False,
) -> None:
    """Make a run write a checkpoint and exit.

    The stopped run exits with code 75. You can run this command on any machine that has access to
    the run folder.
    """
    from hpctrain.launch import job_monitor

    print_escaped(job_monitor.stop_run(run, force=force))


def logs(
    run: RunArgument,
    rank: Annotated[int, typer.Option(min=0, max=MAX_COUNT, help="Rank whose log to print.")] = 0,
    lines: Annotated[int, typer.Option(min=1, max=MAX_COUNT, help="Number of lines.")] = 40,
) -> None:
    """Print the last lines of one rank's log."""
    from hpctrain.launch.job_monitor import describe_run_or_pending_job
    from hpctrain.runs import status_text

    print_escaped(describe_run_or_pending_job(run, lambda: status_text.tail_log(run, rank, lines)))


def export(
    run: Checkpoint,
    out: Annotated[
        Path | None,
        typer.Argument(
            metavar="FILE",
            help="Output file. For a Hugging Face model you can instead name a folder, which "
            "from_pretrained then loads. Default: model.safetensors in the run folder.",
        ),
    ] = None,
) -> None:
    """Export a run's model as a safetensors file for plain PyTorch."""
    from hpctrain.runs.checkpoint import atomic_io, manifest
    from hpctrain.runs.hf_model_files import copy_hf_files, export_adapter, has_hf_config
    from hpctrain.runs.model_export import MODEL_FILE, export_model
    from hpctrain.runs.status_text import read_last_step

    checkpoint = manifest.find_checkpoint_at_path(run)
    run_folder = checkpoint.path.parent.parent
    pretrained = has_hf_config(run_folder)
    if out is None:
        # The export of a named checkpoint must not replace that of the run's final model.
        step_file = f"model-{checkpoint.path.name}.safetensors"
        out = run_folder / (MODEL_FILE if checkpoint.path != run else step_file)
    elif pretrained and out.suffix != ".safetensors":
        out /= MODEL_FILE
    as_folder = pretrained and out.name == MODEL_FILE
    enclosing = [out.parent, out.parent.parent] if as_folder else [out.parent]
    if any((folder / manifest.MANIFEST_FILE).exists() for folder in enclosing):
        raise UsageError(
            f"{out} is inside a checkpoint's folder, which is deleted when newer checkpoints "
            "replace it. Export to a path outside the checkpoint"
        )
    try:
        if as_folder:
            copy_hf_files(run_folder, out.parent)
        export_model(checkpoint.path, out)
        if as_folder:
            export_adapter(run_folder, out.parent)
    except OSError as error:
        raise WriteError(f"{out}: {atomic_io.format_os_error(error)}") from None
    print_escaped(f"{out}: the model after step {checkpoint.step:,}")
    if checkpoint.path != run and (final_step := read_last_step(run_folder)) > checkpoint.step:
        print_to_stderr(
            f"warning: the run reached step {final_step:,}, but its newest good checkpoint "
            f"is of step {checkpoint.step:,}: the exported model lacks the steps in between"
        )
    if as_folder:
        print_escaped(f'from_pretrained("{out.parent}") loads it')
        return
    print_escaped(f'model.load_state_dict(safetensors.torch.load_file("{out}"))')
    if pretrained:
        command = f"hpctrain export {quote(str(run))} FOLDER"
        print_escaped(f"for from_pretrained, name a folder: {command}")


COMMAND_SECTIONS = {
    "Everyday commands": {
        "train": "main",
        "run": "run_script",
        "check": "check_config",
        "submit": "submit",
        "status": "main",
        "watch": "watch_run",
        "logs": "main",
        "stop": "main",
    },
    "Configuration and data": {
        "config": "print_config",
        "data": "download_data",
        "schema": "print_config",
    },
    "Cluster setup": {
        "horovod": "install_horovod",
        "site": "site_profiles",
        "container": "container",
    },
    "Results": {
        "report": "report",
        "evaluate": "evaluate",
        "predict": "predict",
        "export": "main",
        "publish": "publish_metrics",
    },
    "Diagnostics": {
        "doctor": "doctor",
        "verify": "verify_script",
        "profile": "profile_run",
        "topology": "doctor",
    },
    "Tuning and scaling": {
        "plan": "plan_scaling",
        "sweep": "sweep",
    },
    "Research": {
        "calibrate": "calibrate_batch_size",
        "diversity": "gradient_diversity",
    },
}
"""The commands under their headings, in the order in which `hpctrain --help` lists them.

Each names its module in this package. The module has a function with the command's name or, for a
command with subcommands, a typer app called `app`.
"""
_ALL_COMMANDS = {name for section in COMMAND_SECTIONS.values() for name in section}
_COMMANDS_WITH_SUBCOMMANDS = ("site", "container")


def _build_app(commands: Container[str]) -> typer.Typer:
    """Build the typer app with these commands, and import only their modules."""
    has_global_option = len(sys.argv) > 1 and sys.argv[1] in _GLOBAL_OPTIONS
    program = typer.Typer(
        cls=SectionedHelpGroup,
        # Completion support costs 20 ms, so it is enabled only where it may be used.
        add_completion=_COMPLETION_ENV_VAR in os.environ or has_global_option,
        no_args_is_help=False,
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 80},
    )
    program.callback(invoke_without_command=True, epilog=EPILOG)(hpctrain)
    for title, section in COMMAND_SECTIONS.items():
        for name, module_name in section.items():
            if name not in commands:
                continue
            module = import_module(f"hpctrain.cli.{module_name}")
            if name in _COMMANDS_WITH_SUBCOMMANDS:
                program.add_typer(module.app, name=name, rich_help_panel=title)
            else:
                program.command(
                    cls=SectionedHelpCommand,
                    # Options that follow a user's script belong to that script.
                    context_settings={"allow_interspersed_args": name not in ("run", "verify")},
                    rich_help_panel=title,
                )(getattr(module, name))
    return program


def __getattr__(name: str) -> typer.Typer:
    """Build `app`, the typer app with all commands, only for those who ask for it."""
    if name == "app":
        return _build_app(_ALL_COMMANDS)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def run_command_line(arguments: list[str]) -> int:
    """Parse the arguments, run the command and return its exit code.

    Local until training starts.
    """
    launch = detect_launcher_from_env()
    rank = launch.rank
    if rank > 0:
        _mute_output()
    first = arguments[0] if arguments else ""
    if first == "help":
        arguments = [*arguments[1:2], "--help"]
        first = arguments[0]
    is_global = _COMPLETION_ENV_VAR in os.environ or first in _GLOBAL_OPTIONS
    names_no_command = not first or first.startswith("-") or first.endswith(".toml")
    if names_no_command and not is_global:
        arguments = ["train", *arguments]
    if first == "config" and arguments[-1] == "--example":
        arguments = [*arguments, ""]  # typer has no options whose value is optional
    user_argv: list[str] | None = None
    if first == "submit" and "--" in arguments:
        separator = arguments.index("--")
        user_argv = arguments[separator + 1 :]
        arguments = arguments[:separator]
    if not is_global and arguments[0] in _MPI_COMMANDS and not launch.local_rank:
        # One rank per node, since mounts differ by node. Rank 0 warns first, usually for all.
        wait_s = WARN_AFTER_S if rank == 0 else 6 * WARN_AFTER_S
        startup_timeout.arm_startup_timeout(lambda text: _print_to_real_stderr(rank, text), wait_s)
    try:
        if first.endswith("-completion") and is_global and len(arguments) > 1:
            raise UsageError(
                f"{first} takes no argument, but got {arguments[1]!r}. It detects the shell that "
                "runs it, so run it in the shell that you want completion for"
            )
        # Help, completion and the suggestion for a mistyped command need all commands.
        needs_all = is_global or arguments[0] not in _ALL_COMMANDS
        program = _build_app(_ALL_COMMANDS if needs_all else arguments[:1])
        result = program(arguments, prog_name="hpctrain", standalone_mode=False, obj=user_argv)
    except HpctrainError as error:
        code = error.exit_code
        if arguments[0] in _JOB_COMMANDS:
            report_failure(error)
            code = exit_code_for_exception(error)
        _report_startup_error(rank, add_locale_advice(str(error)))
        return code
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_COMPLETE
    except Exception as error:
        if isinstance(error, OSError) and error.errno == errno.ENAMETOOLONG:
            limits = "255 bytes for a name and 4,095 for a path"
            path = str(error.filename)[:60]
            _report_startup_error(rank, f"{path}...: is too long; the limits are {limits}")
            return EXIT_USAGE
        is_parser_error = hasattr(error, "format_message")
        if not is_parser_error:
            if REPORTS_ENV in os.environ and arguments[0] in _JOB_COMMANDS:
                report_early_failures()
            raise
        from hpctrain.cli.typo_suggestions import explain_usage_error

        _report_startup_error(rank, explain_usage_error(error, arguments))
        return EXIT_USAGE
    finally:
        startup_timeout.cancel_startup_timeout()
    return result if isinstance(result, int) else EXIT_COMPLETE


def _find_resumed_config(out: Path | None, resume: str) -> Path | None:
    """Return the stored config.toml of the run that is being resumed, if there is one."""
    if resume == "never":
        return None
    folder = out if resume == "auto" else Path(resume)
    path = folder / "config.toml" if folder else None
    return path if path and path.is_file() else None


def _report_startup_error(rank: int, message: str) -> None:
    """Print an error that occurs before training: at once on rank 0, after a delay on others.

    Any other rank waits for its launcher to kill it, and prints only if that does not happen, since
    rank 0 may then have had no error. The delay also lets rank 0's message through, as mpirun kills
    all ranks as soon as one exits with an error.
    """
    if rank > 0:
        time.sleep(_RANK_0_ERROR_GRACE_S)
    _print_to_real_stderr(rank, message)


def _print_to_real_stderr(rank: int, message: str) -> None:
    """Print a message to the original stderr, even if this rank's output goes to /dev/null.

    Ranks above 0 add their rank number and host name.
    """
    if rank > 0:
        message = f"[rank {rank} {socket.gethostname()}] {message}"
    print_escaped(f"hpctrain: {message}", file=_original_streams[1], flush=True)


_MPI_COMMANDS = {"train", "run", "calibrate", "diversity", "evaluate", "plan", "doctor", "topology"}
"""Commands that start MPI, just after `unmute_stderr_on_all_ranks` or `_unmute_output`."""
_JOB_COMMANDS = ("train", "run")
"""Commands whose failures a job script may retry."""
_RANK_0_ERROR_GRACE_S = 10.0
_original_streams = (sys.stdout, sys.stderr)


def _mute_output() -> None:
    """Redirect stdout and stderr to /dev/null, so that only rank 0 prints during startup."""
    sys.stdout = sys.stderr = open(os.devnull, "w")  # noqa: SIM115 - lives as long as the process


def _unmute_output() -> None:
    """Restore stdout and stderr and cancel the startup timeout, just before MPI starts."""
    startup_timeout.cancel_startup_timeout()
    sys.stdout, sys.stderr = _original_streams
