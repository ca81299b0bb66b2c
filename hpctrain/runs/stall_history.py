"""Stores in stalls.json the places at which earlier attempts seemed to hang and were restarted."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from hpctrain.errors import check_format_version, warn_user
from hpctrain.runs.checkpoint.atomic_io import write_atomic
from hpctrain.runs.size_limited_read import read_with_size_limit

STALLS_FILE = "stalls.json"
_FORMAT = 1


def record_stall(run: Path, place: str) -> bool:
    """Add a stall's step and lines of code to the run folder; return False if it is known.

    All stalls are kept. If only the last one were, two long calls between two checkpoints would
    overwrite each other's record, and each would look new on every attempt.
    """
    path = run / STALLS_FILE
    places = []
    with suppress(OSError, ValueError, KeyError, TypeError):
        content = json.loads(read_with_size_limit(path))
        check_format_version(content["format"], _FORMAT, path)
        places = list(content["places"])
    if place in places:
        return False
    try:
        write_atomic(path, json.dumps({"format": _FORMAT, "places": [*places, place]}).encode())
    except OSError as error:
        warn_user(f"the next attempt will not know of this stall: {error}")
    return True
