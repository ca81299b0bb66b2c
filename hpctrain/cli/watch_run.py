"""The `hpctrain watch` command, which shows a live view of a run's progress."""

from __future__ import annotations

from typing import Annotated

import typer

from hpctrain.cli.arguments import RunArgument
from hpctrain.cli.console_output import print_escaped
from hpctrain.cli.shared_options import MAX_INTERVAL_S

_MIN_CURVE_COLUMNS = 10
_MAX_CURVE_COLUMNS = 60
_LABEL_COLUMNS = 30  # the text on both sides of the loss curve
_CLEAR_SCREEN = "\x1b[H\x1b[2J"


def watch(
    run: RunArgument,
    every: Annotated[
        float, typer.Option(min=0.2, max=MAX_INTERVAL_S, help="Seconds between refreshes.")
    ] = 5.0,
    once: Annotated[bool, typer.Option("--once", help="Print the state once and exit.")] = False,
) -> None:
    """Follow a run's progress live, from a login node.

    You can start watching while the job is still waiting in the queue. Pressing Ctrl-C closes the
    display but does not stop the training.
    """
    import shutil
    import sys
    import time

    from hpctrain.launch.job_monitor import render_live_status_screen

    clear = _CLEAR_SCREEN if sys.stdout.isatty() and not once else ""
    previous = ""
    while True:
        free_columns = shutil.get_terminal_size().columns - _LABEL_COLUMNS
        width = max(_MIN_CURVE_COLUMNS, min(_MAX_CURVE_COLUMNS, free_columns))
        text, active = render_live_status_screen(run, width=width)
        if clear or text != previous:
            print(clear, end="")
            print_escaped(text, flush=True)
        previous = text
        if once or not active:
            return
        try:
            time.sleep(every)
        except KeyboardInterrupt:
            return
