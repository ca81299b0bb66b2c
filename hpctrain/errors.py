"""Errors a person can act on, each tied to one documented exit code (docs/operations.md).

A message says what was given, what is allowed and what to do. Everything else that escapes is a
defect of hpctrain and ends with code 70 and a traceback.
"""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

EXIT_COMPLETE = 0
EXIT_USAGE = 2
EXIT_DATA = 65
EXIT_BACKEND = 69
EXIT_INTERNAL = 70
EXIT_PROCESS_LOST = 71
"""A node, a rank or a data worker died or did not answer; the run can be resumed."""
EXIT_CANNOT_WRITE = 73
EXIT_STOPPED = 75
"""Stopped early on request; the checkpoint is good: run the same command again."""
EXIT_CONFIG = 78


_COLOUR = re.compile(r"\x1b\[[\d;]*m")
_SEEN = (
    {code: f"^{chr(code ^ 0x40)}" for code in (*range(0x20), 0x7F) if chr(code) not in "\n\t"}
    | {code: f"\\x{code:02x}" for code in range(0x80, 0xA0)}
    | {code: f"\\u{code:04x}" for code in (0x61C, 0x200E, 0x200F, *range(0x2028, 0x202F))}
    | {code: f"\\u{code:04x}" for code in (*range(0x2066, 0x206A), *range(0xD800, 0xE000))}
)


def printable(text: str) -> str:
    """Text as it may go to a terminal, whoever wrote it. Local.

    Colours are dropped. Other control characters, and those that turn the direction of writing, are
    shown as symbols: they could clear the screen, set its title, or hide what stands there.
    """
    return _COLOUR.sub("", text).translate(_SEEN)


class HpctrainError(Exception):
    """Base of every error with a remedy; `exit_code` is the process's exit code."""

    exit_code = EXIT_INTERNAL


class UsageError(HpctrainError):
    """The command line does not fit."""

    exit_code = EXIT_USAGE


class ConfigError(HpctrainError):
    """The configuration is wrong: names the file, table and key, and what is allowed."""

    exit_code = EXIT_CONFIG


class DataError(HpctrainError):
    """Input data are missing, truncated, corrupt or of the wrong shape: names file and offset."""

    exit_code = EXIT_DATA


class WorkerLost(DataError):
    """A process that reads data was killed; the run can resume from its last checkpoint."""

    exit_code = EXIT_PROCESS_LOST


class BackendError(HpctrainError):
    """A library, launcher or device that the run needs is unavailable or does not fit."""

    exit_code = EXIT_BACKEND


class WriteError(HpctrainError):
    """The run folder cannot be written (full disk, no permission)."""

    exit_code = EXIT_CANNOT_WRITE


class NonFinite(HpctrainError):
    """The loss, a gradient or the state to be saved holds inf or NaN; raised on all ranks alike."""

    exit_code = EXIT_INTERNAL


class NewerFormat(HpctrainError):
    """A file is in a format that only a newer hpctrain knows.

    No `DataError`, since nothing is damaged: the start ends, instead of passing over the file and
    overwriting it later.
    """

    exit_code = EXIT_DATA


def require_format(found: object, known: int, path: Path) -> None:
    """Local. Let a file's format pass if this hpctrain knows it.

    Args:
        found: What the file says, an integer from 1; None where it says nothing, as files written
            before they had a format do.
        known: The newest format that this hpctrain reads.
        path: The file, for the message.

    Raises:
        NewerFormat: `found` is any other value.
    """
    if found is None or (isinstance(found, int) and found <= known):
        return
    writer = release_of(path)
    raise NewerFormat(
        f"{path}: written by a newer hpctrain{f', {writer}' if writer else ''} (format {found}; "
        f"this one reads up to {known}). Nothing was changed; use the hpctrain that wrote it, or a "
        "newer one"
    )


def release_of(path: Path) -> str | None:
    """Version of the hpctrain that last ran in the run folder around `path`, if that is known.

    Local.
    """
    for folder in path.parents[:3]:
        try:
            release = json.loads((folder / "env.json").read_bytes())["versions"]["hpctrain"]
        except (OSError, ValueError, KeyError, TypeError):
            continue
        return release if isinstance(release, str) else None
    return None


def say(text: str) -> None:
    """A sentence for the person who started the script or run, beside its output. Local."""
    print(printable(f"hpctrain: {text}"), file=sys.stderr, flush=True)
