"""Where commands print, under a launcher too."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, TextIO

from hpctrain.cli import startup_timeout
from hpctrain.errors import printable
from hpctrain.transport.launcher_env import launch_from_environment

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from rich.console import Console

    from hpctrain.config.loader import Loaded


def say(text: str, *, end: str = "\n", flush: bool = False, file: TextIO | None = None) -> None:
    """Print text that a run folder, another program or another person may have written. Local.

    Args:
        text: Control characters in it are shown as symbols, and characters that the locale cannot
            encode as escapes that TOML understands.
        end: What follows it.
        flush: Whether it has to be seen at once.
        file: Where to; None: standard output.
    """
    text = printable(text)
    stream = file or sys.stdout
    try:
        text.encode(getattr(stream, "encoding", None) or "utf-8")
    except UnicodeEncodeError:
        text = "".join(map(_in_ascii, text))
    print(text, end=end, flush=flush, file=stream)


def _in_ascii(character: str) -> str:
    code = ord(character)
    return character if code < 0x80 else f"\\u{code:04x}" if code <= 0xFFFF else f"\\U{code:08x}"


def load_run(run: Path, overrides: Sequence[str]) -> Loaded:
    """The configuration of a run folder. Local.

    Says first what it calls that lies elsewhere: the folder may come from somebody else.

    Raises:
        ConfigError: as `load`.
    """
    from hpctrain.config.loader import load, merged
    from hpctrain.config_base import functions_from_elsewhere

    tree, _, _ = merged(run / "config.toml", overrides)
    for function in functions_from_elsewhere(tree, run.parent):
        say(f"hpctrain: the run's configuration calls {function}", file=sys.stderr)
    return load(run / "config.toml", overrides)


def make_console() -> Console:
    """Colours at a terminal, plain text elsewhere, ASCII where the locale is not UTF-8. Local."""
    import os

    from hpctrain.runs import console

    launched = launch_from_environment().family != "none"
    terminal = console.find_terminal(launched)
    display = console.choose_display("auto", terminal, os.environ)
    return console.make_console(display, terminal, os.environ)


def let_errors_speak() -> None:
    """Before MPI starts. Local.

    Ranks above 0 were hushed; what goes wrong on one of them alone must be heard.
    """
    startup_timeout.over()
    if launch_from_environment().rank > 0 and sys.__stderr__ is not None:
        sys.stderr = sys.__stderr__
