"""`hpctrain verify`."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Annotated

import typer

from hpctrain.cli.options import MAX_LOCAL_RANKS
from hpctrain.cli.output import make_console, say
from hpctrain.launch.submit_options import MAX_COUNT

if TYPE_CHECKING:
    from hpctrain.verify.runner import Report


def verify(
    program: Annotated[
        list[str] | None,
        typer.Argument(metavar="PROGRAM", help="A Python script with its arguments."),
    ] = None,
    ranks: Annotated[
        int,
        typer.Option(
            min=1, max=MAX_LOCAL_RANKS, help="Number of ranks; 1 only rehearses a resume."
        ),
    ] = 2,
    steps: Annotated[
        int,
        typer.Option(
            min=2,
            max=MAX_COUNT,
            help="Number of updates. The last two (of two: one) are in a second epoch.",
        ),
    ] = 4,
    again: Annotated[
        str,
        typer.Option(metavar="WORDS", help='Arguments that make it resume: "--resume last.pt".'),
    ] = "",
    json_: Annotated[bool, typer.Option("--json", help="Print JSON instead, for CI.")] = False,
    limit: Annotated[
        str, typer.Option(metavar="2m", help="Timeout for a script that makes no progress.")
    ] = "2m",
) -> None:
    """Does a script compute the same on N ranks? hpctrain verify -- python train.py --lr 0.1.

    Starts the ranks itself. Names the first thing that differs from one process, and in a tracked
    script the first that differs after a stop and a resume. Exit code 0, 65 if something differs,
    69 if the script cannot be followed.
    """
    from hpctrain.errors import UsageError
    from hpctrain.transport.launcher_env import launch_from_environment
    from hpctrain.units import option_seconds
    from hpctrain.verify.runner import verify as run

    if launch_from_environment().family != "none":
        raise UsageError("hpctrain verify starts the ranks itself: leave out mpirun or srun")
    report = run(program or [], ranks, steps, option_seconds("--limit", limit), shlex.split(again))
    say(report.to_json()) if json_ else _show(report)
    raise typer.Exit(report.exit_code)


def _show(report: Report) -> None:
    """A line for each stage, and what to do about the last."""
    from hpctrain.doctor.report import show_findings

    console = make_console()
    what = f"{report.ranks} ranks against one process" if report.ranks > 1 else "one rank"
    console.print(f"{report.command}: {what}\n", markup=False)
    show_findings(report.findings, console)
    outputs = [one.values["said"] for one in report.findings if "said" in one.values]
    if outputs and (said := outputs[-1]):
        console.print("\nIts last words:\n" + said.rstrip(), markup=False, highlight=False)
    last = {0: "the same", 65: "they differ", 69: "the script cannot be followed"}
    has_notes = not report.exit_code and any(one.level == "note" for one in report.findings)
    console.print(f"\n{last[report.exit_code]}{', apart from the notes' * has_notes}")
