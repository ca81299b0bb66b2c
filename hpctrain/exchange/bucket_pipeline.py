"""Runs the communication of gradient buckets as interleaved generators during backward."""

from __future__ import annotations

import math
import queue
import time
from collections import deque
from collections.abc import Iterator
from contextlib import nullcontext
from enum import Enum, auto
from threading import Event, Thread

import torch

from hpctrain.transport import profile_marks
from hpctrain.transport.communicator import AsyncOpHandle
from hpctrain.transport.pinned_memory import AsyncHostCopy
from hpctrain.transport.polling import pause_after

BucketTask = Iterator[AsyncOpHandle]
"""One bucket's exchange, as a generator that yields each handle it must wait for. The code between
two yields is a phase.
"""
_Submitted = tuple[int, BucketTask, "torch.cuda.Event | None"]
"""A bucket's index and its task, with the event that follows its gradient on a GPU."""

MIN_THREADED_PARAMS = 1 << 18
"""Minimum model size for a background thread; below it, the thread costs more than it hides."""
_MIN_PAUSE_S = 1e-3
"""The shortest pause between polls during backward, which each poll slows by taking the GIL."""


def make_exchange_stream(device: torch.device) -> torch.cuda.Stream | None:
    """Return a new stream for an exchange on a GPU, and None on a CPU."""
    # The network waits for the exchange's short kernels, so they go before the backward pass's.
    return torch.cuda.Stream(device, priority=-1) if device.type == "cuda" else None


class _Command(Enum):
    """A request to the background thread, other than starting a task."""

    FINISH_TASKS = auto()
    EXIT = auto()


class _BucketCommunication:
    """The communication of one gradient bucket in progress, as a generator that is paused.

    It records how far the generator has come, and the non-blocking request that it waits for.
    """

    def __init__(self, index: int, task: BucketTask) -> None:
        self.index = index
        self.phase = 0
        self.handle: AsyncOpHandle | None = None
        """The request that the task waits for; None once the task has ended."""
        self._task = task
        self.resume_until_next_wait()

    def resume_until_next_wait(self) -> None:
        """Resume a bucket's communication until it has to wait for another request, or ends."""
        self.handle = next(self._task, None)
        self.phase += 1


