"""What counts as life. The tests look at a thread in place of the watchdog."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
import weakref

import pytest
import torch

from hpctrain.runs.io_timeout import wait_for_io
from hpctrain.runs.stall_history import record_stall
from hpctrain.transport.failure_detection import signs_of_life
from hpctrain.transport.failure_detection.thread_stacks import hash_variables
from hpctrain.transport.polling import poll_until


def counts_in_one_line(done):
    count = 0
    while not done.is_set():
        count += 1
        time.sleep(0.002)


def calls_from_one_line(done):
    while not done.wait(0.002):
        pass


def prints(done):
    with open(os.devnull, "w") as output:
        while not done.is_set():
            print("busy", file=output, flush=True)
            time.sleep(0.002)


def waits_for_a_program_that_prints(done):
    with subprocess.Popen(["yes"], stdout=subprocess.DEVNULL) as program:
        done.wait()
        program.kill()


def waits_for_a_checkpoint(done):
    wait_for_io(done.wait, "writing")


def polls_in_hpctrain(done):
    poll_until(done.is_set)


def waits(done):
    done.wait()


def watch(work, monkeypatch):
    """Yield the number of looks since `work` has last shown life, for at most 30 s."""
    done = threading.Event()
    thread = threading.Thread(target=work, args=(done,))
    monkeypatch.setattr(signs_of_life.threading, "enumerate", lambda: [thread])
    thread.start()
    monitor = signs_of_life.LifeMonitor(thread.ident, stall_s=4)
    try:
        for _ in range(6000):
            time.sleep(0.005)
            yield monitor.measure_lifeless_s(1e6, 1, waits=False)
    finally:
        done.set()
        thread.join()


@pytest.mark.parametrize(
    "work",
    [
        counts_in_one_line,
        calls_from_one_line,
        prints,
        waits_for_a_program_that_prints,
        waits_for_a_checkpoint,
    ],
)
def test_a_working_process_keeps_showing_signs_of_life(work, monkeypatch):
    n_signs = 0
    for lifeless in watch(work, monkeypatch):
        assert lifeless < 400
        n_signs += lifeless == 0
        if n_signs == 15:
            break


@pytest.mark.parametrize("work", [polls_in_hpctrain, waits])
def test_a_waiting_process_shows_no_sign_of_life(work, monkeypatch):
    assert 20 in watch(work, monkeypatch)


def test_reading_variables_keeps_no_tensor_alive_and_leaves_locals_filled():
    tensor = torch.ones(1)
    reference = weakref.ref(tensor)
    hash_variables(sys._getframe())
    del tensor
    assert reference() is None or sys.gettrace()
    variables = locals()
    hash_variables(sys._getframe())
    assert "reference" in variables


def test_every_earlier_stall_is_remembered(tmp_path):
    assert [record_stall(tmp_path, place) for place in "abab"] == [True, True, False, False]
