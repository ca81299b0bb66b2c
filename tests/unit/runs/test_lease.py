"""The run folder's lease has one owner at a time, across processes, hosts and requeued jobs."""

from __future__ import annotations

import errno
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from hpctrain.errors import UsageError
from hpctrain.runs.lock import lease, lock_owner
from hpctrain.runs.lock.lease import (
    LEASES_DIR,
    FolderLockLostError,
    FolderLockTimeouts,
    RunLockedError,
    acquire_folder_lock,
    latest_lock_number,
)
from hpctrain.runs.lock.lock_owner import LockOwner

QUICK = FolderLockTimeouts(heartbeat_s=0.1, valid_s=0.05, expiry_s=1.0, wait_s=0.5, poll_s=0.02)
CONTENDER = """
import sys, time
from pathlib import Path
from hpctrain.runs.lock.lease import RunLockedError, FolderLockTimeouts, acquire_folder_lock
print("ready", flush=True)
sys.stdin.readline()
try:
    timing = FolderLockTimeouts(heartbeat_s=0.1)
    lease = acquire_folder_lock(Path(sys.argv[1]), lambda _: None, timing=timing)
except RunLockedError as error:
    print("refused", error, flush=True)
else:
    print("took", lease.number, flush=True)
    sys.stdin.readline()
"""


@pytest.fixture(autouse=True)
def release_locks(monkeypatch):
    """End the heartbeats of the owners that a test abandons."""
    locks = []
    create = lease.RunFolderLock.__init__

    def create_and_keep(lock, *arguments):
        create(lock, *arguments)
        locks.append(lock)

    monkeypatch.setattr(lease.RunFolderLock, "__init__", create_and_keep)
    yield
    for lock in locks:
        lock.release()


def record_waits(monkeypatch) -> list[float]:
    """Give the lease a clock on which sleeping takes no real time, and return the sleeps."""
    waits_s: list[float] = []
    clock = SimpleNamespace(sleep=waits_s.append, monotonic=lambda: time.monotonic() + sum(waits_s))
    monkeypatch.setattr(lease, "time", clock)
    return waits_s


def contender(run: Path) -> subprocess.Popen:
    """A process that takes `run` after a line on its standard input, and keeps it."""
    root = Path(lease.__file__).parents[2]
    child = subprocess.Popen(
        [sys.executable, "-c", CONTENDER, str(run)], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        text=True, bufsize=1, env=os.environ | {"PYTHONPATH": str(root)},
    )  # fmt: skip
    assert child.stdout.readline() == "ready\n"
    return child


@pytest.fixture
def other_host(monkeypatch):
    """From here on this process is on another host."""

    def move(host: str = "node2") -> None:
        monkeypatch.setattr(lock_owner.socket, "gethostname", lambda: host)

    return move


@pytest.fixture
def messages():
    return []


def in_job(job: str, **extra: str) -> dict[str, str]:
    return {"SLURM_JOB_ID": job, **extra}


@pytest.mark.slow
@pytest.mark.cold  # it compares process ids
def test_only_one_of_many_processes_gets_the_lock(tmp_path):
    children = [contender(tmp_path) for _ in range(6)]
    try:
        for child in children:
            child.stdin.write("go\n")
        answers = [child.stdout.readline() for child in children]
        assert sorted(answer.split()[0] for answer in answers) == ["refused"] * 5 + ["took"]
        winner = children[[answer.startswith("took") for answer in answers].index(True)]
        assert all(f"(process {winner.pid} on" in a for a in answers if a.startswith("refused"))
        assert os.listdir(tmp_path / LEASES_DIR) == ["00000001"], "nothing is left of the others"
    finally:
        for child in children:
            child.kill()
            child.communicate()


@pytest.mark.cold  # it compares process ids
def test_the_lock_of_a_dead_local_process_is_taken_over_at_once(tmp_path, messages, monkeypatch):
    child = contender(tmp_path)
    child.stdin.write("go\n")
    assert child.stdout.readline() == "took 1\n"
    with pytest.raises(
        RunLockedError, match=rf"still running \(process {child.pid} .*hpctrain stop"
    ):
        acquire_folder_lock(tmp_path, messages.append)
    child.send_signal(signal.SIGKILL)
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)  # dead, and not yet waited for
    waits_s = record_waits(monkeypatch)
    first_lease = acquire_folder_lock(tmp_path, messages.append)
    assert sum(waits_s) < 5, "the pace of real runs listens for a minute"
    assert (first_lease.number, messages) == (2, [])
    first_lease.release()
    child.communicate()


