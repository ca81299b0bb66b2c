"""Terminal output of the commands: safe printing, rich consoles, and stderr under a launcher."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, TextIO

from hpctrain.cli import startup_timeout
from hpctrain.errors import make_printable
from hpctrain.host.launcher_env import detect_launcher_from_env

if TYPE_CHECKING:
    from rich.console import Console


def print_escaped(
    text: str, *, end: str = "\n", flush: bool = False, file: TextIO | None = None
) -> None:
    """Print untrusted text, such as a run folder's contents, with control characters escaped.

    Args:
        text: Its control characters are shown as symbols, and characters that the locale cannot
            encode as TOML escape sequences.
        end: Appended to the text, as for `print`.
        flush: Flush the stream afterwards.
        file: The stream to write to; None: standard output.
    """
    text = make_printable(text)
    stream = file or sys.stdout
    try:
        text.encode(getattr(stream, "encoding", None) or "utf-8")
    except UnicodeEncodeError:
        text = "".join(map(_escape_non_ascii, text))
    print(text, end=end, flush=flush, file=stream)


def print_to_stderr(text: str) -> None:
    """Print a note or a warning to stderr, prefixed with the program's name."""
    print_escaped(f"hpctrain: {text}", file=sys.stderr)


def _escape_non_ascii(character: str) -> str:
    code = ord(character)
    if code < 0x80:
        return character
    if code <= 0xFFFF:
        return f"\\u{code:04x}"
    return f"\\U{code:08x}"


def make_rich_console() -> Console:
    """Create a rich console: color on a terminal, ASCII if the locale is not UTF-8."""
    import os

    from hpctrain.runs import terminal_output

    launched = detect_launcher_from_env().family != "none"
    terminal = terminal_output.find_terminal(launched)
    display = terminal_output.choose_progress_display("auto", terminal, os.environ)
    return terminal_output.make_console(display, terminal, os.environ)


def unmute_stderr_on_all_ranks() -> None:
    """Restore stderr on ranks above 0 and cancel the startup timeout, before MPI starts.

    Those ranks were muted at startup, but from here on an error may occur on one rank alone.
    """
    startup_timeout.cancel_startup_timeout()
    if detect_launcher_from_env().rank > 0 and sys.__stderr__ is not None:
        sys.stderr = sys.__stderr__
