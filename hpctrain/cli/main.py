"""The command line. Sub-commands import what they need, so `--help` loads neither torch nor MPI.

Under a launcher every rank runs this file. Rank 0 alone speaks: the others see the same arguments
and, as a rule, the same configuration file, so their complaints would only repeat it.
"""

from __future__ import annotations

import errno
import gc
import os
import socket
import sys
import time
from copy import copy
from pathlib import Path
from shlex import quote
from typing import Annotated

import typer

from hpctrain import __version__
from hpctrain.cli import startup_timeout
from hpctrain.cli.arguments import Config, Set
from hpctrain.cli.calibrate import calibrate
from hpctrain.cli.check import check
from hpctrain.cli.config import config, schema
from hpctrain.cli.container import app as container
from hpctrain.cli.data import data
from hpctrain.cli.diversity import diversity
from hpctrain.cli.doctor import doctor, topology
from hpctrain.cli.evaluate import evaluate
from hpctrain.cli.horovod import horovod
from hpctrain.cli.output import say
from hpctrain.cli.plan import plan
from hpctrain.cli.publish import publish
from hpctrain.cli.report import report
from hpctrain.cli.run import run
from hpctrain.cli.site import app as site
from hpctrain.cli.submit import submit
from hpctrain.cli.sweep import sweep
from hpctrain.cli.verify import verify
from hpctrain.cli.watch import watch
from hpctrain.errors import EXIT_COMPLETE, EXIT_USAGE, HpctrainError
from hpctrain.launch.submit_options import MAX_COUNT
from hpctrain.runs.io_timeout import SAYS_AFTER_S
from hpctrain.transport.launcher_env import launch_from_environment

_ABOUT_ALL = ("-h", "--help", "--version", "--install-completion", "--show-completion")
"""Options of no command."""
_FOR_THE_SHELL = "_HPCTRAIN_COMPLETE"
"""Set where a shell asks how a word may go on."""

app = typer.Typer(
    # Costs 20 ms at each start.
    add_completion=_FOR_THE_SHELL in os.environ or sys.argv[1:2] in [[one] for one in _ABOUT_ALL],
    no_args_is_help=False,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)

EPILOG = """Examples:

\b
  mpirun -n 2 hpctrain                                  the built-in run: handwritten digits
  mpirun -n 4 hpctrain train my.toml --out runs/a       a configuration of your own
  mpirun -n 4 hpctrain train my.toml --out runs/a --resume auto
  hpctrain check my.toml --set lr.base=0.3              validate without MPI
  hpctrain config > my.toml                             start from the built-in one
  hpctrain config --example                             list the examples; add a name to print one
  hpctrain data fashion-mnist                           download the data set of an example
  mpirun -n 4 hpctrain doctor                           what would go wrong here, and the fix
  mpirun -n 4 hpctrain diversity --checkpoint runs/a    how large a batch these gradients bear
  mpirun -n 4 hpctrain plan my.toml --nodes 1,2,4,8 --link 25gbit      how many nodes pay
  mpirun -n 4 hpctrain run --ddp train.py               a script with torch's own DDP or FSDP
  hpctrain verify -- python train.py --lr 0.1           the same on 2 ranks as in one process?
  hpctrain submit my.toml --scheduler slurm --nodes 4 --time 4h
  hpctrain submit --scheduler slurm --nodes 4 -- python train.py      a script of your own
  hpctrain site new mycluster                           a profile of this cluster, for --site

Exit codes: 0 complete, 2 usage, 65 data, 69 backend unavailable, 70 internal, 71 a node or a
process was lost, 73 cannot write, 75 stopped early with a good checkpoint (run again with
--resume auto), 78 configuration, 128+n signal.
"""

RunArgument = Annotated[
    Path, typer.Argument(metavar="RUN", help="A run folder, e.g. runs/digits-001.")
]


@app.callback(invoke_without_command=True, epilog=EPILOG)
def hpctrain(
    version: Annotated[bool, typer.Option("--version", help="Print the version and exit.")] = False,
) -> None:
    """Train PyTorch models on many ranks, started by mpirun, srun or mpiexec.

    Without a command it trains: `hpctrain my.toml` is `hpctrain train my.toml`.
    """
    if version:
        say(f"hpctrain {__version__}")
        raise typer.Exit


