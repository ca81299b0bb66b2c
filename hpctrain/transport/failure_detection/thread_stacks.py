"""Reads the Python stacks of other threads safely, and finds where a thread waits.

In Python 3.11, creating the frame object of another thread can start a garbage collection. A
finalizer may then release the GIL, the other thread returns from that frame, and the new object
points into freed memory (CPython issue 106883). Always use `get_all_thread_stacks` to read them.
"""

from __future__ import annotations

import gc
import inspect
import os
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

_OWN_COMM_MODULES = ("hpctrain.transport.", "hpctrain.exchange.bucket_pipeline", "horovod.")
"""Modules in which hpctrain waits for other ranks; the pipeline has a communication thread."""
_COMM_MODULES = (*_OWN_COMM_MODULES, "torch.distributed.distributed_c10d")
_BACKWARD_MODULE = "torch.autograd.graph"
_DDP_MODULES = (_BACKWARD_MODULE, "torch.nn.parallel.distributed")
"""Modules from which DistributedDataParallel enters its collectives, which run in C++."""
_SKIPPED = frozenset((sys.stdlib_module_names - {"__main__"}) | {"torch", "numpy"})
_LOOP_WRAPPERS = "hpctrain.custom_loop."

_LOCK = threading.Lock()
# Garbage collection is off while stacks are read. A child forked at that moment, such as a
# DataLoader worker, would never turn it on again, so a fork waits for the lock.
os.register_at_fork(
    before=_LOCK.acquire, after_in_parent=_LOCK.release, after_in_child=_LOCK.release
)


@contextmanager
def _pause_garbage_collection() -> Iterator[None]:
    with _LOCK:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            yield
        finally:
            if was_enabled:
                gc.enable()


def get_all_thread_stacks() -> dict[int, list[FrameType]]:
    """Return the frames of every thread by its identifier, innermost frame first.

    The caller's stack starts above the caller's own frame. That frame would form a reference cycle
    with the result, and keep a step's gradients alive until the next garbage collection.
    """
    with _pause_garbage_collection():
        frames: dict[int, FrameType | None] = {**sys._current_frames()}
        frames[threading.get_ident()] = sys._getframe(1).f_back
        return {thread: list(iter_stack(frame)) for thread, frame in frames.items()}


def read_variables(frame: FrameType) -> dict[str, object]:
    """Return a frame's local variables, without keeping them alive as `f_locals` does."""
    with _pause_garbage_collection():
        variables = frame.f_locals
        by_name = dict(variables)
        # Before Python 3.13, a function's frame keeps this copy, and with it old tensors.
        # The frame, `variables` and getrefcount hold three references. A fourth means that
        # the script uses it too, as the result of `locals()`.
        is_copy = frame.f_code.co_flags & inspect.CO_OPTIMIZED and isinstance(variables, dict)
        if is_copy and sys.getrefcount(variables) <= 3 and frame.f_trace is None:
            variables.clear()
    return by_name


def hash_variables(frame: FrameType) -> int:
    """Return a number that changes when a frame assigns its variables."""
    values = read_variables(frame).values()
    # Hash numbers by value, since a new number object often reuses the previous one's address.
    return hash(tuple(value if type(value) in (int, float) else id(value) for value in values))


def format_all_thread_stacks() -> str:
    """Return the stack of every thread as text, with the innermost call last."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    lines = []
    for thread, stack in get_all_thread_stacks().items():
        lines.append(f"thread {names.get(thread, thread)}")
        lines += [f"  {f.f_code.co_filename}:{f.f_lineno} {f.f_code.co_name}" for f in stack[::-1]]
    return "\n".join(lines)


def get_thread_wait_and_line(thread: int, *, uses_ddp: bool = False) -> tuple[bool, str]:
    """Find out whether a thread waits for other ranks, and at which line of code it is.

    On a GPU, the hooks of a backward pass run in threads of torch, which count as this thread.

    Args:
        thread: `threading.get_ident()` of the thread.
        uses_ddp: Count the backward pass itself as waiting, since DDP's all-reduce is inside it.

    Returns:
        Whether it waits, and "file:line function". That is the caller of the communication, or else
        the innermost frame outside the standard library and torch.
    """
    stacks = get_all_thread_stacks()
    stack = stacks.get(thread, [])
    waits, line = _find_comm_call_in_stack(stack)
    if waits:
        return waits, line
    if uses_ddp and stack and module_name(stack[0]) in _DDP_MODULES:
        return True, line
    for hook_stack in _backward_hook_stacks(stack, stacks):
        hook_waits, hook_line = _find_comm_call_in_stack(hook_stack)
        if hook_waits:
            return True, hook_line
    return waits, line


def is_still_in_same_wait(thread: int) -> bool:
    """Return True if a thread is still in the same hpctrain communication call as before.

    An evaluation with many short collectives thus does not look like one long wait. The script's
    own calls of torch.distributed do not count, since torch applies their groups' timeouts.
    """
    stacks = get_all_thread_stacks()
    own = stacks.get(thread, [])
    for stack in (own, *_backward_hook_stacks(own, stacks)):
        for frame in reversed(stack):  # the outermost frame persists while inner frames poll
            module = module_name(frame)
            if module.startswith(_OWN_COMM_MODULES):
                # The frame is marked by a flag that only tracers read. A reference to it would
                # keep its callers' tensors alive, and the next call may reuse its address.
                was_seen = not frame.f_trace_lines
                frame.f_trace_lines = False
                return was_seen
    return False


def _backward_hook_stacks(
    stack: Sequence[FrameType], stacks: dict[int, list[FrameType]]
) -> list[list[FrameType]]:
    """Return the stacks of torch's own threads if `stack` is in a backward pass."""
    if not any(module_name(frame) == _BACKWARD_MODULE for frame in stack):
        return []
    threads = threading.enumerate()
    # A thread that C++ has started is either not listed, or listed as a dummy.
    python_threads = {t.ident for t in threads if not isinstance(t, threading._DummyThread)}
    return [stacks[ident] for ident in stacks.keys() - python_threads]


def iter_stack(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame and its callers, innermost first; nothing for None."""
    while frame is not None:
        yield frame
        frame = frame.f_back


def _find_comm_call_in_stack(stack: Sequence[FrameType]) -> tuple[bool, str]:
    """Return whether a Python stack is inside a communication call, and where it is.

    The location is "file:line function" of the innermost frame outside communication code, torch,
    numpy and the standard library.
    """
    waits = False
    callers: list[FrameType] = []
    for frame in stack:
        module = module_name(frame)
        if module.startswith(_COMM_MODULES):
            waits = True
            callers = []
        elif not (module.partition(".")[0] in _SKIPPED or module.startswith(_LOOP_WRAPPERS)):
            callers.append(frame)
    if not callers:
        return waits, "?"
    line = _format_frame(callers[0])
    if is_library_frame(callers[0]):
        script = next((frame for frame in callers if not is_library_frame(frame)), None)
        if script is not None and not module_name(callers[0]).startswith("hpctrain."):
            line += f", called from {_format_frame(script)}"
    return waits, line


def module_name(frame: FrameType) -> str:
    """Return the name of the module whose code a frame runs."""
    return str(frame.f_globals.get("__name__", ""))


def is_library_frame(frame: FrameType) -> bool:
    """Return True for a frame of hpctrain or of an installed package."""
    # Packages are installed in site-packages or dist-packages.
    return "-packages" in frame.f_code.co_filename or module_name(frame).startswith("hpctrain.")


def _format_frame(frame: FrameType) -> str:
    return f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno} {frame.f_code.co_name}"
