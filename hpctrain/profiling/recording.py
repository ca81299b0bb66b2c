"""One session of `torch.profiler`, which stops if the user's script starts its own profiler.

It adds no hook to a module and no dispatch mode, since either would recompile a compiled model.
"""

from __future__ import annotations

import gc
import json
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Any

import torch
from torch.profiler import ProfilerActivity, record_function

from hpctrain import torch_compat
from hpctrain.profiling.recording_limit import limit_recording
from hpctrain.transport import profile_marks

_TAIL_BYTES = 8192
"""The end of a trace file that is searched for "traceName", the last key that torch writes."""
_GIVE_WAY_TIMEOUT_S = 600.0
"""The longest time that a profiler in another thread waits for this recording to stop. The main
thread may be blocked on that thread in native code. Starting a second profiler may then crash the
process, but a job recovers from a crash, and not from a deadlock.
"""


class Recording:
    """Records the calling thread's operations from now on. All methods are local.

    Args:
        interrupt: Is given the reason why the recording must end at once, and calls `stop`.

    Raises:
        RuntimeError: The script's own profiler is active. A process can have only one.
    """

    def __init__(self, interrupt: Callable[[str], None]) -> None:
        self.n_steps = 0
        """The number of complete steps."""
        self._step: record_function | None = None
        self._pid = os.getpid()
        self._thread = threading.get_ident()
        self._has_started = False
        self._must_give_way = threading.Event()
        self._has_stopped = threading.Event()
        self._uses_gpu = torch.cuda.is_initialized()
        activities = {ProfilerActivity.CPU}
        if self._uses_gpu:
            activities |= {ProfilerActivity.CUDA} & torch.profiler.supported_activities()
        self._profiler = torch.profiler.profile(activities=activities, record_shapes=True)
        with ExitStack() as stack:
            stack.callback(self._has_stopped.set)
            # Patch torch so that starting another profiler stops this one. The patch is applied
            # first and removed last, because two active profilers crash the process.
            for owner, name in torch_compat.profiler_start_methods():
                method = getattr(owner, name)
                stack.callback(setattr, owner, name, method)
                setattr(owner, name, self._give_way_to(method, interrupt))
            if _has_other_profiler():
                raise RuntimeError(
                    "the script's own profiler is active; ask again when it has ended"
                )
            stack.enter_context(self._profiler)
            self._has_started = True
            stack.callback(_end_open_ranges)
            stack.enter_context(limit_recording(interrupt, self._must_give_way))
            stack.callback(setattr, profile_marks, "mark", nullcontext)
            profile_marks.mark = record_function
            self._cleanup = stack.pop_all()

    @property
    def is_own_thread(self) -> bool:
        """True in the only thread that can stop the recording; False in a forked loader worker."""
        return os.getpid() == self._pid and threading.get_ident() == self._thread

    def begin_step(self) -> None:
        """Open a step's range in the trace, unless one is open."""
        if self._step is None:
            self._step = record_function(profile_marks.STEP)
            self._step.__enter__()

    def end_step(self) -> None:
        """Close and count the open step, if there is one."""
        if self._step is not None:
            self._step.__exit__(None, None, None)
            self._step = None
            self.n_steps += 1

    def stop(self, reason: str) -> None:
        """Wait for the GPU and stop. `reason` says why the recording ends early, or is ""."""
        with self._cleanup:
            facts = {"steps": self.n_steps, "ended_early": reason, "uses_gpu": self._uses_gpu}
            self._profiler.add_metadata_json("hpctrain", json.dumps(facts))

    def abandon(self) -> None:
        """Stop without waiting for the GPU, which may hang after a failure."""
        assert self._profiler.profiler is not None
        self._profiler.profiler.use_device = None
        self._cleanup.close()

    def export(self, file: Path) -> None:
        """Write the trace of the stopped recording. torch holds the GIL meanwhile.

        Raises:
            OSError: The file is missing or incomplete, which torch only logs.
        """
        self._profiler.export_chrome_trace(str(file))
        if file.exists():
            with file.open("rb") as trace:
                trace.seek(max(file.stat().st_size - _TAIL_BYTES, 0))
                tail = trace.read()
            if b'"traceName"' in tail and tail.rstrip().endswith(b"}"):
                return
        raise OSError(f"torch could not write {file}; free space there, or set TMPDIR for the job")

    def _give_way_to(
        self, start: Callable[..., Any], interrupt: Callable[[str], None]
    ) -> Callable[..., Any]:
        def start_afterwards(*args: Any, **kwargs: Any) -> Any:
            if self.is_own_thread:
                if self._has_started:  # otherwise this is the start of the recording itself
                    interrupt("the script started its own profiler")
            elif os.getpid() == self._pid:  # another thread, and not a forked worker
                self._must_give_way.set()
                self._has_stopped.wait(_GIVE_WAY_TIMEOUT_S)
            return start(*args, **kwargs)

        return start_afterwards


def _has_other_profiler() -> bool:
    """Return True if another profiler is recording or warming up.

    torch has no flag for the warm-up, so the existing profiler objects are inspected.
    """
    if torch_compat.is_profiler_enabled():
        return True
    profilers = _find_instances(torch.autograd.profiler.profile)
    return any(getattr(p, "entered", False) and p.kineto_results is None for p in profilers)


def _end_open_ranges() -> None:
    """End the `record_function` blocks that are still open. Ending one twice is harmless.

    A block that ended under a later profiler would write into this profiler's freed events.
    """
    for block in _find_instances(record_function):
        if getattr(block, "record", None) is not None:
            block.__exit__(None, None, None)


def _find_instances(cls: type) -> list[Any]:
    return [referrer for referrer in gc.get_referrers(cls) if type(referrer) is cls]


def _stop_recording_in_child() -> None:
    """Keep a loader worker that is forked during a recording from collecting events forever."""
    if profile_marks.mark is not nullcontext:
        torch_compat.set_operations_observed(False)


os.register_at_fork(after_in_child=_stop_recording_in_child)
