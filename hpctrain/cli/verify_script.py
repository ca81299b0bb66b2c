"""The `hpctrain verify` command, which compares a script on N ranks with a single process."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Annotated

import typer

from hpctrain.cli.arguments import Json
from hpctrain.cli.console_output import make_rich_console, print_escaped
from hpctrain.cli.shared_options import MAX_LOCAL_RANKS
from hpctrain.errors import EXIT_BACKEND, EXIT_COMPLETE, EXIT_DATA, UsageError
from hpctrain.launch.submit_options import MAX_COUNT

if TYPE_CHECKING:
    from hpctrain.verify.run_verification import VerificationReport


def verify(
    program: Annotated[
        list[str] | None, typer.Argument(metavar="PROGRAM", help="Python script and arguments.")
    ] = None,
    ranks: Annotated[
        int,
        typer.Option(min=1, max=MAX_LOCAL_RANKS, help="Number of ranks; 1 only tests resuming."),
    ] = 2,
    steps: Annotated[int, typer.Option(min=2, max=MAX_COUNT, help="Optimizer steps to run.")] = 4,
    again: Annotated[
        str,
        typer.Option(
            metavar="ARGS",
            help="Arguments that make the script resume, such as `--resume last.pt`.",
        ),
    ] = "",
    json_: Json = False,
    limit: Annotated[
        str, typer.Option(metavar="2m", help="Timeout for a script that makes no progress.")
    ] = "2m",
) -> None:
    """Check that a script computes the same on N ranks as on one.

    The command runs your script on several ranks and as a single process, and reports where the two
    runs first differ. You do not need to type an MPI launcher, because `verify` starts the ranks
    itself. If your script calls `track`, the command also checks that a stopped and resumed run
    matches an uninterrupted run.

    To test the transition between epochs, `verify` ends the first epoch early. The last two steps
    that `verify` compares belong to the second epoch. If you compare only two steps (`--steps 2`),
    each epoch has one step.

    The exit code is 0 if the compared runs agree, and 65 if they differ. If `verify` cannot record
    the script's training steps, the exit code is 69.

    Example: hpctrain verify -- python train.py --lr 0.1
    """
    from hpctrain.host.launcher_env import detect_launcher_from_env
    from hpctrain.units import parse_duration_option
    from hpctrain.verify.run_verification import verify_script as run

    if detect_launcher_from_env().family != "none":
        raise UsageError("hpctrain verify starts the ranks itself: leave out mpirun or srun")
    limit_s = parse_duration_option("--limit", limit)
    report = run(program or [], ranks, steps, limit_s, shlex.split(again))
    if json_:
        print_escaped(report.to_json())
    else:
        _print_verification_report(report)
    raise typer.Exit(report.exit_code)


def _print_verification_report(report: VerificationReport) -> None:
    """Print whether a training script computed the same on N ranks as in a single process.

    It shows the findings of each stage of the comparison, the script's last output, and the
    verdict.
    """
    from hpctrain.doctor.report import print_check_results

    console = make_rich_console()
    comparison = f"{report.ranks} ranks against one process" if report.ranks > 1 else "one rank"
    console.print(f"{report.command}: {comparison}\n", markup=False)
    print_check_results(report.findings, console)
    # A finding holds the script's output or traceback under the key "said".
    outputs = [finding.values["said"] for finding in report.findings if "said" in finding.values]
    if outputs and outputs[-1]:
        console.print("\nIts last output:\n" + outputs[-1].rstrip(), markup=False, highlight=False)
    verdicts = {
        EXIT_COMPLETE: "the same",
        EXIT_DATA: "they differ",
        EXIT_BACKEND: "the script cannot be followed",
    }
    has_notes = not report.exit_code and any(finding.level == "note" for finding in report.findings)
    verdict = verdicts[report.exit_code]
    if has_notes:
        verdict += ", apart from the notes"
    console.print(f"\n{verdict}")