@app.command()
def train(
    config: Config = None,
    set_: Set = None,
    out: Annotated[
        Path | None,
        typer.Option(help="Run folder. Default: the next free runs/NAME-001, -002, ..."),
    ] = None,
    resume: Annotated[
        str,
        typer.Option(
            metavar="auto|DIR|never",
            help="auto: continue the newest unfinished run (or --out), else start; DIR: continue "
            "that run; never: start afresh.",
        ),
    ] = "never",
    walltime: Annotated[
        str | None,
        typer.Option(
            metavar="30m", help="Save and exit 75 before this much time has passed: 90, 30m, 4h."
        ),
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Build everything, take one batch, write no file.")
    ] = False,
) -> None:
    """Train. Start it under a launcher: mpirun -n 4 hpctrain train CONFIG.toml.

    A run that is continued without CONFIG.toml takes the configuration it was started with.
    """
    from hpctrain.config.loader import load
    from hpctrain.units import option_seconds

    if walltime is not None:  # refused before torch is loaded, which takes seconds
        option_seconds("--walltime", walltime)
    # Looking for garbage among what is imported takes each rank 0.3 s, and there is none.
    gc.disable()
    from hpctrain.trainer.entrypoint import launch, parse_options

    gc.freeze()
    gc.enable()

    options = parse_options(out=out, resume=resume, walltime=walltime, dry_run=dry_run)
    loaded = load(config or _config_of_the_run(out, resume), set_ or [])
    _speak()
    raise typer.Exit(launch(loaded, options))


app.command()(check)
app.command()(config)
app.command()(data)
app.command()(schema)


@app.command()
def status(
    run: Annotated[
        Path, typer.Argument(metavar="RUN", help="A run folder, or a folder of runs.")
    ] = Path("runs"),
) -> None:
    """Say where a run stands; without RUN list all that are in runs/, the newest first."""
    from hpctrain.launch.job_monitor import unless_waiting
    from hpctrain.runs import status_text
    from hpctrain.runs.run_listing import listing

    say(listing(run) or unless_waiting(run, lambda: status_text.status(run)))


@app.command()
def stop(run: RunArgument) -> None:
    """Ask a run to save and exit with 75, from any machine that sees its folder."""
    from hpctrain.launch import job_monitor

    say(job_monitor.stop(run))


@app.command()
def logs(
    run: RunArgument,
    rank: Annotated[int, typer.Option(min=0, max=MAX_COUNT, help="Whose log.")] = 0,
    lines: Annotated[
        int, typer.Option(min=1, max=MAX_COUNT, help="How many of the last lines.")
    ] = 40,
) -> None:
    """Print the end of one rank's log."""
    from hpctrain.launch.job_monitor import unless_waiting
    from hpctrain.runs import status_text

    say(unless_waiting(run, lambda: status_text.logs(run, rank, lines)))


@app.command()
def export(
    run: Annotated[
        Path,
        typer.Argument(metavar="RUN", help="A run folder, or one of its checkpoints."),
    ],
    out: Annotated[
        Path | None,
        typer.Argument(
            metavar="FILE",
            help="Default: model.safetensors in the run folder. For a Hugging Face model also a "
            "folder, which from_pretrained then loads.",
        ),
    ] = None,
) -> None:
    """Write a run's model as a safetensors file that plain PyTorch loads."""
    from hpctrain.errors import UsageError, WriteError
    from hpctrain.runs.checkpoint import atomic_io, manifest
    from hpctrain.runs.hf_model_files import copy_pretrained_files, has_pretrained_files
    from hpctrain.runs.model_export import MODEL, export_model
    from hpctrain.runs.status_text import last_step

    found = manifest.named(run)
    run_folder = found.path.parent.parent
    pretrained = has_pretrained_files(run_folder)
    if out is None:
        whole = found.path != run  # of a checkpoint that is named, beside the run's last model
        out = run_folder / (MODEL if whole else f"model-{found.path.name}.safetensors")
    elif pretrained and out.suffix != ".safetensors":
        out /= MODEL
    as_folder = pretrained and out.name == MODEL
    if any((folder / manifest.MANIFEST).exists() for folder in out.parents[: 1 + as_folder]):
        raise UsageError(f"{out}: old checkpoints are deleted with all they hold; write elsewhere")
    try:
        if as_folder:
            copy_pretrained_files(run_folder, out.parent)
        export_model(found.path, out)
    except OSError as error:
        raise WriteError(f"{out}: {atomic_io.reason(error)}") from None
    say(f"{out}: the model after step {found.step:,}")
    if found.path != run and (reached := last_step(run_folder)) > found.step:
        say(
            f"hpctrain: warning: the run reached step {reached:,}, but its newest good checkpoint "
            f"is of step {found.step:,}: the exported model lacks the steps in between",
            file=sys.stderr,
        )
    if as_folder:
        say(f'from_pretrained("{out.parent}") loads it')
        return
    say(f'model.load_state_dict(safetensors.torch.load_file("{out}"))')
    if pretrained:
        say(f"for from_pretrained, name a folder: hpctrain export {quote(str(run))} FOLDER")


