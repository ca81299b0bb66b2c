"""Dense gradient all-reduce by background threads that call MPI during the backward pass.

Two worker threads, each with its own communicator, alternate: one reduces buckets 0, 2, 4, ... and
the other 1, 3, 5, ... Each takes its buckets in start order, so every rank makes the same calls in
the same order on each communicator. While one bucket waits for the slowest rank of a ring step, the
other uses the link. mpi4py releases the GIL inside MPI. The last bucket is ready only when the
backward pass ends and has nothing to overlap with, so the calling thread reduces it.
"""

from __future__ import annotations

import queue
from collections.abc import Sequence
from threading import Condition, Lock, Thread

import torch

from hpctrain.transport.communicator import AsyncOpHandle, Communicator
from hpctrain.transport.communicator_base import DeferredCallHandle, time_communication
from hpctrain.transport.gpu_host_staging import GpuToHostBucketCopier, HostStagedBucket
from hpctrain.transport.half_allreduce import (
    BucketOrderChecker,
    CpuBucketAllreduce,
    WireDtype,
    describe_allreduce_algorithm,
)

_N_WORKERS = 2


class MpiReducer:
    """All-reduces gradient buckets over MPI in background threads, during the backward pass.

    Implements `BucketwiseReducer`; creating one is collective. Without MPI_THREAD_MULTIPLE, all
    buckets are reduced in `wait_for_all_buckets` without overlap, which `algorithm` then states.

    Args:
        comm: The participating ranks; the reducer works on duplicates.
        names: One name per bucket, for error messages.
        wire_dtype: "native" (MPI_Allreduce of float32 or float64 buckets), or the half precision in
            which values are sent as bytes (see `half_allreduce.py`).
        scatter: Reduce-scatter instead of all-reduce, leaving each rank only its shard.
        overlap_last: Give the last bucket to a thread too, so that testing its handle never blocks.
    """

    name = "mpi"

    def __init__(
        self,
        comm: Communicator,
        *,
        names: Sequence[str],
        wire_dtype: WireDtype = "native",
        scatter: bool = False,
        overlap_last: bool = False,
    ) -> None:
        self.algorithm = describe_allreduce_algorithm(comm, wire_dtype)
        self._ledger = comm.ledger
        self._order = BucketOrderChecker(names)
        self._staging = GpuToHostBucketCopier(wire_dtype)
        self._pending: list[HostStagedBucket] = []
        self._progress = Condition()

        self._main = _AllreduceWorker(comm, wire_dtype, scatter, self._progress)
        """The worker that runs in the calling thread."""
        self._n_overlapped = 0
        """The number of buckets, from the first, that the background threads reduce."""
        if comm.any_thread:
            self._n_overlapped = len(names) if overlap_last else len(names) - 1
        n_threads = min(_N_WORKERS, self._n_overlapped)
        self._workers = [
            _AllreduceWorker(comm, wire_dtype, scatter, self._progress) for _ in range(n_threads)
        ]
        self._main_tasks: list[tuple[int, HostStagedBucket]] = []
        """Buckets that the calling thread reduces in `wait_for_all_buckets`."""
        self._main_lock = Lock()
        self._handles: list[AsyncOpHandle] = []
        for worker in self._workers:
            worker.start_thread()
        if not comm.any_thread:
            self.algorithm += ", no overlap (needs MPI_THREAD_MULTIPLE)"

    @property
    def awaited_bucket_index(self) -> int:
        """Index of the first gradient bucket whose all-reduce is running, or -1 if none."""
        workers = [self._main, *self._workers]
        indices = [worker.current for worker in workers]
        return min((index for index in indices if index >= 0), default=-1)

    def start_bucket_reduce(self, index: int, bucket: torch.Tensor) -> None:
        self._order.check_next_bucket(index, bucket)
        staged = self._staging.start_copy_to_host(index, bucket)
        self._pending.append(staged)
        if index < self._n_overlapped:
            # The index picks the worker, so that all ranks use the same communicator for a bucket.
            worker = self._workers[index % len(self._workers)]
            self._handles.append(worker.queue_bucket(index, staged))
        else:
            self._main_tasks.append((index, staged))
            self._handles.append(DeferredCallHandle(self._reduce_main_tasks))

    def bucket_handle(self, index: int) -> AsyncOpHandle:
        return self._handles[index]

    def wait_for_all_buckets(self) -> None:
        with time_communication(self._ledger):
            self._reduce_main_tasks()
            with self._progress:
                self._progress.wait_for(self._workers_done)
        for worker in self._workers:
            if worker.error is not None:
                raise worker.error
        for staged in self._pending:
            staged.wait_for_copy_to_gpu()

        self._pending.clear()
        self._handles.clear()
        self._order.reset_for_next_step()
        for worker in (self._main, *self._workers):
            worker.ledger.move_bytes_to(self._ledger)

    def all_gather(self, vectors: Sequence[torch.Tensor]) -> None:
        with time_communication(self._ledger):
            self._main.allreduce.all_gather(vectors)
        self._main.ledger.move_bytes_to(self._ledger)

    def close(self) -> None:
        for worker in self._workers:
            # While an exception unwinds, buckets may be in flight that will never complete.
            worker.stop_thread(wait=not self._pending)

    def _reduce_main_tasks(self) -> None:
        """Reduce the started buckets that no background thread takes. Collective."""
        with self._main_lock:
            while self._main_tasks:
                self._main.reduce_bucket(*self._main_tasks.pop(0))

    def _workers_done(self) -> bool:
        """Return whether the worker threads have reduced all queued buckets, or one has failed."""
        done = sum(worker.n_done for worker in self._workers)
        queued = sum(worker.n_queued for worker in self._workers)
        return done == queued or any(worker.error for worker in self._workers)