class BucketPipeline:
    """Runs the communication of several gradient buckets concurrently in one thread. Collective.

    Each bucket's work is a task: a generator that yields the non-blocking requests it waits for.

    Tasks begin in the order of `start`. A task enters a phase only after all earlier tasks have
    entered it, so all ranks issue the collectives of one phase in the same order; each phase needs
    its own communicator. During backward the pipeline never blocks on a single task, so that a rank
    that is ahead still starts the buckets that other ranks wait for.

    A bucket's GPU work is also a phase. It is queued for all begun tasks before the host waits for
    the first, so the host synchronizes once per round of messages for any number of buckets.

    The caller's CUDA stream need not be that of the tasks: under Lightning, DDP's hooks run on a
    stream of their own. Events order a task after the GPU work queued before its `start`, and the
    work queued after `finish` after all tasks.

    The host can be a whole backward pass ahead of the GPU. A stream that waited for a later
    gradient would hold up the earlier tasks' next hops. So while earlier tasks are unfinished, the
    background thread begins a task only once the GPU has computed its gradient.

    Args:
        threaded: Run the tasks in a background thread; otherwise they all run in `finish`.
        device: The device of the gradients.
        stream: The tasks' CUDA stream; by default they get one of their own.
    """

    def __init__(
        self,
        *,
        threaded: bool,
        device: torch.device | None = None,
        stream: torch.cuda.Stream | None = None,
    ) -> None:
        self.awaited_bucket_index = -1
        """Index of the oldest unfinished bucket, or -1."""
        self._device = device
        self._on_gpu = device is not None and device.type == "cuda"
        self._stream = stream or (make_exchange_stream(device) if device else None)
        self._is_thread_busy = False
        """True if the background thread has got a task since the last `finish`."""
        self.sequential = False
        """If True, `finish` runs and times the tasks one by one. Set it before the first `start`.
        """
        self.task_seconds: dict[int, float] = {}
        """Duration of each task that ran sequentially, by bucket index."""
        self._active: list[_BucketCommunication] = []
        self._held: deque[_Submitted] = deque()
        """The background thread's tasks that wait for their gradients."""
        self._deferred: list[_Submitted] = []
        """The tasks that `finish` runs in the caller's thread."""
        self._queue: queue.SimpleQueue[_Submitted | _Command] = queue.SimpleQueue()
        self._drained = Event()
        """Set when the background thread has finished all tasks, or has failed."""
        self._drained_on_gpu: torch.cuda.Event | None = None
        self._error: BaseException | None = None
        self._thread: Thread | None = None
        if threaded:
            self._thread = Thread(target=self._run_thread, name="top-k buckets", daemon=True)
            self._thread.start()

    def start(self, index: int, task: BucketTask, *, after_backward: bool = False) -> None:
        """Submit a bucket's task without waiting. With `after_backward`, `finish` follows soon."""
        submitted = index, task, self._record_event()
        # After the backward pass, waking an idle thread would only add a delay on a CPU.
        prefers_thread = self._is_thread_busy or self._on_gpu or not after_backward
        if self._thread and not self.sequential and prefers_thread:
            self._is_thread_busy = True
            self._queue.put(submitted)
        else:
            self._deferred.append(submitted)

    def finish(self) -> None:
        """Wait until the communication of all submitted gradient buckets has ended.

        An error in the background thread is re-raised here.
        """
        if self._error is not None:
            raise self._error
        if self._is_thread_busy:
            self._is_thread_busy = False
            self._queue.put(_Command.FINISH_TASKS)
            with profile_marks.mark(profile_marks.COMMUNICATION):
                self._drained.wait()
            self._drained.clear()
            if self._error is not None:
                raise self._error
        else:
            with torch.cuda.stream(self._stream) if self._stream else nullcontext():
                self._run_deferred_tasks()
                self._drained_on_gpu = self._record_event()
        self._wait_for_event(self._drained_on_gpu)

    def close(self) -> None:
        """Stop the background thread that communicates the gradient buckets. Local."""
        if self._thread:
            self._queue.put(_Command.EXIT)
            # An unfinished task may wait forever for a rank that has failed.
            if self._error is None and not self._active:
                self._thread.join()
            self._thread = None

    def _run_deferred_tasks(self) -> None:
        for index, task, ready in self._deferred:
            began = time.perf_counter()
            self._start_task(index, task, ready)
            if self.sequential:
                self._wait_for_all_tasks()
                self.task_seconds[index] = time.perf_counter() - began
        self._deferred.clear()
        self._wait_for_all_tasks()

    def _run_thread(self) -> None:
        if self._on_gpu:
            torch.cuda.set_device(self._device)  # a new thread starts on GPU 0
        with torch.cuda.stream(self._stream) if self._stream else nullcontext():
            self._thread_loop()

    def _thread_loop(self) -> None:
        """Run the background thread, which starts and polls the gradient buckets' communication."""
        last_progress_s = 0.0
        while True:
            idle_s = time.perf_counter() - last_progress_s
            pause_s = max(pause_after(idle_s), _MIN_PAUSE_S)
            try:
                # With nothing to poll, the thread sleeps until it gets work.
                item = self._queue.get(timeout=pause_s if self._active else None)
            except queue.Empty:
                item = None
            if item is _Command.EXIT:
                return
            try:
                if item is _Command.FINISH_TASKS:
                    self._wait_for_all_tasks()
                    self._drained_on_gpu = self._record_event()
                    self._drained.set()
                elif item is not None:
                    self._held.append(item)
                    self._start_due_tasks()
                advanced = self._advance_ready_tasks()
                if advanced or item is not None:
                    last_progress_s = time.perf_counter()
            except BaseException as error:  # finish() raises it in the main thread
                self._error = error
                self._drained.set()
                return

    def _record_event(self) -> torch.cuda.Event | None:
        """Return an event after the work on this thread's CUDA stream; None on a CPU."""
        if not self._on_gpu:
            return None
        event = torch.cuda.Event()
        event.record(torch.cuda.current_stream(self._device))
        return event

    def _wait_for_event(self, event: torch.cuda.Event | None) -> None:
        """Make this thread's CUDA stream wait for an event, without blocking the host."""
        if event is not None:
            torch.cuda.current_stream(self._device).wait_event(event)

    def _start_due_tasks(self) -> bool:
        """Begin the held tasks that would delay no earlier one, and say if there were any."""
        n_held = len(self._held)
        while self._held:
            _, _, ready = self._held[0]
            if self._active and ready is not None and not ready.query():
                break
            self._start_task(*self._held.popleft())
        return len(self._held) < n_held

    def _start_task(self, index: int, task: BucketTask, ready: torch.cuda.Event | None) -> None:
        self._wait_for_event(ready)
        # The task's first phase runs below and may block, so set the awaited index first.
        self.awaited_bucket_index = self._active[0].index if self._active else index
        self._active.append(_BucketCommunication(index, task))
        self._drop_finished_tasks()

    def _advance_ready_tasks(self) -> bool:
        """Resume, in order, each bucket's communication whose pending request has completed.

        Returns True if any of them made progress.
        """
        advanced = False
        # Requests complete in a different order on each rank. If a task could overtake an earlier
        # one, the ranks would issue their collectives in different orders.
        phase_limit = math.inf
        for task in self._active:
            while task.handle is not None and task.phase < phase_limit and task.handle.test():
                task.resume_until_next_wait()
                advanced = True
            if task.handle is not None:
                phase_limit = min(phase_limit, task.phase)
        if advanced:
            self._drop_finished_tasks()
        return self._start_due_tasks() or advanced

    def _wait_for_all_tasks(self) -> None:
        """Block until the communication of all started gradient buckets is complete.

        It polls, and sleeps between polls during a long wait.
        """
        last_progress_s = time.perf_counter()
        while self._active:
            if self._advance_ready_tasks():
                last_progress_s = time.perf_counter()
                continue
            oldest_handle = self._active[0].handle
            if isinstance(oldest_handle, AsyncHostCopy):
                # Blocking is safe: the other tasks wait for the same GPU, or for this task.
                oldest_handle.wait()
                continue
            pause_s = pause_after(time.perf_counter() - last_progress_s)
            if pause_s:
                with profile_marks.mark(profile_marks.COMMUNICATION):
                    time.sleep(pause_s)

    def _drop_finished_tasks(self) -> None:
        self._active = [task for task in self._active if task.handle is not None]
        self.awaited_bucket_index = self._active[0].index if self._active else -1
