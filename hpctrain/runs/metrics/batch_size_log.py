"""Writes batch_plan.jsonl: one JSON line per decision of the batch policy, enough to replay a run.

Every line has `step` and `samples` (both before the step that it applies to), `batch_global`,
`lr_gain` (the factor on the learning rate), `reason` and `format`, followed by the statistics
behind the decision. `[batch] kind = "replay"` reads the file.
"""

from __future__ import annotations

from pathlib import Path

from hpctrain.batch.policy import Decision
from hpctrain.runs.file_formats import FORMATS
from hpctrain.runs.metrics.async_writer import Submit, Task, no_op, run_synchronously
from hpctrain.runs.metrics.jsonl import JsonlWriter


class BatchSizeLogWriter(JsonlWriter):
    """Logs the global batch sizes chosen during training to batch_plan.jsonl.

    A context manager for rank 0 only.

    Args:
        path: The file.
        step: The step at which this attempt starts. Lines from that step on are removed, because
            the policy makes the same decisions again.
        submit, check_lease: See `JsonlWriter`.

    Raises:
        WriteError: The file cannot be written.
    """

    def __init__(
        self, path: Path, step: int, submit: Submit = run_synchronously, check_lease: Task = no_op
    ) -> None:
        # `JsonlWriter` keeps the lines up to and including the step that it is given.
        super().__init__(path, step=step - 1, submit=submit, check_lease=check_lease)

    def write_batch_size(self, step: int, samples: int, decision: Decision) -> None:
        """Log a chosen global batch size, with its learning-rate factor and its reason.

        The line also holds the statistics that the choice was based on.
        """
        line = {"step": step, "samples": samples, "batch_global": decision.batch_global}
        line["format"] = FORMATS["batch_plan.jsonl"]
        self.append(line | {"lr_gain": decision.gain, "reason": decision.reason, **decision.facts})
