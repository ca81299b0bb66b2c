"""The `hpctrain logs` command, which prints the end of a rank's log."""

from __future__ import annotations

from typing import Annotated

import typer

from hpctrain.cli.arguments import RunArgument
from hpctrain.cli.console_output import print_escaped
from hpctrain.launch.submit_options import MAX_COUNT


def logs(
    run: RunArgument,
    rank: Annotated[int, typer.Option(min=0, max=MAX_COUNT, help="Rank whose log to print.")] = 0,
    lines: Annotated[int, typer.Option(min=1, max=MAX_COUNT, help="Number of lines.")] = 40,
) -> None:
    """Print the last lines of one rank's log."""
    from hpctrain.launch.job_monitor import describe_run_or_pending_job
    from hpctrain.runs import status_text

    print_escaped(describe_run_or_pending_job(run, lambda: status_text.tail_log(run, rank, lines)))
