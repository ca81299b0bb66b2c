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
from hpctrain.errors import check_format_version
from hpctrain.runs.metrics.reverse_line_reader import read_lines_reversed
from hpctrain.runs.size_limited_read import read_with_size_limit

FORMATS = {
    "config.toml": 1,
    "metrics.jsonl": 1,
    "batch_plan.jsonl": 1,
    "calibration.json": 1,
    "published.json": 1,
    "data_spec.json": 1,
}
"""The format version of each file that this hpctrain writes, which is also the newest it reads."""

_VERSION_HEADER = re.compile(r"# hpctrain \S+, format (\d+)\r?\n")


def add_version_header(config_text: str) -> str:
    """Prefix the text of config.toml with a comment that gives the hpctrain and format versions."""
    return f"# hpctrain {__version__}, format {FORMATS['config.toml']}\n{config_text}"


def parse_version_header(config_text: str) -> int | None:
    """Return the format version in a config.toml's header, or None if it has no header."""
    match = _VERSION_HEADER.match(config_text)
    return int(match[1]) if match else None


def _read_format_version(path: Path, name: str) -> object:
    """Return the format version that a file states, or None if absent or unreadable.

    In a JSON lines file the last line counts, since every attempt appends its own lines.

    Args:
        path: The file.
        name: The file's standard name in a run folder.
    """
    try:
        if name.endswith(".toml"):
            return parse_version_header(read_with_size_limit(path).decode("utf-8-sig"))
        if name.endswith(".jsonl"):
            complete = (line for _, line in read_lines_reversed(path) if line.endswith(b"\n"))
            text = next(complete, b"{}")
        else:
            text = read_with_size_limit(path)
        return json.loads(text).get("format")
    except (OSError, ValueError, AttributeError, RecursionError):
        return None


def check_file_format_version(path: Path, name: str) -> None:
    """Raise an error if an output file has a format version too new for this hpctrain.

    Args:
        path: The file, which may be missing.
        name: The file's standard name in a run folder.

    Raises:
        NewerFormatError: The file's format is too new.
    """
    check_format_version(_read_format_version(path, name), FORMATS[name], path)


def check_run_format_versions(folder: Path) -> None:
    """Raise an error if a training output folder has files from a newer hpctrain.

    Call it before changing anything in the folder.

    Raises:
        NewerFormatError: The message names the file.
    """
    for name in FORMATS:
        check_file_format_version(folder / name, name)
