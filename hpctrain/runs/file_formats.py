"""The formats of the files in a run folder. No torch, no MPI.

A file says its format, from 1; what was written before formats says none and is read for ever. A
change that an older hpctrain would misread takes the next number. status.json (status.py) and
checkpoints (manifest.py) have numbers of their own.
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
"""What this hpctrain writes, and the newest it reads."""

_SIGNATURE = re.compile(r"# hpctrain \S+, format (\d+)\r?\n")


def signed(config_text: str) -> str:
    """The config.toml of a run folder: the configuration below a comment that says who wrote it."""
    return f"# hpctrain {__version__}, format {FORMATS['config.toml']}\n{config_text}"


def signed_format(config_text: str) -> int | None:
    """The format by that comment; None where there is none, as in what people write. Local."""
    found = _SIGNATURE.match(config_text)
    return int(found[1]) if found else None


def format_of(path: Path, name: str) -> object:
    """What a file says of its format; None: nothing, or it cannot be read. Local.

    Of lines the last one counts, since every attempt appends its own.

    Args:
        path: The file.
        name: What it is called in a run folder.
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
    """Refuse a file that a newer hpctrain wrote. Local.

    Args:
        path: The file; it may be missing.
        name: What it is called in a run folder.

    Raises:
        NewerFormat: names it.
    """
    require_format(format_of(path, name), FORMATS[name], path)


def require_known_run(folder: Path) -> None:
    """Refuse a run folder that a newer hpctrain has written to, before it is changed. Local.

    Raises:
        NewerFormat: names the file.
    """
    for name in FORMATS:
        require_known(folder / name, name)
