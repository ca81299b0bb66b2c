"""Runs the communication of gradient buckets as interleaved generators during backward."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Iterator

import torch

from hpctrain.transport.communicator import Handle
from hpctrain.transport.pinned_memory import HostCopy

BucketTask = Iterator[Handle]
"""One bucket's exchange, as a generator that yields each handle it must wait for. The code between
two yields is a phase.
"""

THREADED_FROM = 1 << 18
"""Minimum model size for a background thread; below it, the thread costs more than it hides."""
_POLL_S = 2e-4
_SPINS_S = 1e-3
"""Seconds to poll without sleeping while waiting for the remaining tasks."""


class _Running:
    """A started bucket task, with its current phase and the handle that it waits for."""

    def __init__(self, index: int, task: BucketTask) -> None:
        self.index = index
        self.phase = 0
        self.handle: Handle | None = None
        self._task = task
        self.advance()

    def advance(self) -> None:
        """Resume the task until it yields its next handle or ends."""
        self.handle = next(self._task, None)
        self.phase += 1


class BucketPipeline:
    """Interleaves the buckets' communication tasks in one thread. Collective.

    Tasks begin in the order of `start`. A task enters a phase only after all earlier tasks have
    entered it, so all ranks issue the collectives of one phase in the same order; each phase needs
    its own communicator. During backward the pipeline never blocks on a single task, so that a rank
    that is ahead still starts the buckets that other ranks wait for.

    A bucket's GPU work is also a phase. It is queued for all buckets before the host waits for the
    first, so the host synchronizes once per step for any number of buckets.

    Args:
        threaded: Run the tasks in a background thread; otherwise they all run in `finish`.
        device: The device of the gradients.
    """

    def __init__(self, *, threaded: bool, device: torch.device | None = None) -> None:
        self.current = -1
        self._device = device
        self.in_turn = False
        """If True, `finish` runs and times the tasks one by one. Set it before the first `start`.
        """
        self.seconds: dict[int, float] = {}
        """Duration of each task that ran sequentially, by bucket index."""
        self._begun: list[_Running] = []
        self._waiting: list[tuple[int, BucketTask]] = []
        self._queue: queue.SimpleQueue[tuple[int, BucketTask] | bool] = queue.SimpleQueue()
        self._drained = threading.Event()
        self._error: BaseException | None = None
        self._thread: threading.Thread | None = None
        if threaded:
            self._thread = threading.Thread(target=self._serve, name="top-k buckets", daemon=True)
            self._thread.start()

    def start(self, index: int, task: BucketTask) -> None:
        """Submit a bucket's communication task without waiting for it."""
        if self._thread and not self.in_turn:
            self._queue.put((index, task))
        else:
            self._waiting.append((index, task))

    def finish(self) -> None:
        """Wait until all submitted tasks have ended, and re-raise a background thread's error."""
        if self._error is not None:
            raise self._error
        if self._thread and not self.in_turn:
            self._queue.put(True)
            self._drained.wait()
            self._drained.clear()
            if self._error is not None:
                raise self._error
        else:
            for index, task in self._waiting:
                began = time.perf_counter()
                self._begin(index, task)
                if self.in_turn:
                    self._drain()
                    self.seconds[index] = time.perf_counter() - began
            self._waiting.clear()
            self._drain()

    def close(self) -> None:
        """Stop the background thread. Local."""
        if self._thread:
            self._queue.put(False)
            if self._error is None and not self._begun:
                self._thread.join()
            self._thread = None

    def _serve(self) -> None:
        """Start queued tasks and poll the running ones; True means drain, and False exit."""
        if self._device is not None and self._device.type == "cuda":
            torch.cuda.set_device(self._device)  # a new thread starts on GPU 0
        while True:
            try:
                item = self._queue.get(timeout=_POLL_S if self._begun else None)
            except queue.Empty:
                item = None
            try:
                if item is False:
                    return
                if item is True:
                    self._drain()
                    self._drained.set()
                elif item is not None:
                    self._begin(*item)
                self._poll()
            except BaseException as error:  # finish() raises it in the main thread
                self._error = error
                self._drained.set()
                return

    def _begin(self, index: int, task: BucketTask) -> None:
        self.current = self._begun[0].index if self._begun else index
        self._begun.append(_Running(index, task))
        self._tidy()

    def _poll(self) -> bool:
        """Advance each task whose handle is complete, in order; return True if any advanced."""
        furthest, advanced = None, False
        for running in self._begun:
            while (
                running.handle is not None
                and (furthest is None or running.phase < furthest)
                and running.handle.test()
            ):
                running.advance()
                advanced = True
            if running.handle is not None:
                furthest = running.phase if furthest is None else min(furthest, running.phase)
        self._tidy()
        return advanced

    def _drain(self) -> None:
        """Run all started tasks to completion, sleeping between polls during a long wait."""
        last_s = time.perf_counter()
        while self._begun:
            if self._poll():
                last_s = time.perf_counter()
            elif isinstance(copy := self._begun[0].handle, HostCopy):
                copy.wait()  # the other tasks wait for the same GPU, or for this one
            elif time.perf_counter() - last_s > _SPINS_S:
                time.sleep(_POLL_S / 2)

    def _tidy(self) -> None:
        self._begun = [running for running in self._begun if running.handle is not None]
        self.current = self._begun[0].index if self._begun else -1
