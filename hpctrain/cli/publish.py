"""`hpctrain publish`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.options import MAX_INTERVAL_S
from hpctrain.cli.output import say


def publish(
    run: Annotated[Path, typer.Argument(metavar="RUN", help="The run folder.")],
    to: Annotated[str, typer.Option(metavar="mlflow|wandb", help="The tracker.")],
    project: Annotated[str, typer.Option(help="Experiment or project there.")] = "hpctrain",
    url: Annotated[str, typer.Option(help="Of its server. Default: as its variables say.")] = "",
    every: Annotated[
        float,
        typer.Option(
            min=0,
            max=MAX_INTERVAL_S,
            help="Again every so many seconds, until the run ends; 0: once.",
        ),
    ] = 0.0,
) -> None:
    """Send a run's record to MLflow or Weights & Biases, from a login node.

    The same command sends what is new since. Nothing of it runs inside the job.
    """
    from hpctrain.analysis.publish import TRACKERS, connect, follow
    from hpctrain.analysis.publish import publish as send
    from hpctrain.errors import UsageError

    if to not in TRACKERS:
        raise UsageError(f"--to {to}: write mlflow or wandb")
    if every:
        follow(run, to, lambda: connect(to, url, project), every, say)
        return
    count, known = send(run, to, connect(to, url, project))
    say(f"{count} steps sent to {to}, project {project}, run {known}")
