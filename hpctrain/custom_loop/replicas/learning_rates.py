"""Reads the learning rates of a script's parameter groups for the synchronization rules."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any

import numpy as np
from torch.optim import Optimizer

from hpctrain.errors import warn_user
from hpctrain.state import State
from hpctrain.sync.replica_group import ReplicaGroup

_MIN_COMPARISON_INTERVAL = 4
_STEADY_UPDATES = 3
"""Updates for which the rates must have been constant to be compared. A schedule may lag by a few
steps on a replica whose `GradScaler` has skipped them.
"""


class ReplicaLearningRates:
    """Gives each parameter's learning rate, and warns if the replicas' rates differ.

    Rules depend only on how a rate changes over time. So each group's rate is rescaled to the peak
    `base`, and groups that follow one schedule have the same rate.

    Args:
        optimizer: The script's optimizer.
        positions: The index of each synchronized parameter in the flat vector, by its `id`.
    """

    def __init__(self, optimizer: Optimizer, positions: Mapping[int, int]) -> None:
        self._optimizer = optimizer
        self._positions = positions
        peaks = [_peak_lr(group) for group in optimizer.param_groups]
        self.base = next((peak for peak in peaks if peak != 0), 0.0)
        """The peak learning rate of the first group for which it is not 0."""
        self._scales = [1.0] * len(positions)
        for group, peak in zip(optimizer.param_groups, peaks, strict=True):
            for position in self._positions_in(group):
                self._scales[position] = self.base / peak if peak else 1.0
        self._total = 0.0
        self._steady_updates = 0
        self._next_comparison = 0.0

    def read(self) -> tuple[float, tuple[float, ...]]:
        """Return the first nonzero learning rate, and the learning rate of each parameter. Local.

        Call it once per update.
        """
        groups = self._optimizer.param_groups
        rates = {}
        total = 0.0
        for group in groups:
            lr = _lr(group)
            total += lr
            rates.update({i: lr * self._scales[i] for i in self._positions_in(group)})
        self._steady_updates = self._steady_updates + 1 if total == self._total else 0
        self._total = total
        first = next((rate for rate in rates.values() if rate != 0), 0.0)
        # Rates that differ only by the rounding of the rescaling are made exactly equal.
        if all(math.isclose(lr, first, rel_tol=1e-6) for lr in set(rates.values())):
            return first, (first,) * len(self._scales)
        each = (rates.get(position, first) for position in range(len(self._scales)))
        return first, tuple(first if math.isclose(lr, first, rel_tol=1e-6) else lr for lr in each)

    def compare(self, members: ReplicaGroup, step: int) -> None:
        """Warn once if the replicas have settled on different rates. Collective over the group.

        Comparisons become rarer as the run goes on, because each adds an all-reduce, which gossip
        rules otherwise avoid.
        """
        if members.size == 1 or step < self._next_comparison:
            return
        self._next_comparison = step + max(_MIN_COMPARISON_INTERVAL, step // 50)  # 2 % more steps
        # The maximum of a negated value gives its minimum.
        extremes = np.array([self._total, -self._total, -self._steady_updates], np.float64)
        members.max(extremes)
        highest, lowest, steady_updates = np.abs(extremes)
        if steady_updates < _STEADY_UPDATES or math.isclose(highest, lowest, rel_tol=1e-6):
            return
        self._next_comparison = math.inf
        if members.rank == 0 and members.inside.rank == 0:
            warn_user(
                f"warning: at step {step} the replicas have different learning rates, from "
                f"{lowest:.3g} to {highest:.3g} (summed over the parameter groups). Each replica "
                "has its own weights and validation loss, so a scheduler such as ReduceLROnPlateau "
                "decides differently on each. Validate inside `with track.average():`, or inside "
                "the average() of the handle that reconcile returned"
            )

    def state(self) -> State:
        """Return the factors on the rates, which SlowMo's momentum depends on. Local."""
        return State(counters={"scales": json.dumps(self._scales)})

    def load_state(self, state: State) -> None:
        """Restore the factors on the rates, if the checkpoint has them. Local."""
        scales = json.loads(str(state.counters.get("scales", "[]")))
        if len(scales) == len(self._scales):
            self._scales = scales

    def _positions_in(self, group: Mapping[str, Any]) -> list[int]:
        found = map(self._positions.get, map(id, group["params"]))
        return [position for position in found if position is not None]


def _lr(group: Mapping[str, Any]) -> float:
    """Return a group's learning rate, or 1 if its optimizer chooses that itself."""
    return 1.0 if group.get("lr") is None else float(group["lr"])


def _peak_lr(group: Mapping[str, Any]) -> float:
    """Return a group's learning rate before a scheduler has applied any warm-up."""
    return float(group.get("initial_lr", _lr(group)))
