"""The best evaluation of a run so far: `evaluate.keep_best` and `evaluate.patience`."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from hpctrain.config_base import Evaluate
from hpctrain.errors import ConfigError
from hpctrain.runs.status_text import last_line
from hpctrain.transport.communicator import Communicator


class Best:
    """Equal on all ranks, since it is decided from numbers that all have.

    Args:
        wanted: The table [evaluate].
    """

    def __init__(self, wanted: Evaluate) -> None:
        self.measure = self._wanted = wanted.keep_best
        """`evaluate.keep_best` at the last evaluation; part of the run's state."""
        self._name = wanted.keep_best.removeprefix("-")
        self._sign = -1.0 if wanted.keep_best in ("loss", "rmse", f"-{self._name}") else 1.0
        self._patience = wanted.patience
        self.value: float | None = None
        self.step = 0
        self.since = 0
        """Evaluations without a better one."""
        self._at = -1
        """Step of the last evaluation: a start that goes on may repeat it."""

    def require_among(self, names: Collection[str]) -> None:
        """Local.

        Raises:
            ConfigError: the measure is not among these.
        """
        if self._name and self._name not in names:
            raise ConfigError(
                f'evaluate.keep_best = "{self._name}": an evaluation gives {", ".join(names)}'
            )

    def take(self, results: Mapping[str, float], step: int) -> bool:
        """Local. Whether these results are the best so far.

        Raises:
            ConfigError: the measure is not among them.
        """
        if not self._name:
            return False
        self.require_among(results)
        if step == self._at:  # a start that goes on repeats it: the model may not be on disk
            return step == self.step
        found, self._at, self.measure = results[self._name], step, self._wanted
        better = self.value is None or self._sign * found > self._sign * self.value
        if better and math.isfinite(found):
            self.value, self.step, self.since = found, step, 0
            return True
        self.since += 1
        return False

    @property
    def exhausted(self) -> bool:
        """Whether the run's patience is over."""
        return 0 < self._patience <= self.since

    def fields(self) -> dict[str, Any]:
        """For the record. Local."""
        if self.value is None:
            return {}
        return {"best": self.value, "best_step": self.step, "since_best": self.since}

    def remember(self, record: Path | None, step: int, comm: Communicator) -> None:
        """Collective. Go on from the record of an earlier start, if it went by the same measure.

        Args:
            record: On rank 0.
            step: From which the run continues: later lines do not count.
            comm: All ranks.
        """
        if not self._name or self.measure != self._wanted:
            return
        line = (last_line(record, "eval", step) if record and comm.rank == 0 else None) or {}
        value, best_step, since, at = comm.broadcast_json(
            [line.get(key) for key in ("best", "best_step", "since_best", "step")]
        )
        if value is not None:
            self.value, self.step, self.since, self._at = float(value), best_step, since, at
