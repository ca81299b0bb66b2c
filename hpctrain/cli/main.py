"""Entry point of the command line: registers the commands, dispatches them and reports errors.

Only the module of the command that runs is imported, and commands import what they need when they
run, so `--help` loads neither torch nor MPI. Under a launcher every rank runs this file, but only
rank 0 prints: the others see the same arguments and, as a rule, the same configuration file, so
their errors would only repeat it.
"""

from __future__ import annotations

import errno
import os
import sys
import time
from collections.abc import Container
from importlib import import_module
from typing import Annotated, Any

import typer

from hpctrain import __version__
from hpctrain.cli import startup_timeout
from hpctrain.cli.console_output import print_escaped
from hpctrain.cli.help_format import SectionedHelpCommand, SectionedHelpGroup
from hpctrain.cli.startup_output import mute_output, print_to_real_stderr
from hpctrain.errors import (
    EXIT_COMPLETE,
    EXIT_PROCESS_LOST,
    EXIT_USAGE,
    HpctrainError,
    UsageError,
    add_locale_advice,
    explain_outage,
)
from hpctrain.host.launcher_env import detect_launcher_from_env
from hpctrain.host.openmp_binding import release_openmp_binding
from hpctrain.runs.io_timeout import WARN_AFTER_S
from hpctrain.transport.failure_detection.failure_kinds import exit_code_for_exception
from hpctrain.transport.failure_detection.failure_reports import (
    REPORTS_ENV,
    report_early_failures,
    report_failure,
)

_GLOBAL_OPTIONS = ("-h", "--help", "--version", "--install-completion", "--show-completion")
"""Options of `hpctrain` itself, which belong to no command."""
_COMPLETION_ENV_VAR = "_HPCTRAIN_COMPLETE"
"""Environment variable that the shell sets when it requests tab completion."""
_MPI_COMMANDS = {"train", "run", "calibrate", "diversity", "evaluate", "plan", "doctor", "topology"}
"""Commands that start MPI, just after `unmute_stderr_on_all_ranks` or `unmute_output`."""
_JOB_COMMANDS = ("train", "run")
"""Commands whose failures a job script may retry."""
_RANK_0_ERROR_GRACE_S = 10.0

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


COMMAND_SECTIONS = {
    "Everyday commands": {
        "train": "train",
        "run": "run_script",
        "check": "check_config",
        "submit": "submit",
        "status": "show_status",
        "watch": "watch_run",
        "logs": "print_logs",
        "stop": "stop_run",
    },
    "Configuration and data": {
        "config": "print_config",
        "data": "download_data",
        "tokenize": "tokenize_corpus",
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
        "export": "export_model",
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


def __getattr__(name: str) -> Any:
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
        mute_output()
    first = arguments[0] if arguments else ""
    if first == "help":
        # `hpctrain help [COMMAND]` means `hpctrain [COMMAND] --help`.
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
    starts_mpi = not is_global and arguments[0] in _MPI_COMMANDS
    if starts_mpi:
        release_openmp_binding()
    if starts_mpi and not launch.local_rank:
        # One rank per node watches for a hung startup, since mounts differ by node. Rank 0 warns
        # first, because its warning usually applies to all nodes.
        wait_s = WARN_AFTER_S if rank == 0 else 6 * WARN_AFTER_S
        startup_timeout.arm_startup_timeout(lambda text: print_to_real_stderr(rank, text), wait_s)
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
        # The reader has gone, as with `| head`. Python's flush at exit must not fail again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_COMPLETE
    except Exception as error:
        if isinstance(error, OSError) and error.errno == errno.ENAMETOOLONG:
            limits = "255 bytes for a name and 4,095 for a path"
            path = str(error.filename)[:60]
            _report_startup_error(rank, f"{path}...: is too long; the limits are {limits}")
            return EXIT_USAGE
        if (outage := explain_outage(error)) is not error:
            report_failure(error)
            _report_startup_error(rank, str(outage))
            return EXIT_PROCESS_LOST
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


def _report_startup_error(rank: int, message: str) -> None:
    """Print an error that occurs before training: at once on rank 0, after a delay on others.

    Any other rank waits for its launcher to kill it, and prints only if that does not happen, since
    rank 0 may then have had no error. The delay also lets rank 0's message through, as mpirun kills
    all ranks as soon as one exits with an error.
    """
    if rank > 0:
        time.sleep(_RANK_0_ERROR_GRACE_S)
    print_to_real_stderr(rank, message)