def test_a_released_lock_can_be_acquired_again(tmp_path, messages):
    for number in (1, 2, 3):
        first_lease = acquire_folder_lock(tmp_path, messages.append)
        first_lease.raise_if_lost()
        assert first_lease.number == latest_lock_number(tmp_path) == number
        first_lease.release()
    assert messages == []


def test_a_copy_of_a_locked_folder_is_free_and_a_moved_one_is_not(tmp_path, messages):
    run, copy, moved = (tmp_path / name for name in ("run", "copy", "moved"))
    first = acquire_folder_lock(run, messages.append, timing=QUICK)
    shutil.copytree(run, copy)
    second = acquire_folder_lock(copy, messages.append, timing=QUICK)
    first.raise_if_lost()
    second.release()
    run.rename(moved)
    with pytest.raises(RunLockedError):
        acquire_folder_lock(moved, messages.append, timing=QUICK)


def test_a_running_job_on_another_host_is_detected_and_named(tmp_path, messages, other_host):
    first = acquire_folder_lock(tmp_path, messages.append, timing=QUICK, environment=in_job("12"))
    other_host()
    with pytest.raises(RunLockedError, match=r"still running \(process \d+ on .*, job 12\)"):
        acquire_folder_lock(tmp_path, messages.append, timing=replace(QUICK, expiry_s=60.0))
    assert len(messages) == 1, "one sentence while it listens"
    first.raise_if_lost()
    first.release()


@pytest.mark.slow
def test_the_lock_of_a_silent_remote_job_is_taken_over_with_one_message(
    tmp_path, messages, other_host
):
    first = acquire_folder_lock(
        tmp_path, messages.append, timing=replace(QUICK, heartbeat_s=1000.0)
    )
    other_host()
    second = acquire_folder_lock(tmp_path, messages.append, timing=QUICK)
    assert second.number == 2
    assert [
        text for text in messages if "gave no sign of life for 1 s; this job takes over" in text
    ]
    with pytest.raises(
        FolderLockLostError, match=r"process \d+ on node2 has taken this run over"
    ) as caught:
        first.raise_if_lost()
    assert caught.value.exit_code == 73
    first.release()
    second.raise_if_lost()
    second.release()


@pytest.mark.slow
def test_a_stop_request_ends_the_wait_for_a_silent_owner(tmp_path, other_host):
    first = acquire_folder_lock(tmp_path, print, timing=replace(QUICK, heartbeat_s=1000.0))
    other_host()
    with pytest.raises(UsageError, match="was asked to stop while this job waited"):
        acquire_folder_lock(tmp_path, lambda text: (tmp_path / "STOP").touch(), timing=QUICK)
    first.release()


def test_a_batch_job_waits_for_the_running_owner_to_end(tmp_path, messages, other_host):
    first = acquire_folder_lock(tmp_path, messages.append, timing=QUICK, environment=in_job("12"))
    other_host()
    patient = replace(QUICK, wait_s=60.0, expiry_s=60.0)
    ending = threading.Thread(target=lambda: (wait_for(lambda: messages), first.release()))
    ending.start()
    second = acquire_folder_lock(
        tmp_path, messages.append, timing=patient, environment=in_job("13")
    )
    ending.join()
    assert second.number == 2
    with pytest.raises(RunLockedError, match="job 13"):
        acquire_folder_lock(tmp_path, messages.append, timing=QUICK, environment=in_job("14"))
    second.release()


def test_a_stop_request_also_ends_a_job_that_waits_for_the_lock(tmp_path, messages, other_host):
    first = acquire_folder_lock(tmp_path, messages.append, timing=QUICK, environment=in_job("12"))
    other_host()
    patient = replace(QUICK, wait_s=60.0, expiry_s=60.0)

    def stop() -> None:
        wait_for(lambda: messages)
        (tmp_path / "STOP").touch()
        first.release()

    person = threading.Thread(target=stop)
    person.start()
    with pytest.raises(UsageError, match="was asked to stop while this job waited"):
        acquire_folder_lock(tmp_path, messages.append, timing=patient, environment=in_job("13"))
    person.join()
    assert (tmp_path / "STOP").exists(), "the first job's script looks for it"
    acquire_folder_lock(tmp_path, messages.append, timing=QUICK, environment=in_job("14")).release()


