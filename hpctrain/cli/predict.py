"""The `hpctrain predict` command, which applies a run's model to new data."""

from __future__ import annotations

import sys
import time
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.arguments import Best, RunArgument, SetOption
from hpctrain.cli.console_output import print_escaped, print_to_stderr
from hpctrain.cli.fast_imports import importing_without_gc
from hpctrain.cli.saved_config import load_run_config
from hpctrain.errors import UsageError
from hpctrain.host.launcher_env import detect_launcher_from_env


def predict(
    run: RunArgument,
    source: Annotated[
        str,
        typer.Argument(
            metavar="INPUT",
            help="A table, a folder of images, or arrays (FILE, FILE:NAME or a pattern), like "
            "the run's training data. It needs no targets. A run on a text table also takes a "
            ".txt file with a text on each line.",
        ),
    ],
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="The .csv file to write; for arrays also .npy or .nc. Default: predictions.csv.",
        ),
    ] = None,
    best: Best = False,
    keep: Annotated[
        list[str] | None,
        typer.Option(
            metavar="COLUMN",
            help="Copy this column of a table, such as an id, to the output. May be repeated.",
        ),
    ] = None,
    max_new_tokens: Annotated[
        int | None,
        typer.Option(metavar="N", help="The most tokens of a generated answer. Default: 256."),
    ] = None,
    no_check: Annotated[
        bool,
        typer.Option(
            "--no-check", help="Use the model even if its outputs are not those of the trained one."
        ),
    ] = False,
    set_: SetOption = None,
) -> None:
    """Write the predictions of a run's model for new data.

    The command applies the run's own preprocessing, and writes the predictions in the order of the
    input, in the original units and class names. It needs neither MPI nor the training data.

    Example: hpctrain predict runs/a new.csv --out predictions.csv
    """
    if (detect_launcher_from_env().size or 1) > 1:
        raise UsageError("predict runs in one process: start it without mpirun or srun")
    with importing_without_gc():
        from hpctrain.analysis.predict.predictions import write_predictions
    from hpctrain.analysis.predict.trained_model import check_configured_run, load_trained_model
    from hpctrain.cli.earlier_outputs import is_predictions
    from hpctrain.cli.output_files import check_output_file

    loaded = load_run_config(check_configured_run(run), set_ or [])
    target = (out or Path("predictions.csv")).expanduser()
    inputs = [source, *map(str.strip, source.split(","))]
    columns = getattr(loaded.run.data, "targets", None) or []
    if not columns and hasattr(loaded.run.data, "answer"):
        columns = loaded.run.data.answer or "answer"
    is_earlier = partial(is_predictions, targets=[columns] if isinstance(columns, str) else columns)
    check_output_file(target, is_earlier, is_named=bool(out), runs=[run], inputs=inputs)
    model = load_trained_model(run, loaded.run, "best" if best else "last", check=not no_check)
    every_s = 2.0 if sys.stderr.isatty() else 30.0
    shown_s = time.monotonic()

    def show_progress(count: int) -> None:
        nonlocal shown_s
        if time.monotonic() - shown_s >= every_s:
            shown_s = time.monotonic()
            print_to_stderr(f"{count:,} samples so far")

    count = write_predictions(run, model, source, target, show_progress, keep or [], max_new_tokens)
    noun = "samples" if count > 1 else "sample"
    print_escaped(f"{target}: predictions for {count:,} {noun}")
