"""The stall watchdog under a real MPI: it names missing ranks and aborts long stalls."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch.distributed as dist

from hpctrain.transport.communicator import Communicator
from hpctrain.transport.failure_detection import heartbeat_routes
from hpctrain.transport.failure_detection.watchdog import Watchdog
from hpctrain.transport.nccl_reducer import init_torch_distributed
from tests.support.watchdog_clock import HEARTBEAT_S, WatchdogClock

pytestmark = pytest.mark.slow


def wait_until(condition: Callable[[], object], limit_s: float = 30.0) -> None:
    deadline_s = time.monotonic() + limit_s
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


@pytest.fixture
def clock(comm: Communicator, rank_tmp_path: Path, monkeypatch) -> WatchdogClock:
    """One clock for the watchdogs of all ranks."""
    if comm.rank == 0:
        np.zeros(1 + comm.size).tofile(rank_tmp_path / "clock")
    comm.barrier()
    return WatchdogClock(monkeypatch, np.memmap(rank_tmp_path / "clock", np.float64), comm.rank)


@pytest.fixture
def short_goodbye(monkeypatch) -> None:
    """Shorten the wait for the goodbye of a watchdog that has aborted, since it never comes."""
    monkeypatch.setattr(heartbeat_routes, "_GOODBYE_TIMEOUT_S", 0.1)


def watch(
    comm: Communicator,
    abort_s: float | None = None,
    also: Callable[[str], object] = lambda message: None,
    start: Callable[[], str] | None = None,
    bucket: int = -1,
) -> tuple[Watchdog, list[str], list[int]]:
    """Return a watchdog, its messages (also passed to `also`) and the codes it aborts with."""
    messages: list[str] = []
    codes: list[int] = []

    def report(message: str) -> None:
        messages.append(message)
        also(message)

    dog = Watchdog(
        comm,
        ["fc", "conv"],
        0.5,
        abort_s,
        report,
        codes.append,
        heartbeat_s=HEARTBEAT_S,
        bucket=lambda: bucket,
        startup_phase=start,
    )
    assert dog.note is None
    return dog, messages, codes


@pytest.mark.ranks(2, 3, 4)
@pytest.mark.parametrize("missing", [0, 1])
def test_the_missing_rank_is_named(missing: int, comm: Communicator, rank_tmp_path: Path) -> None:
    """By rank 0, also when it is rank 0 that all others wait for."""
    marker = rank_tmp_path / "told"
    dog, messages, codes = watch(
        comm,
        also=lambda message: marker.touch() if "wait for 1" in message else None,
        bucket=-1 if comm.rank == missing else 1,
    )
    if comm.rank == missing:
        dog.mark_progress(7, "compute")
        wait_until(marker.exists)  # nobody else can tell: all others wait for this rank
    else:
        dog.mark_progress(7, "exchange")
    comm.barrier()
    dog.mark_progress(8, "compute")
    dog.close()
    if comm.rank == 0:
        named = [message for message in messages if "wait for 1" in message]
        assert named, messages
        assert f"missing: rank {missing} (" in named[0]
        assert "in compute of step 7" in named[0]
        assert "in exchange of step 7, bucket 1 (conv)" in named[0]
        assert "test_watchdog.py" in named[0]
        assert len(named) == 1
    else:
        assert messages == []
    assert codes == []


@pytest.mark.ranks(2)
@pytest.mark.usefixtures("short_goodbye")
def test_a_long_stall_ends_all_ranks(comm: Communicator) -> None:
    dog, messages, codes = watch(comm, abort_s=1.0)
    dog.mark_progress(3, "compute")
    if comm.rank == 0:
        wait_until(lambda: codes)
        assert codes == [71]
        assert "ending all ranks" in messages[-1]
    comm.barrier()
    dog.close()


@pytest.mark.ranks(2, 4)
def test_a_progressing_run_is_not_reported(comm: Communicator, clock: WatchdogClock) -> None:
    dog, messages, codes = watch(comm, abort_s=1.0)
    for step in range(12):
        dog.mark_progress(step, "compute")
        if comm.rank == 0:
            clock.advance()
        comm.allreduce(np.zeros(10))
    dog.close()
    assert (messages, codes) == ([], [])


@pytest.mark.ranks(2)
def test_other_ranks_report_when_rank_0_is_frozen(comm: Communicator) -> None:
    """Rank 0's watchdog thread is silenced, as in a process that was stopped."""
    dog, messages, codes = watch(comm, abort_s=1.5)
    dog.mark_progress(4, "exchange")
    if comm.rank == 0:
        dog._stop.set()
    else:
        wait_until(lambda: codes)
        assert "this rank 1 is in exchange of step 4" in messages[0]
        assert "rank 0 (" in messages[0]
        assert "does not answer" in messages[0]
        assert codes == [71]
    comm.barrier()
    dog.close()


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("reader", [0, 1])
@pytest.mark.usefixtures("short_goodbye")
def test_a_rank_that_hangs_before_the_first_step_ends_all(
    reader: int, comm: Communicator, rank_tmp_path: Path
) -> None:
    """This includes a hang of rank 0, whose watchdog decides for all ranks."""
    fifo = rank_tmp_path / "fifo"
    if comm.rank == reader:
        os.mkfifo(fifo)

    def release(message: str) -> None:
        if comm.rank == 0 and "ending all ranks" in message:
            fifo.write_bytes(b"")

    dog, messages, codes = watch(comm, 1.0, release, lambda: "reading the data")
    if comm.rank == reader:
        fifo.read_bytes()
    comm.barrier()
    dog.close()
    if comm.rank == 0:
        assert codes == [71]
        assert f"missing: rank {reader} (" in messages[-1]
        assert "in the start (reading the data) for" in messages[-1]
        assert "test_watchdog.py" in messages[-1]


@pytest.mark.ranks(2)
@pytest.mark.usefixtures("short_goodbye")
def test_an_idle_gloo_group_does_not_hide_a_hang(comm: Communicator, rank_tmp_path: Path) -> None:
    store = init_torch_distributed("gloo", comm, 60.0)
    test_a_rank_that_hangs_before_the_first_step_ends_all(1, comm, rank_tmp_path)
    dist.destroy_process_group()
    del store


@pytest.mark.ranks(2, 3)
def test_ranks_wait_for_one_that_reads_slowly(comm: Communicator, clock: WatchdogClock) -> None:
    dog, messages, codes = watch(comm, abort_s=1.0, start=lambda: "reading the data")
    if comm.rank == 1:
        source, sink = os.pipe()
        for _ in range(15):
            os.write(sink, b".")
            os.read(source, 1)
            clock.advance()
        os.close(source)
        os.close(sink)
    comm.barrier()
    dog.close()
    assert (messages, codes) == ([], [])
