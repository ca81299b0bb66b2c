"""The append-only JSON Lines log of finished runs."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from benchmarks.convergence.peers.job import Job

Line = dict[str, Any]
KEYS = ("what", "task", "system", "lr", "seed", "ranks", "per_node", "rate", "fingerprint")


def log_key(stage: str, job: Job, rate: str = "") -> Line:
    """Return the fields that identify a run in the log.

    Args:
        stage: steps, shaped, full or final.
        job: The run.
        rate: Bandwidth of the links; "" on this host.
    """
    fields = {"what": stage, "rate": rate, "fingerprint": job.fingerprint()}
    return {name: fields[name] if name in fields else getattr(job, name) for name in KEYS}


class Log:
    """A JSON Lines log of finished runs, which several processes may append to."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def lines(self) -> list[Line]:
        """Return all finished runs, oldest first."""
        if not self._path.exists():
            return []
        lines = map(json.loads, self._path.read_text().splitlines())
        return [{"per_node": 1} | line for line in lines]  # older lines lack this key

    def find(self, key: Line) -> Line | None:
        """Return the newest run with this key, or None."""
        matches = [line for line in self.lines() if {name: line[name] for name in KEYS} == key]
        return matches[-1] if matches else None

    def append(self, line: Line) -> None:
        """Append one line with a single write."""
        data = (json.dumps(line) + "\n").encode()
        file = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        try:
            os.write(file, data)
        finally:
            os.close(file)
