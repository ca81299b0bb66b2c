"""Generates metrics.md from the table of fields that the metrics writer checks lines against."""

from __future__ import annotations

from collections.abc import Mapping

from hpctrain.runs.metrics.metrics_file import FIELDS
from reference import markdown as md

INTRODUCTION = """# Metrics reference: the fields of metrics.jsonl

Every run writes its metrics to the file `metrics.jsonl` in the [run folder](run-folder.md). This
page lists the fields of that file. The [monitoring guide](../guides/monitoring.md) shows how to
view, compare and export metrics.

Each line of `metrics.jsonl` is one JSON object, whose field `kind` determines the other fields.
This script prints the validation losses of a run:

```python
import json

with open("runs/digits-001/metrics.jsonl") as file:
    for line in map(json.loads, file):
        if line["kind"] == "eval":
            print(line["step"], line["loss"])
```

- A field whose value is unknown or does not apply is `null`.
- A value of inf or NaN is also written as `null`, and the additional field `non_finite` holds
  the value as text.
- When a run resumes, hpctrain removes the lines that were written after the checkpoint, so each
  step appears only once.
- If two evaluations have the same step, the later line is the valid one.
- The built-in cross-entropy loss is in nats. For a language model, the loss is in nats per
  token."""

KINDS = {
    "step": (
        "Training steps",
        "A run from a configuration writes a `step` line every `record.every_steps` steps. A "
        "training script writes a `step` line every 10 steps (every 16 steps with a "
        "synchronization method) and at each checkpoint. In a training script, the byte counts "
        "are `null` if DDP performs the all-reduce, and `samples` is `null` if no data loader is "
        "tracked.",
    ),
    "eval": ("Validation", "A run from a configuration writes an `eval` line per evaluation."),
    "checkpoint": (
        "Checkpoints",
        "A `checkpoint` line reports that a checkpoint was completed or could not be written.",
    ),
    "note": ("Events", "A `note` line reports an event, such as a resume."),
    "totals": (
        "Totals of the run",
        "Each attempt of a run from a configuration ends with a `totals` line, which covers all "
        "attempts so far. Steps that were lost and repeated count once. The byte counts exclude "
        "the initial broadcast of the model and all communication after the last step.",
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
