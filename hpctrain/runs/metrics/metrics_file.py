"""The schema and writer of metrics.jsonl, the metrics log of a run.

There is one JSON line per logged step, evaluation, checkpoint, note and attempt (`FIELDS`). Lines
are complete or absent, in step order, and each step appears once: on resume, the lines after the
checkpoint are removed. Unknown values are null. So are inf and NaN, which JSON lacks; their text is
stored under `non_finite`.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any, Literal

from hpctrain.runs.file_formats import FORMATS
from hpctrain.runs.metrics.jsonl import EVAL_METRICS, JsonlWriter, Line

LineKind = Literal["step", "eval", "checkpoint", "note", "totals"]

_COMMON_FIELDS = {
    "kind": ("", "step, eval, checkpoint, note or totals"),
    "time_s": ("s", "Unix time at which the line was written"),
    "attempt": ("", "the launch of the run that wrote it, from 1"),
    "step": ("steps", "optimizer steps completed"),
    "samples": ("samples", "training samples processed by all ranks"),
    "epoch": ("epochs", "epochs completed, with fraction"),
    "format": ("", "format version of this line, from 1; absent in the first release"),
}
_PER_STEP = "mean per step since the previous step line"
FIELDS: dict[LineKind, dict[str, tuple[str, str]]] = {
    "step": {
        **_COMMON_FIELDS,
        "loss": (
            "",
            "mean training loss of this step's global batch, before its update; with "
            "[[sync]] over the last 16 or more steps, each replica at its own parameters",
        ),
        "accuracy": ("", "fraction of this step's global batch that was classified correctly"),
        "lr": ("", "learning rate of this step"),
        "batch_global": ("samples", "samples of this step over all ranks"),
        "passes": ("", "micro-batches of rank 0 in this step"),
        "step_s": ("s", f"duration, {_PER_STEP}"),
        "compute_s": ("s", f"forward, backward and update, mean over ranks, {_PER_STEP}"),
        "exchange_s": ("s", f"waiting for the exchange, mean over ranks, {_PER_STEP}"),
        "sync_s": ("s", f"synchronizing parameters ([[sync]]), mean over ranks, {_PER_STEP}"),
        "input_s": ("s", f"waiting for data, mean over ranks, {_PER_STEP}"),
        "bytes_sent_intra": ("bytes", f"sent inside nodes, sum over ranks, {_PER_STEP}"),
        "bytes_sent_inter": ("bytes", f"sent between nodes, sum over ranks, {_PER_STEP}"),
        "bytes_source": ("", "counted, formula or link: where the byte counts come from"),
        "density": ("", "fraction of the gradient's elements that each node (or rank) sent"),
        "residual_norm": ("", "Euclidean norm of all residuals before this step, every 10 steps"),
        "xi": ("", "xi in assumption 1 of Alistarh et al. 2018, on the measured steps"),
        "retry_share": ("", "share of the time spent trying the slower form (exchange auto)"),
        "bytes_formula": ("bytes", "sent by a node per step, by the exchange's formula"),
        "horovod_allreduces": ("", "all-reduces that Horovod completed on rank 0 in this step"),
        "sync": ("", "metrics of each [[sync]] method's last round, named METHOD.NAME"),
        "regulariser": ("", "metrics of each regularizer, named KIND.NAME"),
        "samples_per_s": ("samples/s", "over all ranks, since the previous step line"),
        "bs_bound": ("samples", "gradient diversity B_S, 1 + s2 / mu2; null: not resolved"),
        "bs_low": ("samples", "lower end of its 90 % interval, or the 95 % bound alone"),
        "bs_high": ("samples", "upper end of its 90 % interval"),
        "batch_suggested": ("samples", "in a script: the global batch size that trains fastest"),
        "noise_s2": ("", "trace of the covariance of one sample's gradient"),
        "noise_mu2": ("", "squared norm of the noise-free gradient"),
        "data_skew": ("", "gradient noise between ranks relative to that within ranks"),
        "measure_share": ("", "share of the time of steps that measuring the noise takes"),
        "measure_every": ("steps", "from one measured step to the next"),
        "metrics": ("", "values passed to `record`, by name: means since the previous line"),
    },
    "eval": {
        **_COMMON_FIELDS,
        "loss": (
            "",
            "mean validation loss of the average of all replicas; for a regression, half the sum "
            "of squared errors over a sample's outputs",
        ),
        "rmse": ("of the targets", "root mean squared error over samples and outputs (regression)"),
        "accuracy": ("", "fraction of the validation set that this average classifies correctly"),
        **{
            f"replica_{metric}_{stat}": ("", f"{stat} over replicas, each at its own parameters")
            for metric in EVAL_METRICS
            for stat in ("min", "mean", "max")
        },
        "leader_loss": ("", "of the leader replica"),
        "leader_rmse": ("of the targets", "of the leader replica"),
        "leader_accuracy": ("", "of the leader replica"),
        "metrics": ("", "what `evaluate.metrics` returned, by name"),
        "best": ("", "best value of `evaluate.keep_best` so far"),
        "best_step": ("steps", "the step of that best value"),
        "since_best": ("", "evaluations since then"),
        "eval_s": ("s", "duration of the evaluation"),
    },
    "checkpoint": {
        **_COMMON_FIELDS,
        "ok": ("", "whether it is complete on disk"),
        "saved_step": ("steps", "the step it holds"),
        "stall_s": ("s", "time for which it blocked training (rank 0)"),
        "save_s": ("s", "from the copy to the moment all ranks knew it complete (rank 0)"),
        "bytes_written": ("bytes", "tensor bytes rank 0 wrote"),
        "reason": ("", "why it failed"),
    },
    "note": {
        **_COMMON_FIELDS,
        "text": ("", "a message, such as where a run was resumed"),
        "settings": ("", "the settings that changed when the run was resumed"),
    },
    "totals": {
        **_COMMON_FIELDS,
        "step_s": ("s", "duration of the steps of all attempts so far, mean over ranks"),
        "compute_s": ("s", "of that, forward, backward and update"),
        "exchange_s": ("s", "of that, waiting for the exchange"),
        "sync_s": ("s", "of that, synchronizing parameters"),
        "input_s": ("s", "of that, waiting for data"),
        "bytes_sent_intra": ("bytes", "sent inside nodes up to the last step, sum over ranks"),
        "bytes_sent_inter": ("bytes", "sent between nodes up to the last step, sum over ranks"),
        "after_step": ("steps", "where these sums begin: 0, unless earlier lines are missing"),
        "after_samples": ("samples", "samples processed before that step"),
    },
}
"""The unit and meaning of each field, by kind of line. A line has all the fields of its kind."""


_FIELD_TYPES: dict[str, type] = {
    "kind": str, "text": str, "reason": str, "bytes_source": str, "ok": bool, "settings": list,
    "sync": dict, "regulariser": dict, "metrics": dict, "non_finite": dict,
}  # fmt: skip
"""The types of the fields that are not numbers."""


def format_metric(name: str, value: float) -> str:
    """Format a metric for display: accuracy as a percentage, others with 4 digits. Local, pure."""
    return f"{100 * value:.2f} %" if name == "accuracy" else f"{value:.4g}"


def drop_mistyped_fields(line: Line | None) -> Line | None:
    """Return a line of metrics.jsonl without its wrongly typed fields. Local.

    Users or later releases may have written such fields. Returns None if the line has no valid
    `kind` and `step`.
    """
    if line is None or not all(_has_valid_type(name, line.get(name)) for name in ("kind", "step")):
        return None
    return {name: v for name, v in line.items() if v is None or _has_valid_type(name, v)}


def _has_valid_type(name: str, value: object) -> bool:
    if name in _FIELD_TYPES:
        return isinstance(value, _FIELD_TYPES[name])
    if isinstance(value, bool) or not isinstance(value, int | float):
        return False
    return -1e300 < value < 1e300


class MetricsWriter(JsonlWriter):
    """Appends lines to metrics.jsonl. A context manager for rank 0 only.

    Args:
        path: The file.
        attempt: The run's attempt number, which is written to every line.
        options: `step`, `submit` and `check_lease` of `JsonlWriter`.

    Raises:
        WriteError: The file cannot be written.
    """

    def __init__(self, path: Path, *, attempt: int = 1, **options: Any) -> None:
        super().__init__(path, **options)
        self.attempt = attempt

    def write(self, kind: LineKind, step: int, **fields: Any) -> Line:
        """Append one record, such as a training step or an evaluation, to metrics.jsonl. Local.

        The fields of `FIELDS[kind]` that are not given are written as null.

        Returns:
            The line as a dictionary, the numbers as they were given.

        Raises:
            ValueError: a field that is not in `FIELDS[kind]`.
        """
        if unknown := set(fields) - set(FIELDS[kind]):
            raise ValueError(f"{kind} lines have no {sorted(unknown)}; see metrics_file.FIELDS")
        header = {"kind": kind, "time_s": time.time(), "attempt": self.attempt, "step": step}
        header["format"] = FORMATS["metrics.jsonl"]
        line: Line = dict.fromkeys(FIELDS[kind]) | header | fields
        self.append(line)
        return line
