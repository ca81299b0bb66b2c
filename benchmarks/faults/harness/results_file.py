"""Read and write the files in which the fault benchmarks accumulate their trials."""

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


def read_results(record: Path) -> list[dict[str, Any]]:
    """Return all trials in a JSON Lines file, oldest first."""
    lines = record.read_text().splitlines() if record.exists() else []
    return [json.loads(line) for line in lines]


def append_result(record: Path, result: dict[str, Any]) -> None:
    """Print a trial, and append it to a JSON Lines file with a description of this machine."""
    print(json.dumps(result), flush=True)
    with record.open("a") as file:
        file.write(json.dumps(result | {"machine": describe_machine()}) + "\n")


def format_cell(value: object) -> str:
    """Return a value of a record as a table shows it."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list):
        return ", ".join(value)
    return str(value)


def markdown_table(header: list[str], rows: list[list[str]]) -> str:
    """Return a table for the documentation."""
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)
