"""Tracks the best evaluation of a run, for `keep_best`, `patience` and `target` of [evaluate]."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any

from hpctrain.config_base import Evaluate
from hpctrain.errors import ConfigError, warn_user
from hpctrain.migrations.run_files import complete_best_entry
from hpctrain.runs.metrics.metrics_file import format_metric
from hpctrain.runs.model_export import BEST_MODEL_FILE
from hpctrain.runs.run_folder import RunFolder
from hpctrain.runs.saved_model import read_best_entry
from hpctrain.runs.status_text import read_last_metrics_record
from hpctrain.state import Counter
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.shared_errors import run_on_rank_zero

_BUILT_IN_METRICS = ("loss", "rmse", "accuracy")
"""The metrics of which it is known whether a higher or a lower value is better."""


class EarlyStopping:
    """Tracks the best validation metric and counts the evaluations without improvement.

    It is identical on all ranks, because it is decided from all-reduced values.
    """

    def __init__(self, config: Evaluate) -> None:
        self.metric = self._configured_metric = config.keep_best.removeprefix("+")
        """`evaluate.keep_best` at the last evaluation, without a plus, as checkpoints store it."""
        self._name = self.metric.removeprefix("-")
        self._has_sign = config.keep_best != self._name
        lower_is_better = self.metric in ("loss", "rmse") or self.metric.startswith("-")
        self._sign = -1.0 if lower_is_better else 1.0
        """The metric times this sign is its score, for which higher is always better."""
        self._patience = config.patience
        self._target = config.target
        self.value: float | None = None
        self.step = 0
        self.saved: dict[str, Any] = {}
        """`SavedModel.best` of the best model's file, which can be newer than the checkpoint."""
        self.evals_since_best = 0
        """The number of evaluations without improvement."""
        self._last_eval_step = -1
        """The step of the last evaluation, which a resumed run may repeat."""

    @property
    def goal(self) -> str:
        """The criterion for the best model, such as "the highest accuracy"; "" if none is kept."""
        if not self._name:
            return ""
        extreme = "highest" if self._sign > 0 else "lowest"
        return f"the {extreme} {self._name}"

    def describe_best_model(self) -> str:
        """Return the best model's file, step and value for the summary; "" without one. Local."""
        if not self.saved:
            return ""
        value = format_metric(self._name, self.saved["value"])
        return f"{BEST_MODEL_FILE}: step {self.saved['step']}, with {self.goal} ({value})"

    def check_metric_exists(self, names: Collection[str]) -> None:
        """Raise ConfigError unless the metric that selects the best model is in `names`. Local."""
        if self._name and self._name not in names:
            raise ConfigError(
                f'evaluate.keep_best = "{self._name}": an evaluation gives {", ".join(names)}; '
                "choose one of these, or compute it in evaluate.metrics or per_sample_loss"
            )

    def check_direction(self, *, is_new_run: bool) -> None:
        """Raise ConfigError if a custom metric has no sign. Local.

        A resumed run keeps the direction in which it has tracked the metric so far.
        """
        is_kept = not is_new_run and self.metric == self._configured_metric
        if not self._name or self._has_sign or self._name in _BUILT_IN_METRICS or is_kept:
            return
        raise ConfigError(
            f'evaluate.keep_best = "{self._name}" does not say which value is the best. Write '
            f'"-{self._name}" if a lower value is better, or "+{self._name}" if a higher one is'
        )

    def update_best_metric(self, results: Mapping[str, float], step: int) -> bool:
        """Take an evaluation's results, and return True if its model must be saved. Local.

        Raises:
            ConfigError: The tracked metric is not among the results.
        """
        if not self._name:
            return False
        self.check_metric_exists(results)
        value = results[self._name]
        if step != self._last_eval_step:
            self._count_evaluation(value, step)
        elif step != self.step:  # a resumed run has repeated an evaluation that was not the best
            return False
        beats_file = not self.saved or self._sign * value > self._sign * self.saved["value"]
        # A stop may have come between an evaluation and the writing of its model.
        if math.isfinite(value) and (beats_file or step == self.saved["step"]):
            self.saved = {"metric": self.metric, "value": value, "step": step}
            return True
        return False

    def _count_evaluation(self, value: float, step: int) -> None:
        self._last_eval_step = step
        self.metric = self._configured_metric
        better = self.value is None or self._sign * value > self._sign * self.value
        if better and math.isfinite(value):
            self.value = value
            self.step = step
            self.evals_since_best = 0
        else:
            self.evals_since_best += 1

    def state_dict(self) -> dict[str, Counter]:
        """Return the counters for a checkpoint. Local."""
        counters: dict[str, Counter] = {"keep_best": self.metric}
        if self.value is not None:
            counters |= self.best_metric_log_fields() | {"last_eval_step": self._last_eval_step}
        return counters

    def load_state_dict(self, counters: Mapping[str, Any]) -> None:
        """Restore those counters of `state_dict` that the checkpoint has. Local."""
        self.metric = counters.get("keep_best", self.metric)
        if self.metric != self._configured_metric:
            return
        self._restore_best(counters, counters.get("last_eval_step", -1))

    def _restore_best(self, fields: Mapping[str, Any], eval_step: int) -> None:
        """Take the `best_metric_log_fields` of an evaluation, unless a later one is known."""
        if fields.get("best") is not None and eval_step > self._last_eval_step:
            self.value = float(fields["best"])
            self.step = fields["best_step"]
            self.evals_since_best = fields["since_best"]
            self._last_eval_step = eval_step

    @property
    def should_stop(self) -> bool:
        """True if the metric has reached its target, or has not improved for too long."""
        has_stalled = self._patience > 0 and self.evals_since_best >= self._patience
        return has_stalled or self._has_reached_target()

    def describe_stop(self) -> str:
        """Return the message that says why `should_stop` is true. Local."""
        if self.value is not None and self._has_reached_target():
            value = format_metric(self._name, self.value)
            return f"target reached: {self._name} was {value} at step {self.step}"
        text = f"no improvement in {self.evals_since_best} evaluation(s)"
        return f"early stopping: {text} on {self.goal}"

    def _has_reached_target(self) -> bool:
        if self._target is None or self.value is None:
            return False
        return self._sign * self.value >= self._sign * self._target

    def best_metric_log_fields(self) -> dict[str, Any]:
        """Return the best value and its step for the evaluation's row in the metrics file.

        Local.
        """
        if self.value is None:
            return {}
        return {"best": self.value, "best_step": self.step, "since_best": self.evals_since_best}

    def restore_from_files(self, folder: RunFolder, step: int, comm: Communicator) -> None:
        """Add what the metrics log and the best model's file know to the checkpoint's counters.

        Nothing is restored if the earlier training tracked another metric. Collective.

        Args:
            folder: The run folder; only rank 0 reads it.
            step: The step from which the run resumes; later rows of the log are ignored.
            comm: All ranks.
        """
        if not self._name or self.metric != self._configured_metric:
            return
        file = folder.path / BEST_MODEL_FILE
        row, saved = run_on_rank_zero(
            comm,
            lambda: (read_last_metrics_record(folder.metrics, "eval", step), read_best_entry(file)),
        )
        if row:
            self._restore_best(row, row["step"])
        saved = complete_best_entry(saved, self.metric, self.value, self.step)
        if saved and saved["metric"] == self.metric:
            self.saved = saved
        elif self.value is not None and comm.rank == 0:
            warn_user(
                f"warning: {file}, the model of step {self.step}, is missing or damaged. If the "
                "run trains on, the best of its later models takes that place"
            )
