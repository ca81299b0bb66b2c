"""Measures how a new world size or batch size changes an epoch's batches, and converts steps."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.loader.distributed import DistributedLoader
from hpctrain.custom_loop.resume.loop_record import LoopRecord
from hpctrain.transport.communicator import Communicator

MIN_RESOLUTION = 4
"""The minimum for an estimate of the steps per epoch.

With fewer steps, the rounding tolerance would make almost any length seem to follow the world size.
"""
_MAX_RESOLUTION = 50
"""The maximum number of steps assumed for rounding, which gives a tolerance of about 4 %."""


@dataclass
class EpochScale:
    """Relates the batches of this job to those of its checkpoint. By default, they are alike."""

    stretch: Fraction = Fraction(1)
    """The new number of batches in an epoch, divided by the old one."""
    repeated: Fraction = Fraction(0)
    """The number of batches, of the new size, that the resumed loader repeats."""
    repeated_epochs: Fraction = Fraction(0)
    """`repeated` as a share of an epoch."""
    epochs: float = 0.0
    """The number of epochs before the checkpoint."""
    assumed_epoch_steps: int = _MAX_RESOLUTION
    """The steps per epoch to assume without a loader: the length of the shortest `steps` loop."""
    loop_decides: bool = False
    """True if only a loop over `steps` shows whether the training has a new length."""

    def measure(
        self,
        comm: Communicator,
        loaders: Mapping[str, PositionTrackingLoader],
        old_ranks: int,
        record: LoopRecord,
    ) -> str:
        """Compare this job's batches with those of the checkpoint. Collective.

        `old_ranks` is the checkpoint's world size. Returns a description of the changes.
        """
        self.stretch = Fraction(old_ranks, comm.size)
        if "ends" not in record:  # no loop over `steps`, so all finished iterations were epochs
            self.epochs = record.get("done", 0)
        elif not loaders:
            ends = json.loads(record["ends"])
            self.assumed_epoch_steps = max(min(ends.values()), MIN_RESOLUTION)
            loop_indices = record["numbers"].split()
            last_loop = len(loop_indices) - 1
            self.loop_decides = str(last_loop) in ends
        changes = self._compare_loader(loaders, old_ranks, comm.size)
        self._broadcast_comparison(comm)
        if old_ranks == comm.size:
            return f"a loader has another batch size{changes}"
        return f"the world size was {old_ranks} and is now {comm.size}{changes}"

    def follows_world_size(self, old: int, new: int, steps_per_epoch: float) -> bool:
        """Return True if a length has changed by the same factor as an epoch's batches."""
        # Scripts round the length itself, or with gradient accumulation an epoch's steps.
        resolution = min(old, steps_per_epoch, _MAX_RESOLUTION)
        deviation_steps = abs(new / old - self.stretch) * resolution
        # Allow a rounding error of one new step plus one old step.
        return deviation_steps <= 1 + self.stretch

    def steps_per_epoch(self, step: int) -> float:
        """Estimate the steps per epoch of a counter that was at `step` at the checkpoint."""
        return step / self.epochs if step and self.epochs else self.assumed_epoch_steps

    def convert_step(self, step: int, old_length: int, new_length: int) -> int:
        """Return the step of the new schedule that belongs to the loader's new position.

        It is exact for one step per batch. With gradient accumulation it may be a few steps early,
        but never late, because `OneCycleLR` raises an error past its end.
        """
        scale = Fraction(new_length, old_length)
        # A length that was rounded up overstates the steps of the interrupted epoch.
        excess = max(step * (scale - self.stretch), Fraction(0))
        # That rounding is at most one old step or one new step, whichever is longer.
        margin = min(excess, max(scale, Fraction(1)))
        return max(int(step * scale - margin - self.repeated), 0)

    def _compare_loader(
        self, loaders: Mapping[str, PositionTrackingLoader], old_ranks: int, ranks: int
    ) -> str:
        """Find out how the most used loader has changed, and return a description."""
        loader = max(loaders.values(), key=lambda loader: loader.batches, default=None)
        if loader is None or "fingerprint" not in loader.restored_state:
            return "; the global batch size changes in proportion, unless the script adapts it"
        old_batch, old_length, old_size = _loader_sizes(loader, loader.restored_state, old_ranks)
        batch, length, size = _loader_sizes(loader, loader.state_dict(), ranks)
        self.epochs = loader.num_passes
        text = ""
        if old_size and size == loader.global_batch_size:  # not if Accelerate splits the batches
            self.stretch = Fraction(old_size, size)
            text += f"; the global batch size was {old_size} and is now {size}"
        if old_length and length:
            self.stretch = Fraction(length, old_length)
            self.epochs += old_batch / old_length
            text += f"; an epoch had {old_length} batches and now has {length}"
        self.repeated = old_batch * self.stretch - batch
        if length:
            self.repeated_epochs = self.repeated / length
        return text

    def _broadcast_comparison(self, comm: Communicator) -> None:
        """Adopt rank 0's results, so that ranks with unequal loaders still agree. Collective."""
        own = [self.epochs, str(self.stretch), str(self.repeated), str(self.repeated_epochs)]
        epochs, stretch, repeated, repeated_epochs = comm.broadcast_json(own)
        self.epochs = epochs
        self.stretch = Fraction(stretch)
        self.repeated = Fraction(repeated)
        self.repeated_epochs = Fraction(repeated_epochs)


def _loader_sizes(
    loader: PositionTrackingLoader, state: Mapping[str, Any], ranks: int
) -> tuple[int, int, int]:
    """Return a loader state's batch, batches per epoch and global batch size; 0 if unknown."""
    length = state["fingerprint"]["batches"] or 0
    size = state["fingerprint"]["batch size"] or 0
    consumed = state["taken"]
    if not isinstance(loader, DistributedLoader):
        return consumed, length, size * ranks
    merged = ranks if loader.per_rank else 1  # its state counts the wrapped loader's batches
    return consumed // merged, math.ceil(Fraction(length, merged)), size * merged
