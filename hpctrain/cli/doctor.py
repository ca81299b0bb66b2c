"""The `hpctrain doctor` and `hpctrain topology` commands, which diagnose a cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.arguments import Json
from hpctrain.cli.output import let_errors_speak, make_console, say


def doctor(
    out: Annotated[Path, typer.Option(metavar="DIR", help="Parent of run folders.")] = Path("runs"),
    json_: Json = False,
    mpi: Annotated[
        bool, typer.Option("--mpi", help="Start MPI under an unknown launcher.")
    ] = False,
    limit: Annotated[str, typer.Option(metavar="2m", help="Timeout; then exit with 69.")] = "2m",
) -> None:
    """Check this machine or job for problems, and suggest fixes.

    It prints one line per finding, with its remedy, and exits with 0, or with 69 if a run would
    fail. Run it alone on a login node, or under a launcher. docs/doctor.md describes the JSON
    output.

    Example: mpirun -n 4 hpctrain doctor
    """
    from hpctrain.doctor.report import Report
    from hpctrain.doctor.run_doctor import run
    from hpctrain.units import option_seconds

    limit_s = option_seconds("--limit", limit)

    def show(report: Report) -> int:
        if json_:
            say(report.to_json(), flush=True)
        else:
            report.show(make_console())
        return report.exit_code

    let_errors_speak()
    raise typer.Exit(run(out, show, with_launcher=mpi or None, limit_s=limit_s))


def topology(
    groups: Annotated[
        str,
        typer.Option(
            metavar="node|numa|switch|world|size:N|nodes:N", help="How to group the ranks."
        ),
    ] = "node",
    full: Annotated[bool, typer.Option("--full", help="Draw every node.")] = False,
    json_: Json = False,
) -> None:
    """Draw the switches, nodes, NUMA domains, ranks and groups.

    Example: mpirun -n 4 hpctrain topology
    """
    from hpctrain.doctor.topology_checks import draw, remarks
    from hpctrain.doctor.topology_command import Survey, run
    from hpctrain.errors import EXIT_COMPLETE

    def show(survey: Survey) -> int:
        if json_:
            say(survey.to_json(), flush=True)
            return EXIT_COMPLETE
        console = make_console()
        console.print(draw(survey.levels, survey.groups, full=full))
        for warning in remarks(survey.levels.topology, survey.levels.switches):
            console.print(warning)
        return EXIT_COMPLETE

    let_errors_speak()
    raise typer.Exit(run(groups, show))
