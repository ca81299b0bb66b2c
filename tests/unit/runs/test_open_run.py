"""Opening a run: which folder is locked, what is cleaned up, and what the next launch finds."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import pytest

from hpctrain.errors import UsageError, WriteError
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.lock import lock_owner, open_run
from hpctrain.runs.lock.lease import (
    FolderLockLostError,
    FolderLockTimeouts,
    RunLockedError,
    acquire_folder_lock,
)
from hpctrain.runs.lock.open_run import LockedRunFolder, open_and_lock_run_folder
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.failure_detection.watchdog import Watchdog
from hpctrain.transport.threads import run_threads
from hpctrain.transport.threads.rank_thread_scheduler import RankError
from tests.support.run_folders import make_run

Made = TypeVar("Made")


def start(
    out: Path | None,
    resume: str = "auto",
    inside: Callable[[LockedRunFolder], None] = lambda run: None,
) -> Path:
    """One start on two ranks; `inside` is called on rank 0 while it has the folder."""

    def rank_main(comm):
        with open_and_lock_run_folder("x", out, resume, comm) as run:
            if comm.rank == 0:
                run.folder.write_startup_files("", {})
                inside(run)
            return run.folder.path

    paths = on_ranks(2, rank_main)
    assert paths[0] == paths[1]
    return paths[0]


def on_ranks(size: int, rank_main: Callable[[Communicator], Made]) -> list[Made]:
    """Run on threads; what a rank raises comes out as it was."""
    try:
        return run_threads(size, rank_main)
    except RankError as error:
        raise (error.__cause__ or error) from None


def test_a_folder_is_unlocked_after_a_run(tmp_path):
    attempts = []
    for _ in range(2):
        start(tmp_path / "a", inside=lambda run: attempts.append(run.folder.attempt))
    assert attempts == [1, 2]
    with pytest.raises(UsageError, match="already holds a run"):
        start(tmp_path / "a", "never")


@pytest.mark.parametrize("out", ["a", "."])
def test_a_launch_that_fails_early_leaves_no_folder(tmp_path, monkeypatch, out):
    cwd = tmp_path / "here"
    cwd.mkdir()
    monkeypatch.chdir(cwd)

    def rank_main(comm):
        with open_and_lock_run_folder("x", Path(out), "never", comm):
            raise WriteError("planted")

    with pytest.raises(WriteError, match="planted"):
        on_ranks(1, rank_main)
    assert list(tmp_path.rglob("*")) == [cwd]


def test_an_old_request_to_stop_does_not_stop_the_next_start(tmp_path):
    make_run(tmp_path / "a", "failed", checkpoint=False).stop_request_file.touch()
    stop_files: list[bool] = []
    start(
        tmp_path / "a", inside=lambda run: stop_files.append(run.folder.stop_request_file.exists())
    )
    assert stop_files == [False]


def test_resume_auto_skips_a_run_that_another_job_has_locked(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        manifest, "find_latest_checkpoint", lambda folder, check: None
    )  # the checkpoints are empty
    for name in ("x-001", "x-002"):
        make_run(Path("runs") / name)
    living = acquire_folder_lock(Path("runs/x-002"), print)
    assert start(None) == tmp_path / "runs/x-001"
    with pytest.raises(RunLockedError, match="x-002: this run is still running"):
        start(Path("runs/x-002"))
    living.release()
    assert start(None) == tmp_path / "runs/x-002"


@pytest.mark.slow
def test_losing_the_lock_during_startup_raises_an_error(tmp_path):
    def lose(run: LockedRunFolder) -> None:
        next(run.folder.path.glob("claims/*/heartbeat")).unlink()
        while True:  # what a renewal just said holds for 2 s
            run.check_writable()
            time.sleep(0.01)

    with pytest.raises(FolderLockLostError):
        start(tmp_path / "a", inside=lose)


def test_the_wait_for_a_lock_to_expire_resets_the_hang_timer(tmp_path, monkeypatch):
    timing = FolderLockTimeouts(heartbeat_s=3600, valid_s=0.0, expiry_s=0.05, poll_s=0.01)
    silent = acquire_folder_lock(tmp_path, print, timing=timing)
    monkeypatch.setattr(lock_owner.socket, "gethostname", lambda: "another-node")
    monkeypatch.setattr(open_run, "DEFAULT_TIMING", timing)

    def rank_main(comm):
        watchdog = Watchdog(comm, (), 60, None, print, print, heartbeat_s=3600, startup_phase=str)
        began_s = time.monotonic()
        with open_and_lock_run_folder("x", tmp_path, "auto", comm):
            watchdog.close()
        return watchdog._progress_at_s > began_s

    assert on_ranks(1, rank_main) == [True]
    silent.release()
