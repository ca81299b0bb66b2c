"""The `hpctrain stop` command, which makes a run write a checkpoint and exit."""

from __future__ import annotations

from typing import Annotated

import typer

from hpctrain.cli.arguments import RunArgument
from hpctrain.cli.console_output import print_escaped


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
