"""Detects the terminal behind the MPI launcher, and sets up console output (width, encoding).

With `record.progress = "auto"`, rank 0 shows a live bar in an interactive session and plain lines
otherwise. A session is interactive if stdout and stderr both go to a terminal that can move its
cursor (TERM is set and not "dumb"), outside batch jobs (PBS_ENVIRONMENT=PBS_BATCH) and continuous
integration (CI).

Under a launcher, a rank's streams are misleading: Open MPI gives ranks a pseudo-terminal even if
its output goes to a file, and MPICH gives them a pipe even at a terminal. So the launcher's streams
are checked instead; it is found among this process's ancestors through /proc. If that is impossible
(srun, or rank 0 on another host than the launcher), or if the launcher tags its output, plain lines
are shown.
"""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, TextIO

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment

from hpctrain.errors import make_printable

DisplayMode = Literal["bar", "plain", "none"]

_LAUNCHERS = {"mpirun", "mpiexec", "mpiexec.hydra", "orterun", "prterun", "mpiexec.mpich"}
_TAG_FLAGS = ("--tag-output", "--output", "--timestamp-output", "-prepend-rank", "-l", "--xterm")
_MAX_ANCESTORS = 8
_WIDTH = 120
_HEIGHT = 25


@dataclass(frozen=True)
class TerminalInfo:
    """The device path, width and height of the terminal that shows this process's output."""

    path: str
    width: int
    height: int


class _EscapingConsole(Console):
    """A rich console that escapes control characters, since text may come from untrusted files."""

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterator[Segment]:
        for segment in super().render(renderable, options):
            text = segment.text if segment.control else make_printable(segment.text)
            yield segment._replace(text=text)


def choose_progress_display(
    mode: Literal["auto"] | DisplayMode,
    terminal: TerminalInfo | None,
    environment: Mapping[str, str],
) -> DisplayMode:
    """Decide whether training progress is shown as a live bar, as plain lines or not at all.

    The mode "auto" gives a bar on an interactive terminal and plain lines otherwise.
    """
    if mode != "auto":
        return mode
    has_cursor = environment.get("TERM", "dumb") not in ("", "dumb")
    is_batch = environment.get("PBS_ENVIRONMENT") == "PBS_BATCH" or bool(environment.get("CI"))
    return "bar" if terminal and has_cursor and not is_batch else "plain"


def find_terminal(launched: bool, proc: Path = Path("/proc")) -> TerminalInfo | None:
    """Return the terminal that stdout and stderr both go to, or None if there is none.

    Args:
        launched: True if an MPI launcher started this process; its streams are checked then.
        proc: The mount point of procfs.
    """
    launchers = (p for p in _iter_parent_processes(proc) if _read_process_name(p) in _LAUNCHERS)
    process = next(launchers, None) if launched else proc / "self"
    if process is None or (launched and _launcher_prefixes_output(process)):
        return None
    try:
        path, stderr_path = (os.readlink(process / "fd" / number) for number in ("1", "2"))
    except OSError:
        return None
    if not path.startswith(("/dev/pts/", "/dev/tty")) or stderr_path != path:
        return None
    return TerminalInfo(path, *_get_terminal_size(path))


def make_console(
    display: DisplayMode,
    terminal: TerminalInfo | None,
    environment: Mapping[str, str],
    stream: TextIO | None = None,
) -> Console:
    """Create a rich console on stdout with explicit width, colors and encoding.

    The width is COLUMNS, else the terminal's, else 120. Colors and cursor movements are used only
    with a bar, and no colors under NO_COLOR. Output is ASCII if the locale is not UTF-8.
    """
    stream = stream or sys.stdout
    if not is_utf8_locale(environment) and isinstance(stream, io.TextIOWrapper):
        # rich draws with ASCII characters if the stream's encoding is ASCII.
        stream.reconfigure(encoding="ascii", errors="backslashreplace")
    columns = environment.get("COLUMNS", "")
    width = int(columns) if columns.isdigit() and int(columns) > 0 else None
    no_color = display != "bar" or bool(environment.get("NO_COLOR"))
    return _EscapingConsole(
        file=stream,
        width=width or (terminal.width if terminal else _WIDTH),
        height=terminal.height if terminal else _HEIGHT,
        force_terminal=display == "bar",
        force_jupyter=False,
        no_color=no_color,
        color_system="standard" if not no_color else None,
        highlight=False,
        markup=False,
        emoji=False,
        legacy_windows=False,
    )


def is_utf8_locale(environment: Mapping[str, str]) -> bool:
    """Return True if the locale in the environment uses UTF-8.

    Python itself sets LC_CTYPE=C.UTF-8 under a POSIX locale (PEP 538), which says nothing about
    the terminal; that value counts only if LANG agrees.
    """
    lc_all = environment.get("LC_ALL", "")
    language = environment.get("LANG", "")
    lc_ctype = environment.get("LC_CTYPE", "")
    if lc_ctype == "C.UTF-8":
        lc_ctype = ""
    locale = lc_all or lc_ctype or language
    _, _, encoding = locale.partition(".")
    return encoding.lower().replace("-", "").startswith("utf8")


def _iter_parent_processes(proc: Path) -> Iterator[Path]:
    """Yield the /proc folders of this process's ancestors, starting with its parent."""
    process = proc / "self"
    for _ in range(_MAX_ANCESTORS):
        try:
            fields_after_name = (process / "stat").read_text().rsplit(")", 1)[1].split()
            parent = fields_after_name[1]  # `ppid` in proc(5)
        except (OSError, IndexError):
            return
        if parent in ("0", "1"):  # the root of the process tree
            return
        process = proc / parent
        yield process


def _read_process_name(process: Path) -> str:
    try:
        return (process / "comm").read_text().strip()
    except OSError:
        return ""


def _launcher_prefixes_output(launcher: Path) -> bool:
    """Return True if mpirun was started with an option such as --tag-output that alters output.

    Such options break a live progress bar. Also True if its command line cannot be read.
    """
    try:
        arguments = (launcher / "cmdline").read_bytes().decode(errors="replace").split("\0")
    except OSError:
        return True
    for argument in arguments:
        if "hpctrain" in argument:  # the further arguments belong to the program
            break
        if argument in _TAG_FLAGS:
            return True
    return False


def _get_terminal_size(path: str) -> tuple[int, int]:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOCTTY)
    except OSError:
        return _WIDTH, _HEIGHT
    try:
        size = os.get_terminal_size(descriptor)
    except OSError:
        return _WIDTH, _HEIGHT
    finally:
        os.close(descriptor)
    return size.columns or _WIDTH, size.lines or _HEIGHT
