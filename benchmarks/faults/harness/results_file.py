"""Read and write the JSON file in which a fault benchmark accumulates its trials."""

import json
from pathlib import Path
from typing import Any

from benchmarks.machine import describe_machine


def load_results(path: Path | None) -> dict[str, Any]:
    """Return the results of earlier invocations; empty if there is no such file."""
    return json.loads(path.read_text()) if path and path.exists() else {}


def save_results(path: Path | None, results: dict[str, Any]) -> None:
    """Write the results with a description of this machine, if a path is given."""
    if path:
        path.write_text(json.dumps(results | {"machine": describe_machine()}, indent=1) + "\n")
