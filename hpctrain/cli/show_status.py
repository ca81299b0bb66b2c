"""The `hpctrain status` command, which shows the state of a run or lists all runs."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.console_output import print_escaped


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
