"""What one rank of many asks of the others, and when: `Mirror` writes it, `replay` reads it."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, field
from typing import Literal

import numpy as np
from numpy.typing import NDArray

Verb = Literal["sum", "gather", "scatter", "each to each", "broadcast", "message", "barrier"]
Floats = NDArray[np.float64]


class Groups:
    """All ranks in groups, each of which does the same at the same time. Local, pure.

    Args:
        of_P: Rank of all -> its group's number, from 0, without gaps.
        node_of_P: Rank of all -> its node.
    """

    def __init__(self, of_P: NDArray[np.intp], node_of_P: NDArray[np.intp]) -> None:
        self.of_P, self.node_of_P = of_P, node_of_P
        self._order = np.argsort(of_P, kind="stable")
        self._starts = np.flatnonzero(np.diff(of_P[self._order], prepend=-1))
        counts = np.diff(self._starts, append=len(of_P))
        self.size = int(counts.max())
        """Ranks of the largest group."""
        self.places_P = np.empty_like(of_P)
        """Rank of all -> its place in its group."""
        self.places_P[self._order] = np.arange(len(of_P)) - np.repeat(self._starts, counts)
        pairs = np.unique(np.stack([of_P, node_of_P]), axis=1)
        self.nodes = int(np.bincount(pairs[0]).max())
        """Nodes of the group that has most."""
        self.abreast = int(np.bincount(pairs[1]).max())
        """Groups that have ranks on the same node."""

    def split_by(self, groups: NDArray[np.intp]) -> Groups:
        """Each group cut in the same way. Local.

        Args:
            groups: Place in its group -> number of its part.
        """
        places_P = np.minimum(self.places_P, len(groups) - 1)  # groups may be of unequal size
        both = self.of_P * (int(groups.max()) + 1) + groups[places_P]
        return Groups(np.unique(both, return_inverse=True)[1], self.node_of_P)

    def latest(self, clocks_P: Floats) -> Floats:
        """(P,): for each rank the latest clock of its group. Local."""
        latest = np.maximum.reduceat(clocks_P[self._order], self._starts)
        found: Floats = latest[self.of_P]
        return found


@dataclass(frozen=True)
class Call:
    """One call, which every rank makes in its group."""

    verb: Verb
    nbytes: int
    """Of the whole vector; gather: of one rank's part; each to each: of one slice."""
    groups: Groups


@dataclass(frozen=True)
class Event:
    """A thread began a call, or needs its result."""

    call: int
    begins: bool
    thread: int
    wall_s: float
    cpu_s: float
    """Processor time of the thread."""


@dataclass
class CallTrace:
    """Calls in the order in which they were made, by the main thread and others."""

    calls: list[Call] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def begin(self, call: Call) -> int:
        """The number of a call that begins now. Any thread."""
        with self._lock:
            self.calls.append(call)
            self._note(len(self.calls) - 1, True)
            return len(self.calls) - 1

    def need(self, call: int) -> None:
        """The calling thread goes on only with the result. Any thread."""
        with self._lock:
            self._note(call, False)

    def _note(self, call: int, begins: bool) -> None:
        now_s, busy_s = time.perf_counter(), time.thread_time()
        self.events.append(Event(call, begins, threading.get_ident(), now_s, busy_s))
