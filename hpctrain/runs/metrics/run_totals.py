"""Computes a run's total time and bytes sent, over all of its attempts.

Every attempt of a configured run ends with a "totals" line in metrics.jsonl. The closing summary
and `hpctrain report` both show these figures. An attempt that was killed leaves no such line, so
its share is estimated from the means in its step lines.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from hpctrain.runs.metrics.jsonl import Line, parse
from hpctrain.runs.metrics.metrics_file import checked
from hpctrain.runs.metrics.reverse_reader import newest_first

if TYPE_CHECKING:
    from hpctrain.clock import Reached

SECONDS = ("step_s", "compute_s", "exchange_s", "sync_s", "input_s")
BYTES = ("bytes_sent_intra", "bytes_sent_inter")
SUMMED = (*SECONDS, *BYTES)
"""The fields that hold means per step in a step line, and sums in a totals line."""
START = ("after_step", "after_samples")
"""The fields of a totals line that give the step and sample count after which its sums begin."""


def read_totals(path: Path, reached: Reached) -> dict[str, float]:
    """Sum the timings and bytes in metrics.jsonl over all steps up to `reached`. Local.

    Returns the fields of a totals line. The file is read backwards, up to the last such line.
    """
    totals = dict.fromkeys((*SUMMED, *START), 0.0)
    end, means = reached.step, None

    def add(line: Line, n_steps: int) -> None:
        for name in SUMMED:
            totals[name] += (line.get(name) or 0.0) * n_steps

    with suppress(OSError):  # a folder that has checkpoints only
        for _, raw in newest_first(path):
            line = checked(parse(raw))
            if not line or line["kind"] not in ("step", "totals") or line["step"] > end:
                continue
            if line["kind"] == "totals":
                add(means or {}, end - line["step"])
                add(line, 1)
                return totals | {name: line.get(name) or 0.0 for name in START}
            add(means or line, end - line["step"])
            end, means = line["step"], line
    if means is None:
        return totals | {"after_step": reached.step, "after_samples": reached.samples}
    add(means, end)
    return totals
