"""Old forms of the files beside a run's checkpoints, and of a job's files. Imports no torch."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from hpctrain.units import format_duration, format_node_hours

_TIME_LABELS = {
    "counted_steps_s": "steps that counted",
    "input_s": "their input",
    "communication_s": "their communication",
    "computing_s": "their computing",
    "checkpoints_s": "checkpoint stalls",
    "evaluation_s": "evaluation",
}


def upgrade_job_history(content: dict[str, Any]) -> dict[str, Any]:
    """Return a job's history without the key that format 1 had in place of "progress"."""
    return {key: value for key, value in content.items() if key != "checkpoint"}


def complete_best_entry(
    entry: dict[str, Any] | None, metric: object, value: float | None, step: int | None
) -> dict[str, Any] | None:
    """Return the best model's entry, or None if its file is missing.

    Up to 0.10.0 the entry was empty. The file then holds the best model that the run has recorded,
    which the other arguments describe.
    """
    if entry == {} and value is not None:
        return {"metric": metric, "value": value, "step": step}
    return entry


def complete_data_fields(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of data_spec.json. Up to 0.12.0, a text table was tokenized otherwise."""
    return {"has_earlier_rules": True} | fields if "pad_token_id" in fields else fields


def match_garbled_categories(
    cells: Iterable[str], known: Container[str], encoding: str
) -> dict[str, str]:
    """Return the known category of each cell whose UTF-8 bytes spell that one in `encoding`.

    Up to 0.12.0, a table in UTF-8 was read in the named encoding, so its run knows garbled texts.
    """
    matches = {}
    for cell in cells:
        with suppress(UnicodeError, LookupError):  # No run has read this cell in that way.
            matches[cell] = cell.encode().decode(encoding).strip()
    return {cell: text for cell, text in matches.items() if cell not in known and text in known}


def lacks_image_classes(pretrained: Path) -> bool:
    """Return True if an image run's files for `from_pretrained` must be written again.

    Up to 0.6.0, they had neither the class names nor the preprocessing.
    """
    return not (pretrained / "preprocessor_config.json").is_file()


def convert_metric_times(
    totals: Mapping[str, float], sum_field: Callable[[str], float]
) -> dict[str, float]:
    """Return the seconds that attempts before 0.5.0 recorded only in metrics.jsonl.

    Args:
        totals: The sums over their steps, with the fields of a "totals" line.
        sum_field: Returns the sum of a field over their other lines.
    """
    return {
        "counted_steps_s": totals["step_s"],
        "input_s": totals["input_s"],
        "communication_s": totals["exchange_s"] + totals["sync_s"],
        "computing_s": totals["compute_s"],
        "checkpoints_s": sum_field("stall_s"),
        "evaluation_s": sum_field("eval_s"),
    }


def describe_earlier_times(times: Mapping[str, float]) -> str:
    """Return a sentence that lists "node_hours" and the converted times; "" if there are none."""
    texts = []
    for name, value in times.items():
        if name == "node_hours":
            texts.append(format_node_hours(3600 * value))
        else:
            texts.append(f"{_TIME_LABELS[name]} {format_duration(value)}")
    return f"Attempts before hpctrain 0.5.0 recorded only: {', '.join(texts)}." if texts else ""
