"""Generates metrics.md from the table of fields that the metrics writer checks lines against."""

from __future__ import annotations

from collections.abc import Mapping

from hpctrain.runs.metrics.metrics_file import FIELDS
from reference import markdown as md

INTRODUCTION = """# Metrics reference: the fields of metrics.jsonl

Every run writes its metrics to the file `metrics.jsonl` in the [run folder](run-folder.md).
The [monitoring guide](../guides/monitoring.md) shows how to
view, compare and export metrics.

Each line of `metrics.jsonl` is one JSON object. The field `kind` gives the type of the line, and
each type of line has its own set of fields. This script prints the validation losses of a run:

```python
import json

with open("runs/digits-001/metrics.jsonl") as file:
    for line in map(json.loads, file):
        if line["kind"] == "eval":
            print(line["step"], line["loss"])
```

- If the value of a field is unknown or does not apply to the run, the field is `null`.
- JSON cannot represent inf or NaN, so these values are also written as `null`. The additional
  field `non_finite` then holds the original inf or NaN value as a string.
- When a run resumes, hpctrain removes the metrics that were logged after the checkpoint. Steps that
  the resumed run repeats therefore appear only once in `metrics.jsonl`.
- If `metrics.jsonl` contains two evaluation results for the same step, use the later result.
- The built-in cross-entropy loss is measured in nats. For language models, the loss is given per
  token."""

KINDS = {
    "step": (
        "Training steps",
        "The `hpctrain train` command writes a `step` line at the interval that you set in "
        "`record.every_steps`. A training script writes a `step` line every 10 steps and at each "
        "checkpoint. If the script uses local SGD or another synchronization method, the interval "
        "is 16 steps instead of 10. If DDP performs your script's all-reduce, the fields that "
        "count sent bytes are `null`. If your script does not pass a data loader to `track`, the "
        "field `samples` is `null`.",
    ),
    "eval": ("Validation", "`hpctrain train` writes one `eval` line after each evaluation."),
    "checkpoint": (
        "Checkpoints",
        "A `checkpoint` line reports that a checkpoint was completed or could not be written.",
    ),
    "note": ("Events", "A `note` line reports an event, for example that the run resumed."),
    "totals": (
        "Totals of the run",
        "`hpctrain train` writes a `totals` line each time it exits. The totals cover the whole "
        "run so far, including the training before any restart. If steps were repeated after a "
        "failure, the totals count these steps only once. The totals of sent bytes do not include "
        "the initial broadcast of the model or any communication after the last training step.",
    ),
}
"""The heading and the introduction for each kind of line."""


def render() -> list[str]:
    """Return the blocks of the page, starting with the fields that all lines share."""
    first, *others = FIELDS.values()
    shared = {k: v for k, v in first.items() if all(fields.get(k) == v for fields in others)}
    blocks = [INTRODUCTION, "## Fields of every line", _field_table(shared)]
    for kind, fields in FIELDS.items():
        title, text = KINDS[kind]
        own = {name: field for name, field in fields.items() if name not in shared}
        blocks += [f'## {title} (kind = "{kind}")', md.paragraph(text), _field_table(own)]
    return blocks


def _field_table(fields: Mapping[str, tuple[str, str]]) -> str:
    rows = [(f"`{k}`", unit, md.inline(md.sentence(text))) for k, (unit, text) in fields.items()]
    return md.table(("Field", "Unit", "Description"), rows)
