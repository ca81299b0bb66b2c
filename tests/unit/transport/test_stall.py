"""Diagnosis of stalls from heartbeats: which ranks wait, and which are missing."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, replace
from types import SimpleNamespace

import numpy as np
import pytest

from hpctrain.transport.communicator import Communicator
from hpctrain.transport.failure_detection.heartbeat_routes import HeartbeatRoutes
from hpctrain.transport.failure_detection.stall_diagnosis import (
    LastHeartbeat,
    RankProgressStatus,
    StallReport,
    diagnose_stall,
)
from hpctrain.transport.failure_detection.thread_stacks import get_thread_wait_and_line
from hpctrain.transport.failure_detection.watchdog import Watchdog
from hpctrain.transport.threads import run_threads
from hpctrain.transport.topology import Topology

WAITS = RankProgressStatus(
    step=12, phase="exchange", bucket=1, idle_s=64.0, waits=True, at="train.py:9 step"
)
BUSY = RankProgressStatus(
    step=12, phase="compute", bucket=-1, idle_s=65.0, waits=False, at="model.py:3 forward"
)
READS = replace(BUSY, step=-1, phase="reading the data", at="idx.py:9 read")


def diagnose(
    *places: RankProgressStatus | None,
    silent_s: float = 1.0,
    asynchronous: bool = False,
    **silences: float,
) -> StallReport | None:
    heartbeats = [
        LastHeartbeat(place, silences.get(f"rank{rank}", silent_s))
        for rank, place in enumerate(places)
    ]
    return diagnose_stall(
        heartbeats,
        hosts=[f"host{rank}" for rank in range(len(places))],
        bucket_names=["fc", "conv.weight, conv.bias"],
        warn_s=60.0,
        heartbeat_s=5.0,
        asynchronous=asynchronous,
    )


def test_a_progressing_run_is_no_stall() -> None:
    moving = replace(WAITS, idle_s=50.0)
    assert diagnose(moving, moving) is None
    assert diagnose(None, None, silent_s=59.0) is None


def test_waiting_and_missing_ranks_are_named() -> None:
    stall = diagnose(WAITS, BUSY, WAITS, WAITS)
    assert stall is not None
    assert stall.message.splitlines() == [
        "no progress for 65 s: 3 rank(s) wait for 1",
        "  waiting: ranks 0, 2-3 in exchange of step 12, bucket 1 (conv.weight, conv.bias) "
        "for 65 s",
        "  missing: rank 1 (host1) in compute of step 12 for 66 s, at model.py:3 forward",
    ]
    assert stall.duration_s == 65.0


def test_an_unresponsive_rank_is_missing_whatever_its_last_status() -> None:
    stall = diagnose(WAITS, WAITS, rank1=61.0)
    assert stall is not None
    assert "waiting: rank 0 in exchange" in stall.message
    assert "rank 1 (host1) does not answer since 61 s; last seen in exchange of step 12" in (
        stall.message
    )
    never = diagnose(WAITS, None, rank1=70.0)
    assert never is not None
    assert "rank 1 (host1) has not answered since the start, 70 s ago" in never.message


def test_a_rank_that_waits_in_an_earlier_step_or_bucket_is_missing() -> None:
    for behind in (replace(WAITS, step=11), replace(WAITS, bucket=0)):
        stall = diagnose(WAITS, behind)
        assert stall is not None
        assert "waiting: rank 0" in stall.message
        assert "missing: rank 1 (host1) in exchange" in stall.message


def test_ranks_at_the_same_place_share_a_line() -> None:
    stall = diagnose(WAITS, *[BUSY] * 1020, replace(BUSY, at="data.py:5 read"), BUSY, BUSY)
    assert stall.message.splitlines()[2:] == [
        "  missing: rank 1021 (host1021) in compute of step 12 for 66 s, at data.py:5 read",
        "  missing: ranks 1-1020, 1022-1023 (host1, host2, host3 and 1,019 more) in compute of "
        "step 12 for 66 s, at model.py:3 forward",
    ]


def test_a_report_stays_short_and_names_unresponsive_ranks_first() -> None:
    scattered = [replace(BUSY, at=f"model.py:{line} forward") for line in range(100)]
    stall = diagnose(WAITS, *scattered, BUSY, BUSY, rank101=61.0, rank102=62.0)
    _, _, first, *others, last = stall.message.splitlines()
    assert "ranks 101-102 (host101, host102) do not answer since 62 s" in first
    assert len(others) == 4
    assert last == "  missing: 96 more ranks at 96 other places"


def test_a_backlog_of_heartbeats_is_read_although_some_polls_are_empty() -> None:
    """The mailbox delivers one heartbeat at every third poll, as a transport that lags does."""
    ranks = 200
    beats = [json.dumps([(rank, asdict(WAITS))]).encode() for rank in range(ranks)]
    arrivals = [[(rank, np.frombuffer(beats[rank], np.uint8))] for rank in range(1, ranks)]
    polls = (messages for arrival in arrivals for messages in ([], [], arrival))
    mailbox = SimpleNamespace(poll=lambda: next(polls, []), post=lambda rank, payload: None)
    routes = HeartbeatRoutes(mailbox, Topology.from_node_labels(range(ranks)), 0, 3600.0)
    routes.beat(WAITS)
    assert [status for status, _ in routes.statuses] == [WAITS] * ranks


@pytest.mark.parametrize(("phase", "counts"), [("checkpoint", 1), ("export", 1), ("compute", 0)])
def test_file_activity_is_progress_while_a_run_saves_and_exports(phase, counts) -> None:
    def idle_s(comm: Communicator) -> float:
        dog = Watchdog(comm, [], 60.0, None, print, print)
        dog.mark_progress(3, phase)
        dog._progress_at_s -= 1e6
        dog._activity = SimpleNamespace(did_io_or_cpu_work=lambda: True)
        return dog._main_thread_status().idle_s

    assert (run_threads(1, idle_s)[0] < 1e6) == counts


def test_all_ranks_waiting_blames_the_network() -> None:
    stall = diagnose(WAITS, WAITS)
    assert stall is not None
    assert "no rank is missing" in stall.message


def test_slow_ranks_without_waiters_are_not_blamed() -> None:
    stall = diagnose(BUSY, BUSY)
    assert stall is not None
    assert "no rank is seen waiting for another" in stall.message


def test_in_asynchronous_training_one_hung_rank_is_detected() -> None:
    moving = replace(BUSY, idle_s=0.1)
    assert diagnose(moving, BUSY, WAITS) is None
    stall = diagnose(moving, BUSY, WAITS, asynchronous=True)
    assert stall is not None
    assert stall.message.splitlines() == [
        "no progress for 66 s on 2 of 3 ranks: 1 rank(s) wait for 1",
        "  waiting: rank 2 in exchange of step 12, bucket 1 (conv.weight, conv.bias) for 65 s",
        "  missing: rank 1 (host1) in compute of step 12 for 66 s, at model.py:3 forward",
    ]
    assert diagnose(moving, WAITS, asynchronous=True) is None, "it may wait for a slow one"


def test_during_startup_a_rank_may_idle_while_others_work() -> None:
    reading = replace(READS, idle_s=0.1)
    assert diagnose(reading, READS, asynchronous=True) is None
    assert diagnose(replace(BUSY, idle_s=0.1), READS, asynchronous=True) is not None


def test_a_rank_that_hangs_during_startup_is_named_with_its_phase() -> None:
    stall = diagnose(replace(READS, waits=True), READS)
    assert stall is not None
    assert stall.message.splitlines() == [
        "no progress for 66 s: 1 rank(s) wait for 1",
        "  waiting: rank 0 in the start (reading the data) for 66 s",
        "  missing: rank 1 (host1) in the start (reading the data) for 66 s, at idx.py:9 read",
    ]
    alone = diagnose(READS)
    assert alone is not None
    assert alone.message.splitlines() == [
        "no progress for 66 s",
        "  rank 0 (host0) in the start (reading the data) for 66 s, at idx.py:9 read",
    ]


def test_a_stall_keeps_its_key_until_the_ranks_states_change() -> None:
    first, later = (
        diagnose(WAITS, BUSY),
        diagnose(replace(WAITS, idle_s=80.0), replace(BUSY, idle_s=90)),
    )
    other = diagnose(BUSY, WAITS)
    assert first is not None
    assert later is not None
    assert other is not None
    assert first.key == later.key
    assert first.key != other.key


def stack_while_waiting(wait: Callable[[threading.Event], object]) -> tuple[bool, str]:
    """Return the result of `get_thread_wait_and_line` for a thread that is blocked in `wait`."""
    release = threading.Event()

    def step_of_the_loop() -> None:
        wait(release)

    thread = threading.Thread(target=step_of_the_loop)
    thread.start()
    try:
        for _ in range(5000):
            assert thread.ident is not None
            location = get_thread_wait_and_line(thread.ident)
            if location[1].endswith("step_of_the_loop"):
                return location
            time.sleep(0.001)
    finally:
        release.set()
        thread.join()
    raise AssertionError(f"never seen in the loop, last {location}")


def test_the_stack_shows_whether_a_thread_communicates() -> None:
    transport = {"__name__": "hpctrain.transport.imagined"}
    exec("def wait(event): event.wait()", transport)
    assert stack_while_waiting(threading.Event.wait)[0] is False
    waits, at = stack_while_waiting(transport["wait"])  # type: ignore[arg-type]
    assert waits
    assert at.startswith("test_stall.py:")
    assert get_thread_wait_and_line(-1) == (False, "?")


def test_the_watchdog_is_off_for_one_rank_or_without_mpi_thread_multiple() -> None:
    def body(comm: Communicator) -> str | None:
        dog = Watchdog(comm, [], 1.0, None, print, print)
        dog.mark_progress(1, "compute")
        dog.close()
        return dog.note

    assert run_threads(1, body) == ["no stall watchdog: a single rank waits for nobody"]
    assert run_threads(2, body) == ["no stall watchdog: it needs MPI_THREAD_MULTIPLE"] * 2
