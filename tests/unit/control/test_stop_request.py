"""Stop requests: real signals to a real process, the deadline rule, the STOP file."""

from __future__ import annotations

import math
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from hpctrain.control import stop_request as signals
from hpctrain.control.stop_request import (
    StopRequestWatcher,
    describe_stop_reason,
    walltime_safety_margin_s,
)
from hpctrain.errors import UsageError

pytestmark = pytest.mark.slow

CHILD = """
import sys, time
from hpctrain.control.stop_request import StopRequestWatcher, describe_stop_reason
with StopRequestWatcher() as stop:
    print("ready", flush=True)
    while not (code := stop.poll_stop_reason(0.0)):
        time.sleep(0.01)
    print(describe_stop_reason(code), flush=True)
    if "wait" in sys.argv:
        time.sleep(60)
"""


def start(*arguments: str) -> subprocess.Popen:
    root = Path(signals.__file__).parents[2]
    child = subprocess.Popen(
        [sys.executable, "-c", CHILD, *arguments], stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        text=True, env=os.environ | {"PYTHONPATH": str(root)},
    )  # fmt: skip
    assert child.stdout.readline() == "ready\n"
    return child


@pytest.mark.parametrize(
    ("number", "code"),
    [
        (signal.SIGUSR1, signals.USR1),
        (signal.SIGTERM, signals.TERM),
        (signal.SIGINT, signals.INT),
    ],
)
def test_a_signal_requests_a_stop(number, code):
    child = start()
    child.send_signal(number)
    out, errors = child.communicate(timeout=30)
    assert (out.strip(), errors, child.returncode) == (describe_stop_reason(code), "", 0)


