"""The check for NaN and the eviction from the page cache run beside a checkpoint's writing."""

import errno
import os
import threading

import pytest
import torch

from hpctrain.runs.checkpoint import checkpointer, manifest
from hpctrain.runs.checkpoint.non_finite_check import NonFiniteCheck
from hpctrain.state import Placed, State
from tests.support.checkpoints import reduce_single_rank, single_rank_saver, write


def save(saver, step, value):
    saver.finite_check = NonFiniteCheck({}, ["model"])
    assert saver.should_save_final(step, stopped=True, moved=True)
    saver.save(step, {"model": State({"param.a": Placed(torch.tensor(value))})})
    return saver.wait_for_save(reduce_single_rank)


def raising(error):
    def fail(*_):
        raise error

    return fail


@pytest.mark.parametrize("trouble", ["none", "full disk", "no threads"])
def test_a_diverged_state_leaves_all_checkpoints_as_they_are(tmp_path, monkeypatch, trouble):
    saver = single_rank_saver(tmp_path, keep=2)
    for step in (1, 2):
        assert save(saver, step, 1.0).ok
    if trouble == "full disk":
        error = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        monkeypatch.setattr(checkpointer, "write_snapshot", raising(error))
    elif trouble == "no threads":
        monkeypatch.setattr(threading.Thread, "start", raising(RuntimeError("shutdown")))
    assert save(saver, 3, torch.nan).diverged
    assert sorted(os.listdir(tmp_path)) == ["step-00000001", "step-00000002"]


def test_a_nan_check_that_ends_after_the_write_still_prevents_the_commit(tmp_path, monkeypatch):
    written = threading.Event()
    write_snapshot = checkpointer.write_snapshot

    def write_and_tell(*arguments):
        write_snapshot(*arguments)
        written.set()

    monkeypatch.setattr(checkpointer, "write_snapshot", write_and_tell)
    monkeypatch.setattr(NonFiniteCheck, "find_non_finite", lambda *_: written.wait(60) and "a")
    assert save(single_rank_saver(tmp_path), 1, 1.0).diverged
    assert not os.listdir(tmp_path)


def test_old_files_are_evicted_from_the_page_cache_once_and_errors_are_ignored(
    tmp_path, monkeypatch
):
    inodes = []

    def refuse(descriptor, *_):
        inodes.append(os.fstat(descriptor).st_ino)
        raise OSError(errno.ENOSYS, "not on this file system")

    monkeypatch.setattr(os, "posix_fadvise", refuse, raising=False)
    write(tmp_path, 2, [1, 2])
    previous = (tmp_path / "step-00000001").glob("*.safetensors")
    assert sorted(inodes) == sorted(path.stat().st_ino for path in previous)
    assert manifest.find_latest_checkpoint(tmp_path).step == 2
