"""`hpctrain watch`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.options import MAX_INTERVAL_S
from hpctrain.cli.output import say


def watch(
    run: Annotated[Path, typer.Argument(metavar="RUN", help="The run folder.")],
    every: Annotated[
        float, typer.Option(min=0.2, max=MAX_INTERVAL_S, help="Seconds between two looks.")
    ] = 5.0,
    once: Annotated[bool, typer.Option("--once", help="Look once.")] = False,
) -> None:
    """Follow a run from a login node, also while its job waits; Ctrl-C leaves it alone."""
    import shutil
    import sys
    import time

    from hpctrain.launch.job_monitor import frame

    clear = "\x1b[H\x1b[2J" if sys.stdout.isatty() and not once else ""
    before = ""
    while True:
        text, goes_on = frame(run, width=max(10, min(60, shutil.get_terminal_size().columns - 30)))
        if clear or text != before:
            print(clear, end="")
            say(text, flush=True)
        before = text
        if once or not goes_on:
            return
        try:
            time.sleep(every)
        except KeyboardInterrupt:
            return
