"""Tells a rank that works without making steps from one that hangs, for `submit --stall`.

A "sign of life" is written output, or a change in the script's Python stack frames. These frames
include libraries, such as Lightning's evaluation loop, but not packages that poll while they wait.
CPU time does not count, since waiting for a GPU spins. The watchdog's thread makes the
observations, so they add no work to a training step.
"""

from __future__ import annotations

import dis
import os
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from types import FrameType

from hpctrain.transport.failure_detection.thread_stacks import (
    get_all_thread_stacks,
    hash_variables,
    is_library_frame,
    module_name,
)

_POLLING_PACKAGES = (sys.stdlib_module_names - {"__main__"}) | {"torch", "hpctrain", "horovod"}
_WORKING_MODULES = (
    "torch.nn.modules.",
    "hpctrain.custom_loop.loader.",
    "hpctrain.runs.checkpoint.",
)
"""Modules of `_POLLING_PACKAGES` whose frames change only with work, such as skipping batches."""


class LifeMonitor:
    """Measures for how long a rank has shown no life.

    Args:
        main_thread: `threading.get_ident()` of the thread that trains.
        stall_s: The time without life that counts as a stall.
    """

    def __init__(self, main_thread: int, stall_s: float) -> None:
        self._main_thread = main_thread
        self._stall_s = stall_s
        self._lifeless_s = 0.0
        self._signs: list[int] = []
        self._variables: list[int] | None = None

    def measure_lifeless_s(self, idle_s: float, interval_s: float, *, waits: bool) -> float:
        """Look at the process, and return the seconds since its last sign of life.

        Args:
            idle_s: The time since training last made progress.
            interval_s: The time between two calls. Their sum leaves out a suspension of the job.
            waits: True if the rank waits for others.
        """
        self._lifeless_s += interval_s
        has_progressed = idle_s < self._lifeless_s
        if has_progressed or self._shows_life(idle_s, waits=waits):
            self._lifeless_s = 0.0
            self._variables = None
        return self._lifeless_s

    def _shows_life(self, idle_s: float, *, waits: bool) -> bool:
        stacks = get_all_thread_stacks()
        frames: list[FrameType] = []
        signs = []
        has_new_call = False
        for thread in threading.enumerate():
            stack = stacks.get(thread.ident or 0, [])
            own = [frame for frame in stack if _is_script_frame(frame)]
            is_main = thread.ident == self._main_thread
            if is_main and any(frame.f_code.co_name == "wait_for_io" for frame in stack):
                return True  # a slow checkpoint has a timeout of its own
            if not is_main and all(map(is_library_frame, own)):
                continue  # hpctrain's threads and those of a logging service go on during a hang
            if not (is_main and waits):  # during a wait, MPI's socket writes would count as output
                signs.append(_count_output(Path(f"/proc/self/task/{thread.native_id}"), idle_s))
            if own and (is_main or not thread.daemon):
                frames += own
                # Watch the function that the script has called. Its frame persists during a hang,
                # while deeper frames may change by polling. The stack is innermost first, so that
                # frame precedes the script's.
                called = stack[max(stack.index(own[0]) - 1, 0)]
                # Mark the frame as seen, with a flag that only tracers read. Storing the frame
                # instead would keep its tensors alive.
                if not called.f_trace_opcodes:
                    has_new_call = True
                called.f_trace_opcodes = True
        signs += [frame.f_lasti for frame in frames]  # each frame's current instruction
        before = self._signs
        self._signs = signs
        return has_new_call or signs != before or self._have_variables_changed(frames)

    def _have_variables_changed(self, frames: list[FrameType]) -> bool:
        """Detect a loop that is always seen in the same native call, such as `loss.item()`."""
        if self._lifeless_s < self._stall_s / 4:
            # Do not read variables during ordinary, short pauses.
            return False
        before = self._variables
        self._variables = [hash_variables(frame) for frame in frames]
        return before is not None and before != self._variables


def is_script_in_loop(thread: int) -> bool:
    """Return True if any of the script's frames in a thread is inside `for` or `while`."""
    # A loop is a backward jump over the instruction that the frame is executing.
    return any(
        jump.opcode in dis.hasjrel + dis.hasjabs and jump.argval <= frame.f_lasti <= jump.offset
        for frame in filter(_is_script_frame, get_all_thread_stacks().get(thread, []))
        for jump in dis.get_instructions(frame.f_code)
    )


def _is_script_frame(frame: FrameType) -> bool:
    module = module_name(frame)
    return module.partition(".")[0] not in _POLLING_PACKAGES or module.startswith(_WORKING_MODULES)


def _count_output(task: Path, idle_s: float) -> int:
    """Sum the bytes written by a thread, and by the processes it has started in the last `idle_s`.

    Older processes, such as the uploader of a logging service, write during a hang too.
    """
    n_bytes = 0
    with suppress(OSError):  # the thread has ended, or the system has no such counters
        n_bytes += int((task / "io").read_text().split()[3])  # the value of "wchar"
        for pid in (task / "children").read_text().split():
            child = Path(f"/proc/{pid}/task/{pid}")
            fields_after_name = (child / "stat").read_bytes().rpartition(b")")[2].split()
            start_ticks = int(fields_after_name[19])  # "starttime" in proc(5)
            age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - start_ticks / os.sysconf("SC_CLK_TCK")
            if age_s < idle_s + 1:  # the two clocks were not read at the same moment
                n_bytes += _count_output(child, idle_s)
    return n_bytes
