"""Reading the stack of another thread is safe, and the watchdog's thread ends on request."""

from __future__ import annotations

import gc
import sys
import threading
import time
import weakref
from pathlib import Path

import pytest

from hpctrain.transport.failure_detection.thread_stacks import get_thread_wait_and_line
from hpctrain.transport.failure_detection.watchdog import Watchdog
from hpctrain.transport.threads import run_threads

PACKAGE = Path(__file__).resolve().parents[3] / "hpctrain"


def start_watchdog(comm, phase):
    return Watchdog(comm, (), 60.0, None, print, print, heartbeat_s=0.001, startup_phase=phase)


@pytest.mark.parametrize("enabled", [True, False])
def test_no_garbage_is_collected_while_the_watchdog_reads_frames(enabled, monkeypatch):
    """A finalizer could let the watched thread return from a frame that is being read."""
    collecting, current_frames = [], sys._current_frames

    def spy():
        collecting.append(gc.isenabled())
        return current_frames()

    def run(comm):
        watchdog = start_watchdog(comm, str)
        while len(collecting) < 3:
            time.sleep(0.001)
        watchdog.close()

    monkeypatch.setattr(sys, "_current_frames", spy)
    (gc.enable if enabled else gc.disable)()
    try:
        run_threads(1, run)
        assert gc.isenabled() == enabled
    finally:
        gc.enable()
    assert not any(collecting)


def test_only_one_module_reads_the_frames_of_other_threads():
    readers = [file.name for file in PACKAGE.rglob("*.py") if "_current_frames" in file.read_text()]
    assert readers == ["thread_stacks.py"]


def test_a_stopped_watchdog_has_no_thread_that_could_still_use_mpi():
    inside, threads = threading.Event(), []

    def slow_phase():
        threads.append(threading.current_thread())
        inside.set()
        time.sleep(0.2)
        return ""

    def run(comm):
        watchdog = start_watchdog(comm, slow_phase)
        inside.wait()
        watchdog.stop_without_waiting()
        return threads[0].is_alive()

    assert run_threads(1, run) == [False]


def test_reading_a_stack_keeps_none_of_its_variables_alive():
    """Otherwise each read during an optimizer's step would hold that step's gradients."""

    def step():
        gradient = threading.Event()
        reader = threading.Thread(target=get_thread_wait_and_line, args=[threading.get_ident()])
        reader.start()
        reader.join()
        return weakref.ref(gradient)

    gc.disable()
    try:
        assert step()() is None
    finally:
        gc.enable()
