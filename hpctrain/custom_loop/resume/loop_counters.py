"""Checkpointed positions of a script's loops over `sync.epochs` and `sync.steps`.

A resumed script runs from its first line. Loops and loader epochs that were already done yield
nothing, and training continues in the one that was interrupted.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator

from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.resume.loop_record import LoopRecord


class ResumableLoopCounters:
    """The positions of a script's epoch and step loops, saved so that a resume continues them.

    The loops are numbered in the order in which they start. A nested loop restarts with each
    iteration of the outer one.

    Args:
        loaders: The tracked loaders that these loops iterate over.
    """

    def __init__(self, loaders: Collection[PositionTrackingLoader]) -> None:
        self._loaders = loaders
        self._indices: list[int] = []
        """The current iteration index of each loop."""
        self.step_ends: dict[str, int] = {}
        """The end with which the script has declared each loop over `steps`, by its number."""
        self.next_loop = 0
        """The number of the loop that starts next."""
        self._resume_loop = -1
        """The number of the loop in which the script resumes; -1 once it has got there."""
        self.outer_loop = 0
        """The number of the last outermost loop that the run has begun, in any job."""
        self.depth = 0
        """The current nesting depth of the loops."""
        self.n_iterations = 0
        """The number of finished iterations, not counting those that contain a nested loop."""
        self.n_idle_epochs = 0
        """The number of epochs that read none of the tracked loaders."""
        self.last_epoch_was_idle = False
        """True if the last epoch read none of the tracked loaders."""
        self.is_last_iteration = False
        """True during the last iteration of an outermost loop."""
        self.has_yielded = False
        """True if any loop has yielded an iteration since this launch of the script."""

    @property
    def first_loop_index(self) -> int:
        """The current epoch or step number of the first resumable loop in the script."""
        return self._indices[0] if self._indices else 0

    @property
    def last_loop_index(self) -> int:
        """The current epoch or step number of the loop that began last."""
        return self._indices[-1] if self._indices else 0

    @property
    def has_begun(self) -> bool:
        """True if the script has reached a loop in this job."""
        return self.next_loop > 0

    @property
    def is_before_saved_loop(self) -> bool:
        """True if the next loop precedes the outermost loop that the checkpoint has reached."""
        return self.next_loop < self.outer_loop

    @property
    def is_at_saved_loop(self) -> bool:
        """True if the next loop is the last one that began before the checkpoint."""
        return self.next_loop == self._resume_loop

    @property
    def resumes_in_inner_loop(self) -> bool:
        """True in an iteration that has yet to reach the nested loop of the checkpoint."""
        return self._resume_loop >= self.next_loop

    def next_loop_start(self, start: int) -> int:
        """Return the index at which the next loop begins: the checkpoint's, or else `start`."""
        return self._indices[self.next_loop] if self.next_loop < len(self._indices) else start

    def declare_steps(self, start: int, end: int, convert: Callable[[int, int, int], int]) -> None:
        """Record the next loop's end, and give it the index `convert(index, old_end, end)`."""
        loop = self.next_loop
        if loop <= self._resume_loop:
            old_end = self.step_ends.get(str(loop), 0)
            # A loop counts from 0 or 1. Any other start means that steps are already done, so it is
            # rescaled together with the end.
            first = 1 if start == 1 else 0
            done = convert(self._indices[loop] - first, old_end - first, end - first)
            self._indices[loop] = first + done
        self.step_ends[str(loop)] = end

    def resumable_range(self, start: int, end: int) -> Iterator[int]:
        """Like `range(start, end)`, but begin where a checkpoint has left this loop."""
        loop = self.next_loop
        start = self.next_loop_start(start)
        is_outermost = not self.depth
        if self.is_before_saved_loop:
            end = start  # more iterations would repeat everything that has followed this loop
        elif is_outermost:
            self.outer_loop = loop
        self.depth += 1
        try:
            for index in range(start, end):
                self._set_loop_index(loop, index)
                self.has_yielded = True
                if is_outermost:
                    self.is_last_iteration = index == end - 1
                try:
                    yield index
                finally:
                    if self.next_loop == loop + 1:  # no loop began inside this iteration
                        self.n_iterations += 1
        finally:
            self._set_loop_index(loop, max(start, end))
            self.depth -= 1
            if is_outermost:
                self.is_last_iteration = False

    def count_epoch(self, *, idle: bool) -> None:
        """Record the end of an epoch, which is `idle` if it has read no tracked loader."""
        self.last_epoch_was_idle = idle
        if idle:
            self.n_idle_epochs += 1

    def record(self) -> LoopRecord:
        """Return the current index of each epoch or step loop, for a checkpoint."""
        record = LoopRecord(numbers=" ".join(map(str, self._indices)), done=self.n_iterations)
        if self.step_ends:
            record["ends"] = json.dumps(self.step_ends)
        if self.outer_loop:
            record["outer"] = self.outer_loop
        if self.n_idle_epochs:
            record["idle"] = self.n_idle_epochs
            record["was_idle"] = self.last_epoch_was_idle
        return record

    def load_record(self, record: LoopRecord) -> None:
        """Restore the loop counters from a checkpoint; the loaders must be restored first."""
        self.step_ends = json.loads(record.get("ends", "{}"))
        self.outer_loop = record.get("outer", 0)
        self.n_idle_epochs = record.get("idle", 0)
        self.last_epoch_was_idle = record.get("was_idle", False)
        indices = [int(text) for text in record["numbers"].split()]
        self.n_iterations = record["done"]
        self._indices = indices
        self._resume_loop = len(indices) - 1
        for loader in self._loaders:
            loader.skip_passes(loader.num_passes if indices else loader.passes_in_iteration)

    def _set_loop_index(self, loop: int, index: int) -> None:
        """Record the index of an epoch or step loop, and tell the data loaders what to skip.

        After a resume, each loader skips the epochs that it had completed before the checkpoint.
        """
        self.next_loop = loop + 1
        # Any iteration other than the one in which the checkpoint was taken ends the resume.
        if loop > self._resume_loop or self._indices[loop] != index:
            self._indices[loop:] = [index]  # this also forgets the loops inside the last iteration
            self._resume_loop = -1
            for loader in self._loaders:
                loader.begin_iteration()
        elif loop == self._resume_loop:
            self._resume_loop = -1
            for loader in self._loaders:
                loader.skip_passes(loader.passes_in_iteration)
