"""Tracks the best evaluation of a run, for `evaluate.keep_best` and `evaluate.patience`."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from hpctrain.config_base import Evaluate
from hpctrain.errors import ConfigError
from hpctrain.runs.status_text import read_last_metrics_record
from hpctrain.transport.communicator import Communicator


class EarlyStopping:
    """Tracks the best validation metric and counts the evaluations without improvement.

    It is identical on all ranks, because it is decided from all-reduced values.
    """

    def __init__(self, config: Evaluate) -> None:
        self.metric = self._configured_metric = config.keep_best
        """The value of `evaluate.keep_best` at the last evaluation, which checkpoints store."""
        self._name = config.keep_best.removeprefix("-")
        self._sign = -1.0 if config.keep_best in ("loss", "rmse", f"-{self._name}") else 1.0
        self._patience = config.patience
        self.value: float | None = None
        self.step = 0
        self.evals_since_best = 0
        """The number of evaluations without improvement."""
        self._last_eval_step = -1
        """The step of the last evaluation, which a resumed run may repeat."""

    def check_metric_exists(self, names: Collection[str]) -> None:
        """Raise ConfigError unless the metric that selects the best model is in `names`. Local."""
        if self._name and self._name not in names:
            raise ConfigError(
                f'evaluate.keep_best = "{self._name}": an evaluation gives {", ".join(names)}'
            )

    def update_best_metric(self, results: Mapping[str, float], step: int) -> bool:
        """Take an evaluation's results, and return True if they are the best so far. Local.

        Raises:
            ConfigError: The tracked metric is not among the results.
        """
        if not self._name:
            return False
        self.check_metric_exists(results)
        if (
            step == self._last_eval_step
        ):  # repeated after a resume: the model may not be on disk yet
            return step == self.step
        value, self._last_eval_step, self.metric = (
            results[self._name],
            step,
            self._configured_metric,
        )
        better = self.value is None or self._sign * value > self._sign * self.value
        if better and math.isfinite(value):
            self.value, self.step, self.evals_since_best = value, step, 0
            return True
        self.evals_since_best += 1
        return False

    @property
    def should_stop(self) -> bool:
        """True if `evaluate.patience` evaluations in a row have brought no improvement."""
        return 0 < self._patience <= self.evals_since_best

    def best_metric_log_fields(self) -> dict[str, Any]:
        """Return the best value and its step for the evaluation's row in the metrics file.

        Local.
        """
        if self.value is None:
            return {}
        return {"best": self.value, "best_step": self.step, "since_best": self.evals_since_best}

    def restore_from_metrics_file(
        self, metrics_file: Path | None, step: int, comm: Communicator
    ) -> None:
        """Restore the best validation result so far from the metrics log when training resumes.

        Nothing is restored if the earlier training tracked another metric. Collective.

        Args:
            metrics_file: The run's metrics.jsonl; only rank 0 reads it.
            step: The step from which the run resumes; later rows are ignored.
            comm: All ranks.
        """
        if not self._name or self.metric != self._configured_metric:
            return
        row = (
            read_last_metrics_record(metrics_file, "eval", step)
            if metrics_file and comm.rank == 0
            else None
        ) or {}
        value, best_step, since, at = comm.broadcast_json(
            [row.get(key) for key in ("best", "best_step", "since_best", "step")]
        )
        if value is not None:
            self.value, self.step, self.evals_since_best, self._last_eval_step = (
                float(value),
                best_step,
                since,
                at,
            )
