"""Computes a run's total time and bytes sent, over all of its attempts.

Every attempt of a configured run ends with a "totals" line in metrics.jsonl. The closing summary
and `hpctrain report` both show these figures. An attempt that was killed leaves no such line, so
its share is estimated from the means in its step lines.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from hpctrain.runs.metrics.jsonl import Line, parse_json_line
from hpctrain.runs.metrics.metrics_file import drop_mistyped_fields
from hpctrain.runs.metrics.reverse_line_reader import read_lines_reversed

TIME_FIELDS = ("step_s", "compute_s", "exchange_s", "sync_s", "input_s")
BYTE_FIELDS = ("bytes_sent_intra", "bytes_sent_inter")
SUMMED_FIELDS = (*TIME_FIELDS, *BYTE_FIELDS)
"""The fields that hold means per step in a step line, and sums in a totals line."""
GROUP_BYTES_FIELD = "bytes_between_groups"
"""A metric of the exchange, which the totals sum up too."""
START_FIELDS = ("after_step", "after_samples")
"""The fields of a totals line that give the step and sample count after which its sums begin."""


def read_time_and_bytes_totals(path: Path, step: int, samples: int = 0) -> dict[str, float]:
    """Sum the training time and bytes sent in metrics.jsonl, up to this step.

    Returns the fields of a "totals" line. The file is read backwards, up to the last such line.
    `samples` is the sample count at `step`, where the totals begin if the file has no steps.
    """
    totals = dict.fromkeys((*SUMMED_FIELDS, GROUP_BYTES_FIELD, *START_FIELDS), 0.0)
    end = step
    means = None  # the step line at `end`, whose means cover the steps since the line before it

    def add(line: Line, n_steps: int) -> None:
        for name in (*SUMMED_FIELDS, GROUP_BYTES_FIELD):
            totals[name] += (line.get(name) or 0.0) * n_steps

    with suppress(OSError):  # the run folder may have no metrics file
        for _, raw in read_lines_reversed(path):
            line = drop_mistyped_fields(parse_json_line(raw))
            if not line or line["kind"] not in ("step", "totals") or line["step"] > end:
                continue
            if line["kind"] == "totals":
                add(means or {}, end - line["step"])
                add(line, n_steps=1)  # a totals line holds sums already
                return totals | {name: line.get(name) or 0.0 for name in START_FIELDS}
            # The last step line also stands for the steps after it, which no line covers.
            add(means or line, end - line["step"])
            end = line["step"]
            means = line
    if means is None:
        return totals | {"after_step": step, "after_samples": samples}
    add(means, end)
    return totals
