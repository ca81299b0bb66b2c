"""Stores in failure.json why a job's latest attempt failed, for `hpctrain status`."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from hpctrain.errors import check_format_version
from hpctrain.runs.checkpoint.atomic_io import write_atomic
from hpctrain.runs.size_limited_read import read_with_size_limit
from hpctrain.runs.status import RunStatus, read_status

_FILE = "failure.json"
_FORMAT = 1


def write_last_failure(run: Path, decision: str, traceback: str) -> None:
    """Record a failure and the job's decision, if the folder holds a run."""
    status = read_status(run)
    if status is None:
        return
    content = {
        "format": _FORMAT,
        "attempt": status.attempt,
        "decision": decision,
        "traceback": traceback,
    }
    with suppress(OSError):  # the job's log also has the decision and the traceback
        write_atomic(run / _FILE, json.dumps(content, indent=1).encode())


def read_last_failure(run: Path, status: RunStatus) -> tuple[str, str]:
    """Return the decision and the traceback, or empty texts if a later attempt has begun."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        content = json.loads(read_with_size_limit(run / _FILE))
        check_format_version(content["format"], _FORMAT, run / _FILE)
        if content["attempt"] == status.attempt:
            return str(content["decision"]), str(content["traceback"])
    return "", ""