def wait_for(condition, limit_s: float = 30) -> None:
    until = time.monotonic() + limit_s
    while not condition():
        assert time.monotonic() < until
        time.sleep(0.01)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "at_once"),
    [
        (in_job("12"), in_job("12", SLURM_RESTART_COUNT="1"), True),
        (in_job("12"), in_job("13", HPCTRAIN_SUCCEEDS="12"), True),
        ({"PBS_JOBID": "7.server"}, {"PBS_JOBID": "7.server"}, True),
        (in_job("12", SLURM_RESTART_COUNT="1"), in_job("12", SLURM_RESTART_COUNT="1"), False),
        (in_job("12"), in_job("13", HPCTRAIN_SUCCEEDS="11"), False),
        ({}, {}, False),
    ],
)
def test_only_a_successor_job_takes_over_a_remote_lock_at_once(
    tmp_path, messages, other_host, before, after, at_once
):
    first = acquire_folder_lock(tmp_path, messages.append, timing=QUICK, environment=before)
    other_host()
    if at_once:
        second = acquire_folder_lock(
            tmp_path, messages.append, timing=replace(QUICK, expiry_s=60), environment=after
        )
        with pytest.raises(FolderLockLostError):
            first.raise_if_lost()
        second.raise_if_lost()
        second.release()
        assert messages == []
    else:
        with pytest.raises(RunLockedError):
            acquire_folder_lock(tmp_path, messages.append, timing=QUICK, environment=after)
        first.raise_if_lost()
    first.release()


@pytest.mark.slow
def test_an_idle_owner_notices_that_its_lock_was_taken_over(tmp_path, messages, other_host):
    first = acquire_folder_lock(tmp_path, messages.append, timing=QUICK, environment=in_job("12"))
    other_host()
    second = acquire_folder_lock(
        tmp_path, messages.append, environment=in_job("12", SLURM_RESTART_COUNT="1")
    )
    wait_for(lambda: not first._thread.is_alive())
    second.release()