@pytest.mark.cold
def test_a_signal_before_training_is_remembered():
    """hpctrain notes SIGUSR1 from its first line on; this one comes while it loads torch."""
    program = """
import os, signal, sys
import hpctrain.control.stop_request as signals
signals.catch_early_sigusr1()
os.kill(os.getpid(), signal.SIGUSR1)
with signals.StopRequestWatcher() as stop:
    print(signals.describe_stop_reason(stop.poll_stop_reason(0.0)))
os.kill(os.getpid(), signal.SIGUSR1)
print("alive")
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (done.stdout, done.stderr) == (f"{describe_stop_reason(signals.USR1)}\nalive\n", "")


def test_sigusr1_stops_later_runs_of_a_script_but_sigint_does_not(monkeypatch):
    monkeypatch.setattr(signals, "_early_signal", signals.NONE)
    for number, later in ((signal.SIGINT, signals.NONE), (signal.SIGUSR1, signals.USR1)):
        with StopRequestWatcher(environment={}) as stop:
            signal.raise_signal(number)
            assert stop.poll_stop_reason(0.0)
        assert StopRequestWatcher(environment={}).poll_stop_reason(0.0) == later


def test_hundreds_of_stop_signals_do_not_kill_the_process():
    child = start("wait")
    for _ in range(300):
        child.send_signal(signal.SIGUSR1)
        child.send_signal(signal.SIGTERM)
    assert child.stdout.readline().strip() in (
        describe_stop_reason(signals.USR1),
        describe_stop_reason(signals.TERM),
    )
    assert child.poll() is None
    child.kill()
    assert child.communicate()[1] == ""


def test_a_second_sigint_kills_the_process():
    child = start("wait")
    child.send_signal(signal.SIGINT)
    assert child.stdout.readline().strip() == describe_stop_reason(signals.INT)
    child.send_signal(signal.SIGINT)
    child.communicate(timeout=30)
    assert child.returncode == -signal.SIGINT


def test_previous_signal_handlers_are_restored_and_sigusr2_is_untouched():
    numbers = (signal.SIGUSR1, signal.SIGTERM, signal.SIGINT, signal.SIGUSR2)
    before = [signal.getsignal(number) for number in numbers]
    with StopRequestWatcher():
        inside = [signal.getsignal(number) for number in numbers]
    assert [signal.getsignal(number) for number in numbers] == before
    assert inside[3] == before[3]
    assert all(a != b for a, b in zip(inside[:3], before[:3], strict=True))


def test_the_stop_file_works_outside_the_main_thread(tmp_path):
    (tmp_path / "STOP").touch()
    codes = []

    def rank_main():
        with StopRequestWatcher(stop_file=tmp_path / "STOP") as stop:
            codes.append(poll_until_stop(stop))

    thread = threading.Thread(target=rank_main)
    thread.start()
    thread.join()
    assert codes == [signals.STOP_FILE]


def test_reasons_are_ordered_and_described():
    codes = [signals.NONE, signals.STOP_FILE, signals.DEADLINE, signals.USR1, signals.TERM]
    assert codes == sorted(codes)
    assert signals.NONE == 0
    assert len({describe_stop_reason(code) for code in [*codes, signals.INT]}) == 6


class Clock:
    def __init__(self, now: float = 1000.0) -> None:
        self.now = now

    def __call__(self) -> float:
        return self.now


@pytest.mark.parametrize(
    ("save", "poll", "total", "expected"),
    [
        (10.0, 1.0, 86400.0, 2 * 10 + 2 * 1 + 60),  # the rule: twice a save, two steps, 60 s
        (0.0, 0.0, 86400.0, 60.0),
        (0.0, 0.0, 30.0, 3.0),  # short: a tenth of it instead of 60 s
        (5.0, 1.0, 30.0, 15.0),  # 10 + 2 + 3, at half
        (8.0, 1.0, 30.0, 15.0),  # 16 + 2 + 3 = 21, but at most half is given up
        (20.0, 1.0, 30.0, 22.0),  # what the save needs is always left
    ],
)
def test_the_walltime_margin_depends_on_save_time_step_time_and_job_length(
    save, poll, total, expected
):
    assert walltime_safety_margin_s(save, poll, total) == pytest.approx(expected)


def test_the_walltime_deadline_counts_from_the_start_and_allows_for_the_longest_step():
    clock = Clock(1000.0)
    stop = StopRequestWatcher(3600.0, environment={}, start_s=900.0, clock=clock)
    assert stop.job_end_time_s == 4500.0
    assert stop.poll_stop_reason(10.0) == signals.NONE
    clock.now = 1030.0  # one slow step of 30 s: budget 2 x 10 + 2 x 30 + 60 = 140
    assert stop.poll_stop_reason(10.0) == signals.NONE
    for clock.now in range(1031, 4359, 20):
        assert stop.poll_stop_reason(10.0) == signals.NONE
    clock.now = 4361.0
    assert stop.poll_stop_reason(10.0) == signals.DEADLINE
    clock.now = 2000.0
    assert stop.poll_stop_reason(10.0) == signals.DEADLINE, "once asked, it stays asked"


def test_the_earlier_of_walltime_and_slurms_end_time_is_the_deadline():
    for walltime, end in ((100.0, 1100.0), (9000.0, 5000.0), (None, 5000.0)):
        environment = {"SLURM_JOB_END_TIME": "5000"}
        stop = StopRequestWatcher(walltime, Path("STOP"), environment=environment, start_s=1000.0)
        assert stop.job_end_time_s == end
    for odd in ("", "0", "Unknown"):
        stop = StopRequestWatcher(stop_file=Path("STOP"), environment={"SLURM_JOB_END_TIME": odd})
        assert stop.job_end_time_s == math.inf


@pytest.mark.parametrize(
    ("squeue_output", "seconds"),
    [("59:30\n", 3570), ("2:00:00", 7200), ("1-00:00:05", 86405), ("INVALID", None), ("", None)],
)
def test_an_extended_slurm_time_limit_postpones_the_deadline(
    tmp_path, monkeypatch, squeue_output, seconds
):
    """SLURM is asked once before each end; without an answer the earlier end stays valid."""
    (tmp_path / "squeue").write_text(
        f"#!/bin/sh\necho $* >>{tmp_path}/asked\nprintf '{squeue_output}'\n"
    )
    (tmp_path / "squeue").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    clock, environment = Clock(), {"SLURM_JOB_ID": "12", "SLURM_JOB_END_TIME": "5000"}
    stop = StopRequestWatcher(
        None, tmp_path / "STOP", environment=environment, start_s=0.0, clock=clock
    )
    assert stop.poll_stop_reason(10.0) == signals.NONE
    clock.now = 4900.0  # it would stop 80 s before the end, and one step takes 3900 s
    stop._last_poll_s = None
    assert stop.poll_stop_reason(10.0) == signals.NONE
    for thread in threading.enumerate():
        if thread.name == "query SLURM":
            thread.join(30)
    stop._last_poll_s = None
    clock.now = 4950.0
    assert stop.poll_stop_reason(10.0) == (signals.NONE if seconds else signals.DEADLINE)
    assert stop.job_end_time_s == 4900.0 + (seconds or 100)
    assert (tmp_path / "asked").read_text() == "--noheader --jobs=12 --format=%L\n"


def test_walltime_must_be_positive():
    with pytest.raises(UsageError, match="--walltime -1"):
        StopRequestWatcher(-1.0)


def poll_until_stop(stop: StopRequestWatcher) -> int:
    until = time.monotonic() + 30
    while not (code := stop.poll_stop_reason(0.0)):
        assert time.monotonic() < until
        time.sleep(0.01)
    return code


def test_a_slow_stat_of_the_stop_file_keeps_no_step_waiting(tmp_path, monkeypatch):
    looking, answer = threading.Event(), threading.Event()

    def exists(path):
        looking.set()
        return answer.wait(30)

    monkeypatch.setattr(signals.os.path, "exists", exists)
    with StopRequestWatcher(stop_file=tmp_path / "STOP", environment={}) as stop:
        assert looking.wait(30)
        assert stop.poll_stop_reason(0.0) == signals.NONE
        answer.set()
        assert poll_until_stop(stop) == signals.STOP_FILE


def test_process_start_lies_in_the_past_but_after_boot():
    age_s = time.time() - signals.process_start_time_s()
    assert 0 <= age_s < time.clock_gettime(time.CLOCK_BOOTTIME) + 1


def test_the_watchdog_thread_may_close_the_watcher():
    with StopRequestWatcher() as stop, ThreadPoolExecutor(1) as watchdog:
        assert watchdog.submit(stop.__exit__).exception() is None
