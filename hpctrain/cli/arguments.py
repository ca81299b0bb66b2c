"""Declarations of the command-line arguments and options that several commands share."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

ConfigArgument = Annotated[
    Path | None,
    typer.Argument(metavar="CONFIG.toml", help="Configuration. Default: the built-in digits run."),
]
SetOption = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="table.key=value", help="Override a value; repeatable."),
]
Json = Annotated[bool, typer.Option("--json", help="Print JSON instead of text.")]
RunArgument = Annotated[
    Path, typer.Argument(metavar="RUN", help="A run folder, e.g. runs/digits-001.")
]
Checkpoint = Annotated[
    Path, typer.Argument(metavar="RUN|STEP", help="A checkpoint, or a run folder for its newest.")
]
Walltime = Annotated[
    str | None,
    typer.Option(metavar="30m", help="Checkpoint and exit 75 within this time: 90, 30m, 4h."),
]