@pytest.mark.slow
def test_contenders_that_revoke_the_same_lease_do_not_both_win(tmp_path, messages, other_host):
    acquire_folder_lock(tmp_path, messages.append, timing=replace(QUICK, heartbeat_s=1000.0))
    other_host()
    won, refused = [], []

    def contend():
        try:
            won.append(acquire_folder_lock(tmp_path, messages.append, timing=QUICK))
        except RunLockedError:
            refused.append(1)

    threads = [threading.Thread(target=contend) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (len(won), len(refused)) == (1, 7)
    won[0].raise_if_lost()
    won[0].release()


def test_a_stale_directory_listing_does_not_admit_a_second_owner(tmp_path, messages, monkeypatch):
    """A node that sees no leases tries number 1 again, and the server rejects that."""
    acquire_folder_lock(tmp_path, messages.append).release()
    first_lease = acquire_folder_lock(tmp_path, messages.append)
    monkeypatch.setattr(lease, "latest_lock_number", lambda run: 0)
    with pytest.raises(RunLockedError):
        acquire_folder_lock(tmp_path, messages.append)
    first_lease.release()
    assert acquire_folder_lock(tmp_path, messages.append).number == 3


@pytest.mark.slow
def test_a_lock_with_an_empty_owner_file_is_taken_over_after_it_expires(tmp_path, messages):
    acquire_folder_lock(tmp_path, messages.append, timing=replace(QUICK, heartbeat_s=1000.0))
    (tmp_path / LEASES_DIR / "00000001" / "owner.json").write_text("")
    second = acquire_folder_lock(tmp_path, messages.append, timing=QUICK)
    assert second.number == 2
    assert "an unknown host" in messages[-1]
    second.release()


@pytest.mark.slow
@pytest.mark.parametrize("purged", [["owner.json"], ["owner.json", "ended.json"]])
def test_a_lock_whose_files_were_purged_is_taken_over_at_once(
    tmp_path, messages, other_host, purged, monkeypatch
):
    acquire_folder_lock(tmp_path, messages.append, timing=replace(QUICK, heartbeat_s=1000.0))
    other_host()
    acquire_folder_lock(tmp_path, messages.append, timing=QUICK).release()
    messages.clear()
    for claim in (tmp_path / LEASES_DIR).iterdir():
        for name in purged:
            (claim / name).unlink(missing_ok=True)
    waits_s = record_waits(monkeypatch)
    third = acquire_folder_lock(tmp_path, messages.append)
    assert third.number == 3
    assert sum(waits_s) < 5
    assert [text.partition("its ")[2][:18] for text in messages] == ["owner.json is gone"]
    third.release()


def test_a_living_job_without_its_owner_file_keeps_the_folder(tmp_path, messages):
    first = acquire_folder_lock(tmp_path, messages.append, timing=QUICK)
    (tmp_path / LEASES_DIR / "00000001" / "owner.json").unlink()
    with pytest.raises(RunLockedError, match="still running .a process on an unknown host"):
        acquire_folder_lock(tmp_path, messages.append, timing=replace(QUICK, expiry_s=60.0))
    first.raise_if_lost()
    first.release()


@pytest.mark.slow
def test_waiting_for_an_invisible_lease_times_out(tmp_path, messages, monkeypatch):
    monkeypatch.setattr(lease, "WARN_AFTER_S", 0.1)
    monkeypatch.setattr(lease, "_try_create_lock", lambda run, number, me: False)
    with pytest.raises(OSError, match="00000001"):
        acquire_folder_lock(tmp_path, messages.append, timing=QUICK)
    assert messages == [f"{tmp_path}: waiting for an existing lease to become visible on this node"]


def test_moving_the_folder_during_a_run_gives_a_clear_error(tmp_path, messages):
    run = tmp_path / "run"
    first = acquire_folder_lock(run, messages.append, timing=QUICK)
    run.rename(tmp_path / "elsewhere")
    wait_for(lambda: not first._thread.is_alive())
    with pytest.raises(FolderLockLostError, match="was removed or moved while this job wrote it"):
        first.raise_if_lost()


def test_a_process_with_an_unknown_start_time_is_not_assumed_dead():
    me = LockOwner.for_current_process()
    assert replace(me, pid_start=None).is_alive() is None
    assert replace(me, machine="").is_alive() is None


def test_owners_round_trip_through_json(tmp_path):
    me = LockOwner.for_current_process(in_job("12", SLURM_RESTART_COUNT="3"))
    (tmp_path / "owner.json").write_text(me.to_json())
    assert LockOwner.from_file(tmp_path / "owner.json") == me
    assert json.loads(me.to_json())["restart"] == 3
    assert LockOwner.from_file(tmp_path / "absent") is None
    assert me.is_alive() is True
    assert str(me).endswith(", job 12")


def fail_as_stale(*_):
    raise OSError(errno.ESTALE, "stale")


def test_a_stale_nfs_handle_ends_the_lease_only_if_it_was_revoked(tmp_path, monkeypatch):
    lock = acquire_folder_lock(tmp_path, print, timing=replace(QUICK, valid_s=0))
    stale = SimpleNamespace(**vars(os) | {"open": fail_as_stale})
    monkeypatch.setattr(lease, "os", stale)
    with pytest.raises(OSError, match="stale"):
        lock.raise_if_lost()
    monkeypatch.setattr(lease, "os", os)
    lock.raise_if_lost()
    successor = LockOwner.for_current_process(in_job("8"))
    (tmp_path / LEASES_DIR / "00000001/ended.json").write_text(successor.to_json())
    monkeypatch.setattr(lease, "os", stale)
    with pytest.raises(FolderLockLostError, match="job 8 has taken"):
        lock.raise_if_lost()


def test_a_stale_handle_does_not_admit_a_second_owner(tmp_path, monkeypatch):
    acquire_folder_lock(tmp_path, print, timing=QUICK)
    monkeypatch.setattr(Path, "read_bytes", fail_as_stale)
    with pytest.raises(RunLockedError):
        acquire_folder_lock(tmp_path, print, timing=QUICK)
