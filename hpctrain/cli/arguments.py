"""Declarations of the command-line arguments and options that several commands share."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

ConfigArgument = Annotated[
    Path | None,
    typer.Argument(
        metavar="CONFIG.toml", help="Configuration file. Default: the built-in digits run."
    ),
]
SetOption = Annotated[
    list[str] | None,
    typer.Option(
        "--set", metavar="table.key=value", help="Override a configuration value; repeatable."
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print JSON instead of text.")]
Best = Annotated[
    bool, typer.Option("--best", help="Use the model that evaluate.keep_best has kept.")
]
RunArgument = Annotated[
    Path, typer.Argument(metavar="RUN", help="A run folder, e.g. runs/digits-001.")
]
Checkpoint = Annotated[
    Path,
    typer.Argument(
        metavar="RUN|STEP",
        help="A checkpoint folder, or a run folder to use its newest checkpoint.",
    ),
]
Walltime = Annotated[
    str | None,
    typer.Option(
        metavar="30m",
        help="Write a checkpoint and exit with code 75 within this time, such as 90 "
        "(seconds), 30m or 4h.",
    ),
]
