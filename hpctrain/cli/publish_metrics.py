"""The `hpctrain publish` command, which uploads a run's metrics to an experiment tracker."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import typer

from hpctrain.cli.arguments import RunArgument
from hpctrain.cli.console_output import print_escaped
from hpctrain.cli.shared_options import MAX_INTERVAL_S


def publish(
    run: RunArgument,
    to: Annotated[str, typer.Option(metavar="mlflow|wandb", help="The experiment tracker.")],
    project: Annotated[str, typer.Option(help="MLflow experiment or W&B project.")] = "hpctrain",
    url: Annotated[
        str, typer.Option(help="Server URL. Default: from the tracker's environment variables.")
    ] = "",
    every: Annotated[
        float,
        typer.Option(
            min=0,
            max=MAX_INTERVAL_S,
            help="Repeat the upload at this interval in seconds; 0 uploads once.",
        ),
    ] = 0.0,
) -> None:
    """Upload a run's metrics to MLflow or Weights & Biases.

    Run this command on a login node. The training job itself never contacts MLflow or Weights &
    Biases. If you repeat the command, it uploads only the metrics that were logged since the last
    upload. With --every, the command keeps uploading until the run ends.
    """
    from hpctrain.analysis import experiment_trackers as trackers
    from hpctrain.errors import UsageError

    if to not in trackers.TRACKERS:
        raise UsageError(f"--to {to}: unknown experiment tracker; write mlflow or wandb")
    connect = partial(trackers.connect_tracker, to, url, project)
    if every:
        trackers.upload_until_run_ends(run, to, connect, every, print_escaped)
        return
    count, run_id = trackers.upload_run_metrics(run, to, connect())
    print_escaped(f"{count} steps sent to {to}, project {project}, run {run_id}")
