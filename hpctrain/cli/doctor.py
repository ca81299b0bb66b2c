"""The `hpctrain doctor` and `hpctrain topology` commands, which diagnose a cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.arguments import Json
from hpctrain.cli.console_output import make_rich_console, print_escaped, unmute_stderr_on_all_ranks


def doctor(
    out: Annotated[
        Path, typer.Option(metavar="DIR", help="The folder that will contain the run folders.")
    ] = Path("runs"),
    json_: Json = False,
    mpi: Annotated[
        bool, typer.Option("--mpi", help="Initialize MPI even if the launcher is not recognized.")
    ] = False,
    limit: Annotated[
        str,
        typer.Option(
            metavar="2m", help="Time limit for the checks, after which the exit code is 69."
        ),
    ] = "2m",
) -> None:
    """Check this machine or job for problems, and suggest fixes.

    The command prints one line per finding, with a suggested fix. If the command finds a problem
    that would make training fail, it exits with code 69. Otherwise, the exit code is 0. You can run
    the command as a single process on a login node, or on several ranks with an MPI launcher. For
    the format of the JSON output, see docs/guides/site-profiles.md.

    Example: mpirun -n 4 hpctrain doctor
    """
    from hpctrain.doctor.report import DiagnosticsReport
    from hpctrain.doctor.run_doctor import run_cluster_diagnostics
    from hpctrain.units import parse_duration_option

    limit_s = parse_duration_option("--limit", limit)

    def show(report: DiagnosticsReport) -> int:
        if json_:
            print_escaped(report.to_json(), flush=True)
        else:
            report.print_table(make_rich_console())
        return report.exit_code

    unmute_stderr_on_all_ranks()
    with_launcher = True if mpi else None  # None: detect it
    code = run_cluster_diagnostics(out, show, with_launcher=with_launcher, limit_s=limit_s)
    raise typer.Exit(code)


def topology(
    groups: Annotated[
        str,
        typer.Option(
            metavar="node|numa|switch|auto|world|size:N|nodes:N", help="Grouping of the ranks."
        ),
    ] = "node",
    full: Annotated[bool, typer.Option("--full", help="Draw every node.")] = False,
    json_: Json = False,
) -> None:
    """Draw the switches, nodes, NUMA domains, ranks and groups.

    Example: mpirun -n 4 hpctrain topology
    """
    from hpctrain.doctor.topology_checks import build_topology_tree, explain_missing_topology
    from hpctrain.doctor.topology_command import TopologyReport, run_topology_command
    from hpctrain.errors import EXIT_COMPLETE

    def show(survey: TopologyReport) -> int:
        if json_:
            print_escaped(survey.to_json(), flush=True)
            return EXIT_COMPLETE
        console = make_rich_console()
        hierarchy = survey.hierarchy
        console.print(build_topology_tree(hierarchy, survey.groups, full=full))
        for warning in explain_missing_topology(hierarchy.topology, hierarchy.switches):
            console.print(warning)
        return EXIT_COMPLETE

    unmute_stderr_on_all_ranks()
    raise typer.Exit(run_topology_command(groups, show))
