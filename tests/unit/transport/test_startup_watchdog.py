"""During startup, a rank that reads or computes is left alone, and one that hangs is aborted."""

from __future__ import annotations

import mmap
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest

from hpctrain.runs import node_hours
from hpctrain.runs.account.attempt_times import AttemptTimes
from hpctrain.runs.io_timeout import current_slow_operation, warn_if_slow
from hpctrain.transport.failure_detection import io_progress_detection, watchdog
from hpctrain.transport.failure_detection.io_progress_detection import ProcessActivityMonitor
from hpctrain.transport.failure_detection.watchdog import Watchdog
from hpctrain.transport.threads import run_threads
from tests.support.watchdog_clock import WatchdogClock


@pytest.fixture
def fifo(tmp_path):
    """To open or read it hangs, as with a dead file system, until somebody writes."""
    os.mkfifo(tmp_path / "fifo")
    return tmp_path / "fifo"


@pytest.fixture
def other():
    """Return a second thread, since activity detection ignores the calling one."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        yield pool


def compute():
    until_s = time.thread_time() + 0.02
    while time.thread_time() < until_s:
        pass


def read_metadata_slowly():
    """Each answer of a slow file system is waited for, and hardly anything is computed."""
    for _ in range(20):
        time.sleep(0.001)


def touch_new_pages():
    """Grow the resident memory. An array would not do: malloc may reuse pages that are resident."""
    n_pages = 2048
    mapping = mmap.mmap(-1, n_pages * mmap.PAGESIZE)
    mapping[:: mmap.PAGESIZE] = bytes(n_pages)
    return mapping


def compute_in_a_child():
    code = "import time\nwhile time.process_time() < 0.1: pass\nprint(flush=True)\ninput()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    child = subprocess.Popen([sys.executable, "-S", "-c", code], **pipes)
    child.stdout.readline()
    return child


@pytest.mark.parametrize(
    "work", [compute, read_metadata_slowly, touch_new_pages, compute_in_a_child]
)
def test_work_counts_as_activity(work, other):
    monitor = ProcessActivityMonitor()
    result = other.submit(work).result()
    assert monitor.did_io_or_cpu_work()
    if isinstance(result, subprocess.Popen):
        result.communicate(b"\n")


def test_writing_the_node_hour_record_does_not_count_as_activity(tmp_path, monkeypatch):
    monkeypatch.setattr(node_hours, "_WRITE_INTERVAL_S", 0.001)
    (tmp_path / "claims/00000001").mkdir(parents=True)
    written = threading.Semaphore(0)

    def get_times():
        written.release()
        return AttemptTimes(1, 0.0, 0.0)

    def seems_active():
        monitor = ProcessActivityMonitor()
        while written.acquire(blocking=False):
            pass
        for _ in range(20):
            written.acquire()
        return monitor.did_io_or_cpu_work()

    with node_hours.NodeHourMeter(tmp_path, node_hours.JobNodeUsage("", 1, 0, 0), get_times):
        assert not all(seems_active() for _ in range(50))  # other threads may do something


def test_a_slow_read_is_activity_and_a_blocked_read_is_not(fifo, other):
    arrived = threading.Semaphore(0)

    def read():
        with open(fifo, "rb", buffering=0) as file:
            while file.read(1):
                arrived.release()

    reading = other.submit(read)
    with open(fifo, "wb", buffering=0) as file:
        for _ in range(3):
            monitor = ProcessActivityMonitor()
            file.write(b".")
            arrived.acquire()
            assert monitor.did_io_or_cpu_work()
        still = []
        while len(still) < 50 and all(still):  # other threads of the test program may do something
            time.sleep(0.02)
            still.append(monitor.did_io_or_cpu_work())
    assert not all(still)
    reading.result()


def test_a_process_counts_as_active_without_proc_counters(monkeypatch):
    def refuse(process):
        raise PermissionError

    monkeypatch.setattr(io_progress_detection, "_sum_process_tree_counters", refuse)
    assert ProcessActivityMonitor().did_io_or_cpu_work()


def start(body, abort_s=0.6, release=lambda: None):
    """Return a single rank's watchdog messages during startup, and its abort codes."""
    messages, codes = [], []

    def end(code):
        codes.append(code)
        release()

    def run(comm):
        dog = Watchdog(
            comm,
            (),
            0.3,
            abort_s,
            messages.append,
            end,
            heartbeat_s=0.05,
            startup_phase=current_slow_operation,
        )
        with warn_if_slow("reading the data"):
            body()
        dog.close()

    run_threads(1, run)
    return messages, codes


@pytest.mark.slow
def test_a_single_rank_that_hangs_is_named_and_ended(fifo):
    messages, codes = start(fifo.read_bytes, release=lambda: fifo.write_bytes(b""))
    assert codes == [71]
    first, where, ending = messages[-1].splitlines()
    assert first.startswith("no progress for ")
    assert where.startswith("  rank 0 (")
    assert ") in the start (reading the data) for " in where
    assert ending.startswith("  ending all ranks after")


@pytest.mark.slow
def test_a_slow_read_is_not_aborted(fifo, monkeypatch):
    clock = WatchdogClock(monkeypatch, np.zeros(2))

    def trickle():
        with open(fifo, "r+b", buffering=0) as file:
            for _ in range(15):
                file.write(b".")
                file.read(1)
                clock.advance()

    assert start(trickle, abort_s=1.0) == ([], [])


@pytest.mark.slow
def test_a_rank_exits_even_if_its_abort_hangs(fifo):
    """Its log or its metrics file lies on the file system that hangs."""
    program = f"""
from threading import Event
from hpctrain.transport.failure_detection import watchdog
from hpctrain.transport.threads import run_threads
watchdog._ABORT_TIMEOUT_S = 0.1
def run(comm):
    ends = lambda code: Event().wait()
    watchdog.Watchdog(comm, (), 0.1, 0.2, print, ends, heartbeat_s=0.05, startup_phase=str)
    open({str(fifo)!r})
run_threads(1, run)
"""
    assert subprocess.run([sys.executable, "-c", program], timeout=120).returncode == 71


def test_a_suspended_job_is_not_aborted(monkeypatch):
    """Schedulers may stop all processes of a job for hours, and then continue them."""
    ahead_s, polls = [0.0], threading.Semaphore(0)
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + ahead_s[0])
    monkeypatch.setattr(watchdog, "time", clock)
    codes = []

    def phase():
        polls.release()
        return "reading the data"

    def run(comm):
        dog = Watchdog(
            comm, (), 60.0, 1800.0, print, codes.append, heartbeat_s=0.05, startup_phase=phase
        )
        polls.acquire()
        ahead_s[0] = 7200.0
        for _ in range(3):
            polls.acquire()
        dog.close()

    run_threads(1, run)
    assert codes == []
