"""A timed trace of one rank's communication calls, which the scaling simulator replays."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, field
from typing import Literal

import numpy as np
from numpy.typing import NDArray

CommOp = Literal["sum", "gather", "scatter", "each to each", "broadcast", "message", "barrier"]
Floats = NDArray[np.float64]


class RankGroups:
    """A partition of all ranks into groups that run the same collective concurrently. Local, pure.

    Args:
        group_of_P: Each global rank's group number, counted from 0 without gaps.
        node_of_P: Each global rank's node.
    """

    def __init__(self, group_of_P: NDArray[np.intp], node_of_P: NDArray[np.intp]) -> None:
        self.group_of_P, self.node_of_P = group_of_P, node_of_P
        self._order = np.argsort(group_of_P, kind="stable")
        self._starts = np.flatnonzero(np.diff(group_of_P[self._order], prepend=-1))
        counts = np.diff(self._starts, append=len(group_of_P))
        self.size = int(counts.max())
        """Number of ranks in the largest group."""
        self.group_rank_P = np.empty_like(group_of_P)
        """Each global rank's index within its group."""
        starts_P = np.repeat(self._starts, counts)
        self.group_rank_P[self._order] = np.arange(len(group_of_P)) - starts_P
        pairs = np.unique(np.stack([group_of_P, node_of_P]), axis=1)
        self.nodes = int(np.bincount(pairs[0]).max())
        """The largest number of nodes that one group spans."""
        self.groups_per_node = int(np.bincount(pairs[1]).max())
        """The largest number of groups with ranks on one node, which share its network link."""

    def split_by(self, groups: NDArray[np.intp]) -> RankGroups:
        """Split every group of ranks into subgroups in the same way, like MPI_Comm_split. Local.

        Args:
            groups: The subgroup number for each index within a group.
        """
        places_P = np.minimum(self.group_rank_P, len(groups) - 1)  # groups may be of unequal size
        both = self.group_of_P * (int(groups.max()) + 1) + groups[places_P]
        return RankGroups(np.unique(both, return_inverse=True)[1], self.node_of_P)

    def max_within_groups(self, clocks_P: Floats) -> Floats:
        """Return, for each rank, the latest of the times `clocks_P` in its group. Local.

        That is when a collective of the group can start. The shape is (P,), for P ranks.
        """
        latest = np.maximum.reduceat(clocks_P[self._order], self._starts)
        per_rank: Floats = latest[self.group_of_P]
        return per_rank


@dataclass(frozen=True)
class CommunicationCall:
    """One traced communication call: its operation, message size and rank groups."""

    op: CommOp
    nbytes: int
    """Bytes of the whole vector; for all-gather, of one rank's part; for all-to-all, of a slice."""
    groups: RankGroups


@dataclass(frozen=True)
class CommunicationEvent:
    """The moment at which a thread started a communication call or waited for its result."""

    call: int
    begins: bool
    thread: int
    wall_s: float
    cpu_s: float
    """CPU time that the thread had used."""


@dataclass
class CommunicationTrace:
    """A thread-safe log of communication calls, with the times of their starts and waits."""

    calls: list[CommunicationCall] = field(default_factory=list)
    events: list[CommunicationEvent] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def record_call_start(self, call: CommunicationCall) -> int:
        """Record the start of a communication call and return its index. Thread-safe."""
        with self._lock:
            self.calls.append(call)
            self._add_event(len(self.calls) - 1, True)
            return len(self.calls) - 1

    def record_call_wait(self, call: int) -> None:
        """Record that this thread now waits for a communication call to complete. Thread-safe."""
        with self._lock:
            self._add_event(call, False)

    def _add_event(self, call: int, begins: bool) -> None:
        now_s, busy_s = time.perf_counter(), time.thread_time()
        self.events.append(CommunicationEvent(call, begins, threading.get_ident(), now_s, busy_s))
