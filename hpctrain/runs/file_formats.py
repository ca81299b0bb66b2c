"""Format versions of the files in a run folder, and their checks. Imports no torch or MPI.

Each file states its format version, starting at 1. Files from before versions existed state none
and stay readable. A change that an older hpctrain would misread increments the version. status.json
(status.py) and checkpoints (checkpoint/manifest.py) are versioned separately.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

from hpctrain import __version__
from hpctrain.errors import require_format
from hpctrain.runs.bounded_read import read_small
from hpctrain.runs.metrics.reverse_reader import newest_first

FORMATS = {
    "config.toml": 1,
    "metrics.jsonl": 1,
    "batch_plan.jsonl": 1,
    "calibration.json": 1,
    "published.json": 1,
}
"""The format version of each file that this hpctrain writes, which is also the newest it reads."""

_SIGNATURE = re.compile(r"# hpctrain \S+, format (\d+)\r?\n")


def signed(config_text: str) -> str:
    """Prefix the text of config.toml with a comment that gives the hpctrain and format versions."""
    return f"# hpctrain {__version__}, format {FORMATS['config.toml']}\n{config_text}"


def signed_format(config_text: str) -> int | None:
    """Return the format version in a config.toml's header, or None if it has no header. Local."""
    match = _SIGNATURE.match(config_text)
    return int(match[1]) if match else None


def format_of(path: Path, name: str) -> object:
    """Return the format version that a file states, or None if absent or unreadable. Local.

    In a JSON lines file the last line counts, since every attempt appends its own lines.

    Args:
        path: The file.
        name: The file's standard name in a run folder.
    """
    try:
        if name.endswith(".toml"):
            return signed_format(read_small(path).decode("utf-8-sig"))
        if name.endswith(".jsonl"):
            text = next((line for _, line in newest_first(path) if line.endswith(b"\n")), b"{}")
        else:
            text = read_small(path)
        return json.loads(text).get("format")
    except (OSError, ValueError, AttributeError, RecursionError):
        return None


def require_known(path: Path, name: str) -> None:
    """Raise an error if a newer hpctrain wrote this file of a run folder. Local.

    Args:
        path: The file, which may be missing.
        name: The file's standard name in a run folder.

    Raises:
        NewerFormatError: The file's format is too new.
    """
    require_format(format_of(path, name), FORMATS[name], path)


def require_known_run(folder: Path) -> None:
    """Raise an error if a newer hpctrain has written to the run folder. Local.

    Call it before changing anything in the folder.

    Raises:
        NewerFormatError: The message names the file.
    """
    for name in FORMATS:
        require_known(folder / name, name)