app.command(context_settings={"allow_interspersed_args": False})(run)
app.command(context_settings={"allow_interspersed_args": False})(verify)
app.command()(submit)
app.command()(calibrate)
app.command()(diversity)
app.command()(evaluate)
app.command()(report)
app.command()(publish)
app.command()(watch)
app.command()(sweep)
app.command()(plan)
app.command()(doctor)
app.command()(topology)
app.command()(horovod)
app.add_typer(container, name="container")
app.add_typer(site, name="site")


def run_command_line(arguments: list[str]) -> int:
    """Run one command; the exit code. Local up to the moment training starts."""
    launch = launch_from_environment()
    rank = launch.rank
    if rank > 0:
        _hush()
    first = arguments[0] if arguments else ""
    if first == "help":
        arguments = [*arguments[1:2], "--help"]
        first = arguments[0]
    asks = _FOR_THE_SHELL in os.environ or first in _ABOUT_ALL
    if not asks and (not first or first.startswith("-") or first.endswith(".toml")):
        arguments = ["train", *arguments]
    if first == "config" and arguments[-1] == "--example":
        arguments = [*arguments, ""]  # typer has no options whose value is optional
    own: list[str] | None = None
    if first == "submit" and "--" in arguments:
        cut = arguments.index("--")
        arguments, own = arguments[:cut], arguments[cut + 1 :]
    if not asks and arguments[0] in _START_MPI and not launch.local_rank:
        # One of each node, as its mounts may be; rank 0 first, which mostly speaks for all.
        wait_s = SAYS_AFTER_S if rank == 0 else 6 * SAYS_AFTER_S
        startup_timeout.begin(lambda message: _tell(rank, message), wait_s)
    try:
        program = app if asks else _with_only(arguments[0])
        result = program(arguments, prog_name="hpctrain", standalone_mode=False, obj=own)
    except HpctrainError as error:
        _complain(rank, str(error))
        return error.exit_code
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_COMPLETE
    except Exception as error:
        if isinstance(error, OSError) and error.errno == errno.ENAMETOOLONG:
            limits = "255 bytes for a name and 4,095 for a path"
            _complain(rank, f"{str(error.filename)[:60]}...: is too long; the limits are {limits}")
            return EXIT_USAGE
        if not hasattr(error, "format_message"):
            raise
        from hpctrain.cli.suggestions import answer

        _complain(rank, answer(error, arguments))
        return EXIT_USAGE
    finally:
        startup_timeout.over()
    return result if isinstance(result, int) else EXIT_COMPLETE


def _with_only(command: str) -> typer.Typer:
    """The program with one command: typer looks at every one that there is, which takes longer."""
    program = copy(app)
    program.registered_commands = [
        one
        for one in app.registered_commands
        if one.callback is not None and (one.name or one.callback.__name__) == command
    ]
    program.registered_groups = [one for one in app.registered_groups if one.name == command]
    return program if program.registered_commands or program.registered_groups else app


def _config_of_the_run(out: Path | None, resume: str) -> Path | None:
    """The configuration a run was started with, where one is continued and no other is given."""
    if resume == "never":
        return None
    folder = out if resume == "auto" else Path(resume)
    path = folder / "config.toml" if folder else None
    return path if path and path.is_file() else None


def _complain(rank: int, message: str) -> None:
    """Say why this process leaves before training; rank 0 at once, the others if need be.

    Any other rank waits for its launcher to end it and speaks when that does not happen: then rank
    0 may have had nothing to complain about. The wait also lets rank 0 be heard, as mpirun ends
    all ranks as soon as one leaves with an error.
    """
    if rank > 0:
        time.sleep(_RANK_0_SPEAKS_WITHIN_S)
    _tell(rank, message)


def _tell(rank: int, message: str) -> None:
    """Say something though ranks above 0 were hushed."""
    if rank > 0:
        message = f"[rank {rank} {socket.gethostname()}] {message}"
    say(f"hpctrain: {message}", file=_voices[1], flush=True)


_START_MPI = {
    "train", "run", "calibrate", "diversity", "evaluate", "plan", "doctor", "topology",
}  # fmt: skip
"""Commands that start MPI, and say so by `let_errors_speak` or `_speak`."""
_RANK_0_SPEAKS_WITHIN_S = 10.0
_voices = (sys.stdout, sys.stderr)


def _hush() -> None:
    sys.stdout = sys.stderr = open(os.devnull, "w")  # noqa: SIM115 - lives as long as the process


def _speak() -> None:
    startup_timeout.over()
    sys.stdout, sys.stderr = _voices
