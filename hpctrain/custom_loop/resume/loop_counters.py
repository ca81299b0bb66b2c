"""Checkpointed positions of a script's loops over `sync.epochs` and `sync.steps`.

A resumed script runs from its first line. Loops and loader epochs that were already done yield
nothing, and training continues in the one that was interrupted.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from hpctrain.custom_loop.loader.base import TrackedLoader
from hpctrain.state import State


class Loops:
    """The iteration counters of a script's loops, numbered in the order they start. Local.

    A nested loop restarts with each iteration of the outer one.

    Args:
        loaders: The tracked loaders that these loops iterate over.
    """

    def __init__(self, loaders: Collection[TrackedLoader]) -> None:
        self._loaders = loaders
        self._at: list[int] = []
        """The current iteration index of each loop."""
        self._next = 0
        """The number of the loop that starts next."""
        self._last = -1
        """The number of the loop in which the script resumes; -1 once it has got there."""
        self.depth = 0
        """The current nesting depth of the loops."""
        self.done = 0
        """The number of finished iterations, not counting those that contain a nested loop."""
        self.idle = 0
        """The number of epochs that read none of the tracked loaders."""
        self.was_idle = False
        """True if the last epoch read none of the tracked loaders."""
        self.gives = False
        """True if any loop has yielded an iteration since this launch of the script."""

    @property
    def first(self) -> int:
        """The current iteration index of the script's first loop."""
        return self._at[0] if self._at else 0

    def count(self, end: int) -> Iterator[int]:
        """Yield the iteration indices below `end` that are not done yet."""
        loop = self._next
        start = self._at[loop] if loop < len(self._at) else 0
        self.depth += 1
        try:
            for index in range(start, end):
                self._reach(loop, index)
                self.gives = True
                try:
                    yield index
                finally:
                    self.done += self._next == loop + 1
        finally:
            self._reach(loop, max(start, end))
            self.depth -= 1

    def state(self) -> State:
        """Return the loop counters for a checkpoint."""
        state = State(counters={"numbers": " ".join(map(str, self._at)), "done": self.done})
        if self.idle:
            state.counters |= {"idle": self.idle, "was_idle": self.was_idle}
        return state

    def load_state(self, state: State) -> None:
        """Restore the loop counters from a checkpoint; the loaders must be restored first."""
        counters = state.counters
        self.idle, self.was_idle = int(counters.get("idle") or 0), bool(counters.get("was_idle"))
        if "numbers" in counters:
            indices = [int(text) for text in str(counters["numbers"]).split()]
            self.done = int(counters["done"] or 0)
        else:  # older checkpoints: a single loop, and no count of loader epochs per iteration
            self.done = int(counters["position"] or 0)
            indices = [self.done] if self.done else []
            for loader in self._loaders:
                loader.done = 0 if indices else loader.passes
        self._at, self._last = indices, len(indices) - 1
        for loader in self._loaders:
            loader.skip = loader.passes if indices else loader.done

    def _reach(self, loop: int, index: int) -> None:
        """Record that a loop is at this index, and set how many epochs each loader skips."""
        self._next = loop + 1
        if loop > self._last or self._at[loop] != index:
            self._at[loop:], self._last = [index], -1
            for loader in self._loaders:
                loader.end_left_pass()
                loader.done = loader.skip = 0
                loader.counts = not loader.is_read
                loader.begin_number()
        elif loop == self._last:
            self._last = -1
            for loader in self._loaders:
                loader.skip = loader.done