class _QueuedBucketHandle:
    """Handle of the bucket that a worker has queued last. It raises the worker's error."""

    def __init__(self, worker: _AllreduceWorker, progress: Condition) -> None:
        self._worker = worker
        self._position = worker.n_queued
        self._progress = progress

    def test(self) -> bool:
        if self._worker.error is not None:
            raise self._worker.error
        return self._worker.n_done >= self._position

    def wait(self) -> None:
        with self._progress:
            self._progress.wait_for(self.test)


class _AllreduceWorker:
    """Worker that all-reduces gradient buckets from a queue, on its own MPI communicator.

    It notifies the condition variable `progress` whenever a bucket has completed or failed.
    Creating one is collective.
    """

    def __init__(
        self, comm: Communicator, wire_dtype: WireDtype, scatter: bool, progress: Condition
    ) -> None:
        duplicate = comm.duplicate()
        # Each worker has its own traffic counter, since a counter is not thread-safe.
        self.ledger = type(comm.ledger)()
        duplicate.ledger = self.ledger
        self.tasks: queue.SimpleQueue[tuple[int, HostStagedBucket] | None] = queue.SimpleQueue()
        """The buckets to reduce, with their indices; None ends the thread."""
        self.current = -1
        """Index of the bucket that is being reduced, or -1."""
        self.n_queued = 0
        self.n_done = 0
        self.error: BaseException | None = None
        self.allreduce = CpuBucketAllreduce(duplicate, wire_dtype, scatter=scatter)
        self._progress = progress
        self._thread: Thread | None = None

    def start_thread(self) -> None:
        """Start the background thread that all-reduces the queued buckets. Local."""
        self._thread = Thread(target=self._reduce_queued_buckets, name="mpi-reducer", daemon=True)
        self._thread.start()

    def stop_thread(self, *, wait: bool) -> None:
        """Stop the background thread after its queued buckets, and join it if `wait`. Local."""
        if self._thread is not None:
            self.tasks.put(None)
            if wait:
                self._thread.join()
            self._thread = None

    def queue_bucket(self, index: int, staged: HostStagedBucket) -> AsyncOpHandle:
        """Have the background thread all-reduce one gradient bucket. Collective."""
        self.n_queued += 1
        self.tasks.put((index, staged))
        return _QueuedBucketHandle(self, self._progress)

    def reduce_bucket(self, index: int, staged: HostStagedBucket) -> None:
        """All-reduce one gradient bucket, through host memory, in this thread. Collective."""
        self.current = index
        staged.all_reduce(self.allreduce)
        self.current = -1

    def _reduce_queued_buckets(self) -> None:
        while (task := self.tasks.get()) is not None:
            try:
                self.reduce_bucket(*task)
            except BaseException as error:  # wait_for_all_buckets() raises it in the main thread
                self.error = error
            with self._progress:
                if self.error is None:
                    self.n_done += 1
                self._progress.notify_all()
            if self.error is not None:
                return
