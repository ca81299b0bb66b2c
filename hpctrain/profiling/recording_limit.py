"""Interrupts a recording that grows too large, as it does when the script starts an evaluation.

torch keeps all events in memory, and holds the GIL while it processes them at the end, for about 20
µs each. Without a limit the rank would run out of memory, or miss its heartbeats. Only the thread
that has started a profiler can stop it, and a script may not call hpctrain for hours. So a timer
makes Python run a signal handler in that thread. No real signal is sent, so no system call fails,
unless another thread waits for the recording to end.
"""

from __future__ import annotations

import _thread
import mmap
import signal
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

import torch

MAX_S = 60.0
_MAX_GROWTH_BYTES = 256 << 20
_GPU_GRACE_S = 3.0
_CPU_GRACE_S = 10.0
"""The time after which the memory limit applies. torch does not report the number of events, so the
growth of resident memory serves as an estimate. Batches and CPU activations also increase that
memory, so the growth is ignored at first.
"""
_CHECK_EVERY_S = 0.1
_SIGNAL = signal.SIGURG
_UNSAFE_MODULES = (
    "torch.autograd",  # a backward pass restores the profiler's state when it returns
    "torch.profiler",
    "torch._dynamo.convert_frame",
    "hpctrain.profiling",
    "hpctrain.transport",  # stopping waits for the GPU, which may wait for this communication
    "hpctrain.exchange",
    "hpctrain.research.exchange",
    "hpctrain.runs",  # a last checkpoint is more urgent
)


@contextmanager
def limit_recording(stop: Callable[[str], None], must_give_way: threading.Event) -> Iterator[None]:
    """Call `stop` in the main thread, at a safe place, once the block exceeds the limits.

    Args:
        stop: Is given the reason, and ends the block.
        must_give_way: Set by a thread that waits to start a profiler, which also ends the block.

    Raises:
        RuntimeError: This is not the main thread, so that nothing could interrupt it.
    """
    if threading.current_thread() is not threading.main_thread():
        raise RuntimeError(
            "the training loop does not run in the main thread, and only that one can be profiled"
        )
    grace_s = _GPU_GRACE_S if torch.cuda.is_initialized() else _CPU_GRACE_S
    main_thread = threading.get_ident()
    has_ended = threading.Event()
    is_exceeded = threading.Event()
    previous = signal.getsignal(_SIGNAL) or signal.SIG_DFL

    def handle(number: int, frame: FrameType | None) -> None:
        if must_give_way.is_set():
            if _can_stop_at(frame):
                stop("the script started its own profiler in another thread")
        elif is_exceeded.is_set():
            if _can_stop_at(frame):
                stop("the recording reached its limit of time or memory")
        elif callable(previous):
            previous(number, frame)

    def watch(started_s: float, start_bytes: int) -> None:
        while not has_ended.wait(_CHECK_EVERY_S):
            elapsed_s = time.monotonic() - started_s
            has_grown = _resident_bytes() - start_bytes > _MAX_GROWTH_BYTES
            if must_give_way.is_set():
                # The main thread may be blocked in `join` on the thread that waits to start its
                # profiler, and only a real signal wakes it.
                signal.pthread_kill(main_thread, _SIGNAL)
            elif elapsed_s > MAX_S or (has_grown and elapsed_s > grace_s):
                is_exceeded.set()
                _thread.interrupt_main(_SIGNAL)

    # The handler may run inside a compiled function, and must not be compiled itself.
    handler = torch.compiler.disable(handle)
    start = time.monotonic(), _resident_bytes()
    timer = threading.Thread(target=watch, args=start, name="profile limit", daemon=True)
    timer.start()
    signal.signal(_SIGNAL, handler)
    try:
        yield
    finally:
        has_ended.set()
        timer.join()
        signal.signal(_SIGNAL, previous)


def _can_stop_at(frame: FrameType | None) -> bool:
    modules = (str(outer.f_globals.get("__name__")) for outer, _ in traceback.walk_stack(frame))
    if any(module.startswith(_UNSAFE_MODULES) for module in modules):
        return False
    return not (torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())


def _resident_bytes() -> int:
    resident_pages = int(Path("/proc/self/statm").read_text().split()[1])
    return resident_pages * mmap.PAGESIZE
