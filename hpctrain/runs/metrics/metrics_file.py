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

from hpctrain.redaction import redact_output
from hpctrain.runs.file_formats import FORMATS
from hpctrain.runs.metrics.jsonl import EVAL_METRICS, JsonlWriter, Line

LineKind = Literal["step", "eval", "checkpoint", "note", "totals"]

_COMMON_FIELDS = {
    "kind": ("", "the type of the line: `step`, `eval`, `checkpoint`, `note` or `totals`"),
    "time_s": ("s", "Unix time at which the line was written"),
    "attempt": ("", "the attempt (launch) of the run that wrote this line, counted from 1"),
    "step": (
        "steps",
        "optimizer steps completed. With a tracked loader, as under Lightning and the Hugging Face "
        "Trainer, it counts batches, so an update that accumulates four of them adds 4",
    ),
    "samples": (
        "samples",
        "training samples processed by all ranks, or skipped by `data.drop_last`",
    ),
    "epoch": ("epochs", "epochs completed, including the fraction of the current epoch"),
    "format": ("", "format version of this line, from 1; a line without it has version 1"),
}
_PER_STEP = "averaged over the steps since the previous `step` line"
_PER_RANK = "averaged over ranks and over the steps since the previous `step` line"
FIELDS: dict[LineKind, dict[str, tuple[str, str]]] = {
    "step": {
        **_COMMON_FIELDS,
        "loss": (
            "",
            "mean training loss of this step's global batch, before the update. With "
            "several replicas, the mean covers several steps, and each replica computes "
            "the loss with its own parameters",
        ),
        "loss_from_step": (
            "steps",
            "first step that `loss` and `accuracy` cover, in a configured run with several "
            "synchronous replicas, which report them 16 steps late; otherwise null",
        ),
        "loss_to_step": ("steps", "last step of the range that begins at `loss_from_step`"),
        "accuracy": ("", "fraction of this step's global batch that was classified correctly"),
        "lr": ("", "learning rate of this step"),
        "batch_global": ("samples", "global batch size of this step"),
        "passes": ("", "number of micro-batches that rank 0 accumulated in this step"),
        "step_s": ("s", f"duration of a step, {_PER_STEP}"),
        "compute_s": ("s", f"time in the forward pass, backward pass and update, {_PER_RANK}"),
        "exchange_s": ("s", f"time spent waiting for the gradient exchange, {_PER_RANK}"),
        "sync_s": ("s", f"time spent synchronizing parameters ([[sync]]), {_PER_RANK}"),
        "input_s": ("s", f"time spent waiting for data, {_PER_RANK}"),
        "bytes_sent_intra": ("bytes", f"bytes that all ranks sent within nodes, {_PER_STEP}"),
        "bytes_sent_inter": ("bytes", f"bytes that all ranks sent between nodes, {_PER_STEP}"),
        "bytes_source": (
            "",
            "origin of the byte counts: `counted` at each send call, computed by the "
            "`formula` of the library's algorithm, or read from the network interface "
            "(`link`)",
        ),
        "density": ("", "fraction of the gradient's elements that each node (or rank) sent"),
        "residual_norm": (
            "",
            "Euclidean norm of all error-feedback residuals before this step, measured "
            "every 10 steps",
        ),
        "xi": (
            "",
            "the constant xi in assumption 1 of Alistarh et al. 2018 (top-k convergence), "
            "measured every `exchange.xi_every` steps",
        ),
        "retry_share": (
            "",
            'fraction of the time that the "auto" exchange spent on timing the slower mode again',
        ),
        "bytes_formula": (
            "bytes",
            "bytes that one node sends per step, according to the formula of the exchange method",
        ),
        "bytes_between_groups": (
            "bytes",
            "bytes that all of top-k's slice leaders sent to other groups in this step",
        ),
        "horovod_allreduces": ("", "all-reduces that Horovod completed on rank 0 in this step"),
        "sync": ("", "metrics of each [[sync]] method's last round, named METHOD.NAME"),
        "regulariser": ("", "metrics of each regularizer, named KIND.NAME"),
        "samples_per_s": (
            "samples/s",
            "throughput of all ranks together since the previous `step` line",
        ),
        "tokens_per_s": ("tokens/s", 'the same throughput in tokens, with data.kind = "text"'),
        "grad_norm": (
            "",
            "norm of this step's gradient on rank 0 after the exchange and before clipping. A "
            "configured run logs it with `optimizer.clip_norm`, or with a dense exchange on GPUs",
        ),
        "bs_bound": (
            "samples",
            "gradient diversity B_S = 1 + `noise_s2` / `noise_mu2` (the gradient noise "
            "scale plus 1), or null if the mean gradient cannot be distinguished from noise",
        ),
        "bs_low": (
            "samples",
            "lower end of the 90 % confidence interval of `bs_bound`, or a one-sided 95 % "
            "lower bound if the interval has no upper end",
        ),
        "bs_high": ("samples", "upper end of the 90 % confidence interval of `bs_bound`"),
        "batch_suggested": (
            "samples",
            "the global batch size that is predicted to train fastest (training scripts only)",
        ),
        "noise_s2": ("", "trace of the covariance of one sample's gradient"),
        "noise_mu2": ("", "squared norm of the noise-free gradient"),
        "data_skew": (
            "",
            "gradient noise between ranks, relative to the gradient noise within a rank",
        ),
        "measure_share": ("", "fraction of the step time spent on measuring the gradient noise"),
        "measure_every": ("steps", "interval between two measurements of the gradient noise"),
        "metrics": (
            "",
            "custom metrics passed to `record`, by name, averaged since the previous line. In a "
            "configured run, the other entries of `per_sample_loss`, averaged like `loss`",
        ),
    },
    "eval": {
        **_COMMON_FIELDS,
        "loss": (
            "",
            "mean validation loss of the model (with [[sync]], of the averaged model). For "
            "regression, a sample's loss is half the sum of its squared errors",
        ),
        "rmse": ("target units", "root mean squared error over samples and outputs (regression)"),
        "accuracy": ("", "fraction of the validation set that the model classifies correctly"),
        **{
            f"replica_{metric}_{stat}": (
                "",
                f"{word} of the individual replicas' validation `{metric}`",
            )
            for metric in EVAL_METRICS
            for stat, word in (("min", "minimum"), ("mean", "mean"), ("max", "maximum"))
        },
        "leader_loss": ("", "validation loss of the leader replica"),
        "leader_rmse": ("target units", "validation RMSE of the leader replica"),
        "leader_accuracy": ("", "validation accuracy of the leader replica"),
        "metrics": (
            "",
            "custom metrics that `evaluate.metrics` or `per_sample_loss` returned, by name. Array "
            "files add `rmse_NAME` for each target variable, and forecasts also "
            "`persistence_rmse_NAME`. Image folders add `unreadable_images`, the number of "
            "validation images that were left out",
        ),
        "best": ("", "best value of `evaluate.keep_best` so far"),
        "best_step": ("steps", "the step at which the value in `best` was reached"),
        "since_best": ("", "number of evaluations since `best_step`"),
        "eval_s": ("s", "duration of the evaluation"),
    },
    "checkpoint": {
        **_COMMON_FIELDS,
        "ok": ("", "whether the checkpoint was written completely"),
        "saved_step": ("steps", "the step whose state the checkpoint contains"),
        "stall_s": ("s", "time for which the checkpoint blocked training on rank 0"),
        "save_s": (
            "s",
            "time from copying the state until all ranks knew that the checkpoint was "
            "complete, measured on rank 0",
        ),
        "bytes_written": ("bytes", "size of the tensors that rank 0 wrote"),
        "reason": ("", "the error message, if the checkpoint failed"),
    },
    "note": {
        **_COMMON_FIELDS,
        "text": ("", "a message, such as where a run was resumed"),
        "settings": ("", "the settings that changed when the run was resumed"),
    },
    "totals": {
        **_COMMON_FIELDS,
        "step_s": ("s", "duration of the steps of all attempts so far, mean over ranks"),
        "compute_s": (
            "s",
            "the part of `step_s` spent in the forward pass, backward pass and update",
        ),
        "exchange_s": ("s", "the part of `step_s` spent waiting for the gradient exchange"),
        "sync_s": ("s", "the part of `step_s` spent synchronizing parameters"),
        "input_s": ("s", "the part of `step_s` spent waiting for data"),
        "bytes_sent_intra": (
            "bytes",
            "bytes sent within nodes up to the last step, summed over ranks",
        ),
        "bytes_sent_inter": (
            "bytes",
            "bytes sent between nodes up to the last step, summed over ranks",
        ),
        "bytes_between_groups": (
            "bytes",
            "bytes that top-k's slice leaders sent to other groups up to the last step",
        ),
        "after_step": (
            "steps",
            "the step after which the totals begin: 0, unless earlier lines are missing",
        ),
        "after_samples": ("samples", "samples processed up to `after_step`"),
    },
}
"""The unit and meaning of each field, by kind of line. A line has all the fields of its kind."""


_FIELD_TYPES: dict[str, type] = {
    "kind": str, "text": str, "reason": str, "bytes_source": str, "ok": bool, "settings": list,
    "sync": dict, "regulariser": dict, "metrics": dict, "non_finite": dict,
}  # fmt: skip
"""The types of the fields that are not numbers."""


def format_metric(name: str, value: float) -> str:
    """Format a metric for display: accuracy as a percentage, others with 4 digits. Pure."""
    return f"{100 * value:.2f} %" if name == "accuracy" else f"{value:.4g}"


def drop_mistyped_fields(line: Line | None) -> Line | None:
    """Return a line of metrics.jsonl without its wrongly typed fields.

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
    return -1e300 < value < 1e300  # excludes inf, NaN and integers too large for a float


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
        """Append one record, such as a training step or an evaluation, to metrics.jsonl.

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
        if kind == "note" and line["text"]:
            line["text"] = redact_output(line["text"])
        self.append(line)
        return line
