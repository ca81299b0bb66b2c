"""Dense gradient sums by background threads that call MPI while backward computes.

Two threads, each on a communicator of its own, take turns: buckets 0, 2, 4, ... and 1, 3, 5, ...
Each takes its buckets in the order in which they start, so every rank makes the same calls in the
same order on each communicator. While one bucket waits for the slowest rank of a ring step, the
other uses the link. mpi4py releases Python's lock inside MPI. The last bucket is complete when
backward ends, and has nothing to hide behind: the thread that waits for the sums adds it itself.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Sequence

import torch

from hpctrain.transport.communicator import Communicator
from hpctrain.transport.communicator_base import timed
from hpctrain.transport.half_allreduce import BucketOrder, BucketSum, WireDtype, describe
from hpctrain.transport.host_staging import Staged, Staging

_LANES = 2


class MpiReducer:
    """A `DenseReducer` over a `Communicator` that several threads may use. Collective.

    Without MPI_THREAD_MULTIPLE the sums run in `finish`, without overlap; `algorithm` says so.

    Args:
        comm: The ranks that take part; the reducer works on duplicates.
        names: One name per bucket, for messages.
        wire_dtype: "native" (float32 or float64 buckets, MPI_Allreduce), or the half precision in
            which values travel as bytes (`half_sum.py`).
        scatter: As of `BucketSum`.
    """

    name = "mpi"

    def __init__(
        self,
        comm: Communicator,
        *,
        names: Sequence[str],
        wire_dtype: WireDtype = "native",
        scatter: bool = False,
    ) -> None:
        self.algorithm = describe(comm, wire_dtype)
        self._ledger = comm.ledger
        self._order = BucketOrder(names)
        self._staging = Staging(wire_dtype)
        self._pending: list[Staged] = []
        self._progress = threading.Condition()
        self._own = _Lane(comm, wire_dtype, scatter, self._progress)
        """For the calling thread."""
        count = min(_LANES, len(names) - 1) if comm.any_thread else 0
        self._lanes = [_Lane(comm, wire_dtype, scatter, self._progress) for _ in range(count)]
        self._rest: list[tuple[int, Staged]] = []
        """Buckets for the calling thread."""
        for lane in self._lanes:
            lane.start()
        if not comm.any_thread:
            self.algorithm += ", no overlap (needs MPI_THREAD_MULTIPLE)"

    @property
    def current(self) -> int:
        """The first bucket that is being summed, -1 when none."""
        lanes = [self._own, *self._lanes]
        return min((lane.current for lane in lanes if lane.current >= 0), default=-1)

    def start(self, index: int, bucket: torch.Tensor) -> None:
        self._order.check(index, bucket)
        staged = self._staging.leave(index, bucket)
        self._pending.append(staged)
        if self._lanes and index < len(self._order.names) - 1:
            self._lanes[index % len(self._lanes)].tasks.put((index, staged))
        else:
            self._rest.append((index, staged))

    def finish(self) -> None:
        with timed(self._ledger):
            for task in self._rest:
                self._own.run(*task)
            with self._progress:
                self._progress.wait_for(self._is_settled)
        for lane in self._lanes:
            if lane.error is not None:
                raise lane.error
        for staged in self._pending:
            staged.arrive()
        self._pending.clear()
        self._rest.clear()
        self._order.restart()
        for lane in (self._own, *self._lanes):
            lane.n_done = 0
            self._collect_bytes(lane)

    def spread(self, vectors: Sequence[torch.Tensor]) -> None:
        with timed(self._ledger):
            self._own.spread(vectors)
        self._collect_bytes(self._own)

    def close(self) -> None:
        for lane in self._lanes:
            # While an exception unwinds, buckets may be under way that will never complete.
            lane.end(wait=not self._pending)

    def _is_settled(self) -> bool:
        done = sum(lane.n_done for lane in self._lanes)
        given = len(self._pending) - len(self._rest)
        return done == given or any(lane.error for lane in self._lanes)

    def _collect_bytes(self, lane: _Lane) -> None:
        counted = lane.ledger
        self._ledger.add(
            intra=counted.bytes_sent_intra,
            inter=counted.bytes_sent_inter,
            source=counted.source,
        )
        counted.bytes_sent_intra = counted.bytes_sent_inter = 0


class _Lane:
    """One thread and its communicator; `progress` is notified of every end. Collective."""

    def __init__(
        self,
        comm: Communicator,
        wire_dtype: WireDtype,
        scatter: bool,
        progress: threading.Condition,
    ) -> None:
        duplicate = comm.duplicate()
        # The thread counts on its own: a ledger is not made for two threads at a time.
        duplicate.ledger = self.ledger = type(comm.ledger)()
        self.tasks: queue.SimpleQueue[tuple[int, Staged] | None] = queue.SimpleQueue()
        self.current = -1
        self.n_done = 0
        self.error: BaseException | None = None
        self._sum = BucketSum(duplicate, wire_dtype, scatter=scatter)
        self._progress = progress
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Begin to take tasks. Local."""
        self._thread = threading.Thread(target=self._serve, name="mpi-reducer", daemon=True)
        self._thread.start()

    def end(self, *, wait: bool) -> None:
        """Take no more tasks. Local."""
        if self._thread is not None:
            self.tasks.put(None)
            if wait:
                self._thread.join()
            self._thread = None

    def run(self, index: int, staged: Staged) -> None:
        """Sum one bucket in the calling thread. Collective."""
        self.current = index
        staged.sum_with(self._sum)
        self.current = -1

    def spread(self, vectors: Sequence[torch.Tensor]) -> None:
        """As `BucketSum.spread`, in the calling thread. Collective."""
        self._sum.spread(vectors)

    def _serve(self) -> None:
        while (task := self.tasks.get()) is not None:
            try:
                self.run(*task)
            except BaseException as error:  # finish() raises it in the main thread
                self.error = error
            with self._progress:
                self.n_done += self.error is None
                self._progress.notify_all()
            if self.error is not None:
                return
