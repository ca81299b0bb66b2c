"""Times a loop's training steps separately from its other work, for the node-hour accounting.

A step lasts from the request for its batch to its last optimizer step. Without an optimizer step,
as in gradient accumulation, it lasts until the next batch. The time after an update is counted as
"outside_steps".
"""

from __future__ import annotations

from contextlib import ExitStack

from hpctrain.control.activity_timer import ActivityTimer
from hpctrain.custom_loop.resume.loop_position import LoopPosition


class LoopTimer:
    """Marks the activities of a script's loop on an `ActivityTimer`. All methods are local."""

    def __init__(self, timer: ActivityTimer, position: LoopPosition) -> None:
        self._timer = timer
        self._position = position
        self._is_in_step = False

    def watch_script(self, cleanup: ExitStack) -> None:
        """Observe the tracked loaders until `cleanup` closes."""
        for loader in self._position.loaders.values():
            loader.on_fetched = self._end_fetch
            cleanup.callback(setattr, loader, "on_fetched", None)

    def end_script_work(self) -> None:
        """Mark that the script hands over to hpctrain, between two batches or after its loop."""
        self._timer.mark("steps" if self._is_in_step else "outside_steps", self._position.step)
        self._is_in_step = False

    def end_control(self) -> None:
        """Mark that the ranks have agreed whether to save or to stop."""
        self._timer.mark("control", self._position.step)
        # With tracked loaders, a step begins only when a batch has been fetched.
        self._is_in_step = not self._position.loaders

    def end_update(self) -> None:
        """Mark that an optimizer has stepped."""
        self._timer.mark("steps", self._position.step)
        self._is_in_step = False

    def _end_fetch(self, has_batch: bool) -> None:
        self._timer.mark("input", self._position.step)
        self._is_in_step = has_batch
