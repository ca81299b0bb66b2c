"""A failing file system ends the attempt with code 71, and costs no checkpoint."""

from __future__ import annotations

import builtins
import errno
import os
from pathlib import Path

import pytest

from hpctrain.errors import TransientIOError, WriteError
from hpctrain.runs.checkpoint import checkpointer, manifest
from hpctrain.runs.checkpoint.restore import load_checkpoint_states
from hpctrain.runs.lock.open_run import open_and_lock_run_folder
from hpctrain.transport.threads import RankError
from tests.support.shared_checkpoints import make_states, on_ranks, save


def states(rank):
    return make_states(rank, 2, 1)


@pytest.fixture
def run(tmp_path):
    for step in (1, 2):
        save(tmp_path / "checkpoints", 2, states, step=step)
    return tmp_path


def fail(monkeypatch, owner, function, ending, number):
    """Make a function raise an OSError for the paths with this ending."""
    real = getattr(owner, function)

    def failing(path, *args, **kwargs):
        if str(path).endswith(ending):
            raise OSError(number, os.strerror(number))
        return real(path, *args, **kwargs)

    monkeypatch.setattr(owner, function, failing)


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize(
    "fault",
    [
        (os, "stat", "/checkpoints", errno.ENOTCONN),
        (Path, "iterdir", "/checkpoints", errno.EIO),
        (Path, "iterdir", "/step-00000002", errno.ESTALE),
        (builtins, "open", "2/manifest.json", errno.ETIMEDOUT),
        (os, "stat", "2/rank-00001.json", errno.ESTALE),
        (builtins, "open", "2/rank-00001.safetensors", errno.EIO),
    ],
)
def test_a_transient_io_error_neither_skips_nor_changes_the_newest_checkpoint(
    fault, size, run, monkeypatch
):
    def body(comm):
        with pytest.raises(TransientIOError), open_and_lock_run_folder("a", run, "auto", comm):
            pass

    with monkeypatch.context() as patch:
        fail(patch, *fault)
        on_ranks(size, body)
    assert manifest.find_latest_checkpoint(run / "checkpoints").step == 2


@pytest.mark.parametrize("number", [errno.ENOENT, errno.EACCES])
def test_a_checkpoint_with_a_missing_or_forbidden_file_is_skipped(number, run, monkeypatch):
    fail(monkeypatch, builtins, "open", "2/state.json", number)
    assert manifest.find_latest_checkpoint(run / "checkpoints").step == 1


def test_ranks_that_wait_for_a_tensor_learn_of_the_readers_io_error(run, monkeypatch):
    def body(comm):
        path, initial = run / "checkpoints/step-00000002", states(comm.rank)
        parts = load_checkpoint_states(path, comm.rank, 2, initial, initial, comm)
        with pytest.raises(TransientIOError):
            parts["table"].tensors["0"].tensor.sum()

    fail(monkeypatch, builtins, "open", ".safetensors", errno.EIO)
    on_ranks(2, body)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (OSError(errno.ESTALE, ""), 71),
        (RuntimeError("Error while serializing: I/O error: Input/output error (os error 5)"), 71),
        (OSError(errno.ENOSPC, ""), 73),
        (OSError(errno.EACCES, ""), 73),
    ],
)
def test_a_failed_save_is_retried_only_after_an_io_error(error, code, tmp_path, monkeypatch):
    def write(*_):
        raise error

    monkeypatch.setattr(checkpointer, "write_snapshot", write)
    with pytest.raises(RankError) as raised:
        save(tmp_path, 2, states)
    assert isinstance(raised.value.__cause__, WriteError)
    assert raised.value.__cause__.exit_code == code
