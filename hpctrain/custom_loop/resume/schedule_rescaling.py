"""Keeps schedules and loops over steps at the same fraction of the training on another world size.

A script that computes a schedule's length from `len(loader)` declares another length on another
number of ranks, but the checkpoint brings back the old length and the old step count.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from functools import partial
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.resume.epoch_scale import EpochScale
from hpctrain.custom_loop.resume.loop_index_converter import LoopIndexConverter
from hpctrain.custom_loop.resume.loop_record import LoopRecord
from hpctrain.custom_loop.resume.schedule_history import ScheduleHistory
from hpctrain.custom_loop.resume.schedule_mover import ScheduleMover
from hpctrain.errors import warn_user
from hpctrain.runs.resume_warnings import ResumeWarnings
from hpctrain.transport.communicator import Communicator

log = logging.getLogger(__name__)


class ScheduleRescaler:
    """Adapts the restored schedulers and loops to another world size or length, and reports it.

    Create it before anything is restored. Every method but `compare_sizes` is local.

    Args:
        comm: The communicator of the training ranks.
        objects: The objects given to `track`, by name.
        loaders: The tracked loaders, by name.
        warnings: Receives the schedulers that cannot be adapted.
    """

    def __init__(
        self,
        comm: Communicator,
        objects: Mapping[str, Any],
        loaders: Mapping[str, PositionTrackingLoader],
        warnings: ResumeWarnings,
    ) -> None:
        self._comm = comm
        self._loaders = loaders
        self._warnings = warnings
        self._scale = EpochScale()
        self.history = ScheduleHistory()
        # A bound method would make a reference cycle, which keeps the optimizers alive.
        report = partial(_report, comm)
        self._schedules = self.create_mover(objects)
        self._loops = LoopIndexConverter(
            self._scale, self._schedules, warnings, report, has_loader=bool(loaders)
        )
        has_scheduler = any(isinstance(obj, LRScheduler) for obj in objects.values())
        self.may_be_extended = not (loaders or has_scheduler)
        """True if a longer last loop means more training, even if the world size could explain it.

        This holds if there is no loader and no scheduler, or if the user has changed the script or
        the arguments of a complete run.
        """

    def create_mover(self, objects: Mapping[str, Any]) -> ScheduleMover:
        """Return a mover for the schedulers among `objects`, which are not restored yet."""
        report = partial(_report, self._comm)
        return ScheduleMover(objects, self._scale, self.history, self._warnings, report)

    @property
    def is_resized(self) -> bool:
        """True if an epoch has another number of batches than at the checkpoint."""
        return self._scale.stretch != 1

    def compare_sizes(self, old_ranks: int, record: LoopRecord) -> None:
        """Find out how the batches of an epoch have changed, after the first restore. Collective.

        Args:
            old_ranks: The world size of the checkpoint.
            record: The loops of the checkpoint.
        """
        has_other_batches = any(
            loader.restored_state["fingerprint"]["batch size"] != loader.wrapped_batch_size
            for loader in self._loaders.values()
            if "fingerprint" in loader.restored_state
        )
        if old_ranks != self._comm.size or self._comm.broadcast_json(has_other_batches):
            changes = self._scale.measure(self._comm, self._loaders, old_ranks, record)
            _report(self._comm, changes)

    def checkpoint_entries(self) -> LoopRecord:
        """Return the declarations from which another job can tell what has changed."""
        entries = LoopRecord(length=self.history.length)
        if self.history.declared:
            entries["schedules"] = json.dumps(self.history.declared)
        if numbers := self._schedules.numbers:
            entries["lambdas"] = json.dumps(numbers, sort_keys=True)
        return entries

    def move_schedules(self) -> None:
        """Move the schedulers to their new steps. Call it after each restore of the optimizers."""
        self._schedules.move()

    def convert_loop_index(
        self, index: int, old_end: int, end: int, *, is_nested: bool, is_last: bool
    ) -> int:
        """Return where a loop over `steps` continues on this world size; warn if that is unsure.

        Args:
            index: The steps that the loop had made at the checkpoint.
            old_end: Its end at that time; not positive if the checkpoint does not say.
            end: Its end in this job.
            is_nested: True if it runs inside another resumable loop.
            is_last: True if no later loop had begun at the checkpoint.
        """
        return self._loops.convert(
            index,
            old_end,
            end,
            is_nested=is_nested,
            may_be_extended=self.may_be_extended and is_last,
        )


def _report(comm: Communicator, text: str) -> None:
    if comm.rank == 0:
        warn_user(text)
        log.info("%s", text)
