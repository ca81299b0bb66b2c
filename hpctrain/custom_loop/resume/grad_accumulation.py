"""Keeps checkpoints out of the middle of a gradient accumulation."""

from __future__ import annotations

import time
from collections.abc import Sequence

from hpctrain.custom_loop.grad_sync.reducer import AttachedModel
from hpctrain.custom_loop.tracked_model import Model, sample_of
from hpctrain.models.checksum import checksums
from hpctrain.models.dtensor import local_part
from hpctrain.trainer import stop_request

PATIENCE_S = {stop_request.TERM: 15.0, stop_request.USR1: 45.0, stop_request.INT: 45.0}
"""How long a signal waits for the update. SLURM kills a job 30 s after its SIGTERM by default."""
_MOST_UPDATES = 8
"""A save gives up if gradients were left over after so many updates in a row."""


class Accumulation:
    """Tells whether a save that is due has to wait for an update. Every method is local.

    Args:
        models: The script's models.
    """

    def __init__(self, models: Sequence[Model | AttachedModel]) -> None:
        self._models = models
        self._updated_at_step, self._updated_at_s = -1, time.monotonic()
        self._intervals_s = (0.0, 0.0)
        """The last two times between updates that took several steps."""
        self._has_updated = False
        self._waited_updates = 0
        self._sums: list[str] = []
        """Checksums of some parameters at the last look."""
        self._stop_since_s: float | None = None

    @property
    def update_s(self) -> float:
        """How long an accumulation takes; the shorter of two, since one may hold an evaluation."""
        return min(self._intervals_s)

    @property
    def is_endless(self) -> bool:
        """Whether no update has left the loop without gradients since the save came due."""
        return self._waited_updates >= _MOST_UPDATES

    def note_update(self, step: int) -> None:
        """Record that an optimizer has stepped in this step of the loop."""
        self._has_updated = True
        if step != self._updated_at_step:
            now_s = time.monotonic()
            took_s = now_s - self._updated_at_s if step > self._updated_at_step + 1 else 0.0
            self._intervals_s = self._intervals_s[1], took_s
            self._updated_at_step, self._updated_at_s = step, now_s

    def is_under_way(self) -> bool:
        """Return whether gradients wait for an update. Call it at each step while a save is due."""
        has_updated, self._has_updated = self._has_updated, False
        before, self._sums = self._sums, []
        if any(model.open for model in self._models):
            return True
        # All of them: in a GAN one model's backward pass leaves gradients in the other.
        if not self._models or not all([model.fresh for model in self._models]):
            return False
        some = [parameter for model in self._models for parameter in sample_of(model.optimizer)]
        self._sums = checksums(map(local_part, some))
        changed = sum(old != new for old, new in zip(before, self._sums, strict=False))
        if before and not has_updated and 2 * changed > len(before):
            return False  # the loop updates the parameters by hand
        self._waited_updates += has_updated and bool(before)
        return True

    def cannot_wait(self, reason: int, request: stop_request.StopRequest, save_s: float) -> bool:
        """Return whether the save has to be made although gradients wait for an update.

        Args:
            reason: Why the script is to stop, or `stop.NONE`.
            request: Knows the job's deadline.
            save_s: The longest save so far.
        """
        if reason and self._stop_since_s is None:
            self._stop_since_s = time.monotonic()
        waited_s = 0.0 if self._stop_since_s is None else time.monotonic() - self._stop_since_s
        is_late = reason and request.is_last_chance(save_s)
        is_impatient = reason in PATIENCE_S and waited_s >= PATIENCE_S[reason]
        return bool(is_late or is_impatient or self.is_endless)

    def note_save(self) -> None:
        """Record that the save has been made."""
        self._sums, self._waited_updates = [], 0
