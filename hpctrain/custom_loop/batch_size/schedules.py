"""Keeps a script's learning rate schedulers in step with the samples when the batch size changes.

A scheduler that the loop steps for every batch follows the samples by itself. One that it steps
with every update, inside `if track.update_due():`, would fall behind once an update has several
batches. It is therefore stepped here for each batch that ends no update.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from hpctrain.state import State


def _step_scheduler(scheduler: LRScheduler, count: int) -> None:
    """Step a scheduler several times, as Accelerate does once per rank for each update."""
    for _ in range(count):
        scheduler.step()


class ScheduleFollower:
    """Steps the schedulers that a loop steps only after updates once per batch instead.

    A scheduler is taken to step per update if it has advanced after each of the last two updates
    that did not end an epoch. A scheduler that steps once per epoch is thus left alone.

    Args:
        objects: The objects that the script has given to `track`.
    """

    def __init__(self, objects: Iterable[Any]) -> None:
        inner = (getattr(value, "scheduler", value) for value in objects)  # Accelerate wraps them
        self._schedulers = [
            scheduler
            for scheduler in inner
            if isinstance(scheduler, LRScheduler)
            and hasattr(scheduler, "last_epoch")
            and not isinstance(scheduler, ReduceLROnPlateau)
        ]
        self._positions: list[int] | None = None
        """Each scheduler's step count at the previous batch."""
        self._advances: list[list[int]] = [[] for _ in self._schedulers]
        """The steps that each scheduler has made after each of the last two updates."""
        self._epoch = 0
        self._n_batches = 0
        """The batches of the running update so far."""

    def catch_up(self, epoch: int, *, after_update: bool) -> None:
        """Step the schedulers for the previous batch, unless the loop has. Call it once per batch.

        Args:
            epoch: The number of finished passes over the loader.
            after_update: True if the previous batch has ended an update.
        """
        # At the first batch there are no positions yet, and the loop below is empty.
        known = zip(self._schedulers, self._positions or (), self._advances, strict=False)
        for scheduler, position, advances in known:
            advance = scheduler.last_epoch - position
            if after_update and epoch == self._epoch:
                is_first_update = not advances and advance == scheduler.last_epoch
                if is_first_update:
                    # The steps per update are known only now, so catch up on the earlier batches.
                    _step_scheduler(scheduler, advance * (self._n_batches - 1))
                advances.append(advance)
                del advances[:-2]  # keep the last two
            elif not after_update and not advance:
                # The minimum is 0 unless the scheduler has advanced after each recent update.
                _step_scheduler(scheduler, min(advances, default=0))
        self._positions = [scheduler.last_epoch for scheduler in self._schedulers]
        self._epoch = epoch
        self._n_batches = 1 if after_update else self._n_batches + 1

    def state(self) -> State:
        """Return the observed step counts of the schedulers, for a checkpoint."""
        known = [self._positions, self._advances, self._epoch, self._n_batches]
        steps = [scheduler.last_epoch for scheduler in self._schedulers]
        return State(counters={"known": json.dumps(known), "steps": json.dumps(steps)})

    def load_state(self, state: State) -> None:
        """Restore the observed step counts, unless the number of schedulers has changed."""
        positions, advances, epoch, self._n_batches = json.loads(str(state.counters["known"]))
        if len(advances) == len(self._schedulers):
            if positions:  # on another world size, the schedulers may have been moved
                for index, step in enumerate(json.loads(str(state.counters.get("steps", "[]")))):
                    positions[index] += self._schedulers[index].last_epoch - step
            self._positions = positions
            self._advances = advances
            self._epoch = epoch
