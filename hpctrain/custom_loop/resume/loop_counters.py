"""Where a script's loops over `sync.epochs` and `sync.steps` are: the way back for the next start.

A continued script runs from its first line. It comes by the loops and passes that are done, which
give it nothing, and goes on in the one that was under way.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from hpctrain.custom_loop.loader.base import TrackedLoader
from hpctrain.state import State


class Loops:
    """The script's loops, numbered as they begin. Local.

    One inside another begins anew with each number of that one.

    Args:
        loaders: Whose passes belong to the loops.
    """

    def __init__(self, loaders: Collection[TrackedLoader]) -> None:
        self._loaders = loaders
        self._at: list[int] = []
        """By loop: the number that it is at."""
        self._next = 0
        """The loop that begins next."""
        self._last = -1
        """The loop in which the script goes on, until it is there."""
        self.depth = 0
        """How many loops are under way."""
        self.done = 0
        """Numbers that are done, but for those with a loop inside."""
        self.idle = 0
        """Epochs that have read none of the tracked loaders."""
        self.was_idle = False
        """Whether the last epoch was one of them."""
        self.gives = False
        """Whether the script had something to do since it was started."""

    @property
    def first(self) -> int:
        """The number that the first loop is at."""
        return self._at[0] if self._at else 0

    def count(self, end: int) -> Iterator[int]:
        """The numbers below `end` that are still to be done."""
        own = self._next
        begins = self._at[own] if own < len(self._at) else 0
        self.depth += 1
        try:
            for number in range(begins, end):
                self._reach(own, number)
                self.gives = True
                try:
                    yield number
                finally:
                    self.done += self._next == own + 1
        finally:
            self._reach(own, max(begins, end))
            self.depth -= 1

    def state(self) -> State:
        """For a checkpoint."""
        state = State(counters={"numbers": " ".join(map(str, self._at)), "done": self.done})
        if self.idle:
            state.counters |= {"idle": self.idle, "was_idle": self.was_idle}
        return state

    def load_state(self, state: State) -> None:
        """Go on there; the loaders have their states already."""
        counters = state.counters
        self.idle, self.was_idle = int(counters.get("idle") or 0), bool(counters.get("was_idle"))
        if "numbers" in counters:
            numbers = [int(text) for text in str(counters["numbers"]).split()]
            self.done = int(counters["done"] or 0)
        else:  # of a folder that knows a single loop, and nothing of the passes in a number
            self.done = int(counters["position"] or 0)
            numbers = [self.done] if self.done else []
            for loader in self._loaders:
                loader.done = 0 if numbers else loader.passes
        self._at, self._last = numbers, len(numbers) - 1
        for loader in self._loaders:
            loader.skip = loader.passes if numbers else loader.done

    def _reach(self, loop: int, number: int) -> None:
        """A loop is at this number."""
        self._next = loop + 1
        if loop > self._last or self._at[loop] != number:
            self._at[loop:], self._last = [number], -1
            for loader in self._loaders:
                loader.end_left_pass()
                loader.done = loader.skip = 0
                loader.counts = not loader.is_read
                loader.begin_number()
        elif loop == self._last:
            self._last = -1
            for loader in self._loaders:
                loader.skip = loader.done
