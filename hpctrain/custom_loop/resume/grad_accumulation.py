"""Defer checkpoints until the current gradient accumulation has ended in an optimizer step."""

from __future__ import annotations

import time
from collections.abc import Sequence

from hpctrain.control import stop_request
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel
from hpctrain.custom_loop.updates.unapplied_check import evenly_spaced_parameters
from hpctrain.params.checksum import checksum_each_tensor
from hpctrain.params.dtensor import local_shard

SIGNAL_TIMEOUT_S = {stop_request.TERM: 15.0, stop_request.USR1: 45.0, stop_request.INT: 45.0}
"""Seconds that a stop signal waits for the next optimizer step. By default SLURM kills a job 30 s
after its SIGTERM.
"""
_MAX_WAITED_UPDATES = 8
"""A checkpoint stops waiting if gradients are still pending after this many updates in a row."""


class GradAccumulationMonitor:
    """Delays a checkpoint while gradients are being accumulated, since it would lose them.

    The checkpoint waits for the next optimizer step. Every method is local.

    Args:
        models: The script's models.
    """

    def __init__(self, models: Sequence[CheckpointedModel]) -> None:
        self._models = models
        self._updated_at_step = -1
        self._updated_at_s = time.monotonic()
        self._intervals_s = (0.0, 0.0)
        """The last two times between updates that took several steps."""
        self._has_updated = False
        self._waited_updates = 0
        self._checksums: list[str] = []
        """Checksums of a sample of the parameters at the previous poll."""
        self._stop_since_s: float | None = None

    @property
    def optimizer_step_interval_s(self) -> float:
        """The duration of one gradient accumulation, in seconds.

        It is the shorter of the last two, since one of them may include an evaluation.
        """
        return min(self._intervals_s)

    @property
    def checkpoint_wait_expired(self) -> bool:
        """True if a checkpoint has waited many optimizer steps for gradient accumulation to end.

        Unapplied gradients were left after each of these steps.
        """
        return self._waited_updates >= _MAX_WAITED_UPDATES

    def record_optimizer_step(self, step: int) -> None:
        """Record the time of an optimizer step, to measure how long gradient accumulation takes."""
        self._has_updated = True
        if step != self._updated_at_step:
            now_s = time.monotonic()
            has_accumulated = step > self._updated_at_step + 1
            took_s = now_s - self._updated_at_s if has_accumulated else 0.0
            _, previous_s = self._intervals_s
            self._intervals_s = (previous_s, took_s)
            self._updated_at_step = step
            self._updated_at_s = now_s

    def poll_accumulation(self) -> bool:
        """Record the progress since the last poll, and return True if gradients await an update.

        Call it at each step while a checkpoint is due.
        """
        has_updated = self._has_updated
        self._has_updated = False
        previous = self._checksums
        self._checksums = []
        if any(model.is_accumulating for model in self._models):
            return True
        # Wait only if all models have gradients: in a GAN, one always leaves some in the other.
        # It is a list, not a generator, so that every model is polled.
        if not self._models or not all([model.poll_pending_grads() for model in self._models]):
            return False
        sample = [p for model in self._models for p in evenly_spaced_parameters(model.optimizer)]
        self._checksums = checksum_each_tensor(map(local_shard, sample))
        changed = sum(old != new for old, new in zip(previous, self._checksums, strict=False))
        most_have_changed = 2 * changed > len(previous)
        if most_have_changed and not has_updated:
            return False  # the loop updates the parameters by hand
        if has_updated and previous:  # the previous poll has found gradients too
            self._waited_updates += 1
        return True

    def start_stop_timer(self) -> None:
        """Begin to measure how long a stop has waited; later calls do nothing."""
        if self._stop_since_s is None:
            self._stop_since_s = time.monotonic()

    def must_checkpoint_now(
        self, reason: int, request: stop_request.StopRequestWatcher, save_s: float
    ) -> bool:
        """Return True if a checkpoint can no longer wait for gradient accumulation to end.

        Args:
            reason: The stop code, or `stop_request.NONE`.
            request: Provides the job's deadline.
            save_s: Duration of the slowest checkpoint so far.
        """
        waited_s = 0.0 if self._stop_since_s is None else time.monotonic() - self._stop_since_s
        is_late = reason and request.must_checkpoint_now(save_s)
        timed_out = reason in SIGNAL_TIMEOUT_S and waited_s >= SIGNAL_TIMEOUT_S[reason]
        return bool(is_late or timed_out or self.checkpoint_wait_expired)

    def reset_after_checkpoint(self) -> None:
        """After a checkpoint, reset the count of optimizer steps for which it was delayed."""
        self._checksums = []
        self._waited_updates = 0
