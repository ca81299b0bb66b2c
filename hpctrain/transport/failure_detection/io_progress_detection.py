"""Detect from /proc whether a process is reading or computing, or hangs on a file system."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

_MIN_PAGES = 16
_MIN_CPU_S = 0.005
_MIN_CPU_SHARE = 0.001
_MIN_SLICES = 5
_MIN_SLICES_PER_S = 1.0
"""Thresholds above which new pages, CPU time, CPU share and scheduler time slices count as
activity. hpctrain's background threads use at most half of this while the main thread hangs.
"""


_IGNORED_THREADS: set[str] = set()
"""IDs of threads that are always busy, whatever the process does."""
_GLOO_THREAD_NAME = b"gloo_tcp_loop"
"""The thread of a Gloo process group, which wakes every 10 ms even if nothing is sent."""


@contextmanager
def exclude_threads_from_monitor() -> Iterator[None]:
    """Keep threads started in this `with` block from counting as progress of the process.

    Horovod's background thread, for example, is always busy and would hide a hang.
    """
    tasks = Path("/proc/self/task")
    before = set(os.listdir(tasks)) if tasks.is_dir() else set()
    yield
    if before:
        _IGNORED_THREADS.update(set(os.listdir(tasks)) - before)


@contextmanager
def exclude_own_thread_from_monitor() -> Iterator[None]:
    """Keep the calling thread's work in this `with` block from counting as progress."""
    thread = str(threading.get_native_id())
    _IGNORED_THREADS.add(thread)
    try:
        yield
    finally:
        _IGNORED_THREADS.discard(thread)  # a later thread may get the same ID


class _ProcessUsageCounters(NamedTuple):
    """I/O, memory and CPU counters of a process and all its descendants."""

    read_bytes: int = 0
    """Bytes read from files and pipes, and from sockets that are read like files."""
    pages: int = 0
    """Resident pages, which grow during a long read and when a mapped file is read."""
    cpu_s: float = 0.0
    timeslices: int = 0
    """Scheduler time slices: at least one for each reply of a file system or the network."""


class ProcessActivityMonitor:
    """Tells a slow startup from a hung one by the I/O and CPU counters in /proc.

    It detects whether this process or its descendants are reading or computing.
    """

    def __init__(self) -> None:
        self._before = _read_own_proc_counters()
        self._at_s = time.monotonic()

    def did_io_or_cpu_work(self) -> bool:
        """Return whether the process read or computed since the last call, ignoring this thread.

        Returns True if the system provides no counters, so that no live process is taken for hung.
        """
        now = _read_own_proc_counters()
        now_s = time.monotonic()
        before = self._before
        since_s = now_s - self._at_s
        self._before = now
        self._at_s = now_s
        if now is None or before is None:
            return True
        return (
            now.read_bytes > before.read_bytes
            or now.pages > before.pages + _MIN_PAGES
            or now.cpu_s > before.cpu_s + max(_MIN_CPU_S, _MIN_CPU_SHARE * since_s)
            or now.timeslices > before.timeslices + _MIN_SLICES + _MIN_SLICES_PER_S * since_s
        )


def _read_own_proc_counters() -> _ProcessUsageCounters | None:
    try:
        return _sum_process_tree_counters(os.getpid())
    except (OSError, ValueError, IndexError):
        return None


def _sum_process_tree_counters(pid: int) -> _ProcessUsageCounters:
    """Sum the /proc counters over a process's threads and, recursively, its children.

    Linux counts per thread. Only the main thread is sure to exist as long as the process.
    """
    folder = Path(f"/proc/{pid}")
    caller = str(threading.get_native_id())
    read = 0
    cpu_ns = 0
    timeslices = 0
    pages = int((folder / "statm").read_text().split()[1])  # the field "resident"
    children: list[str] = []
    for thread in (folder / "task").iterdir():
        ignored = () if thread.name == folder.name else (FileNotFoundError, ProcessLookupError)
        with suppress(*ignored):  # any thread but the main one may have ended
            children += (thread / "children").read_text().split()
            is_gloo = (thread / "comm").read_bytes().strip() == _GLOO_THREAD_NAME
            if thread.name != caller and thread.name not in _IGNORED_THREADS and not is_gloo:
                read += int((thread / "io").read_text().split()[1])  # the value of "rchar"
                schedstat = (thread / "schedstat").read_text().split()
                cpu_ns += int(schedstat[0])
                timeslices += int(schedstat[2])
    counters = [_ProcessUsageCounters(read, pages, cpu_ns / 1e9, timeslices)]
    for child in children:
        with suppress(OSError):
            counters.append(_sum_process_tree_counters(int(child)))
    return _ProcessUsageCounters(
        read_bytes=sum(process.read_bytes for process in counters),
        pages=sum(process.pages for process in counters),
        cpu_s=sum(process.cpu_s for process in counters),
        timeslices=sum(process.timeslices for process in counters),
    )
