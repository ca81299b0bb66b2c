"""The background writer: order of tasks, merging of repeats, errors, and never blocking."""

from __future__ import annotations

import threading

import pytest

from hpctrain.runs.lock.lease import FolderLockLostError
from hpctrain.runs.metrics import async_writer
from hpctrain.runs.metrics.async_writer import BackgroundFileWriter
from hpctrain.runs.metrics.jsonl import read_jsonl
from hpctrain.runs.metrics.metrics_file import MetricsWriter


def lease_ok() -> None:
    """Stand in for a lease check that passes."""


def test_tasks_run_in_order_and_submitting_never_blocks():
    began, go_on, done = threading.Event(), threading.Event(), []

    def slow():
        began.set()
        assert go_on.wait(30)
        done.append("slow")

    def first():
        done.append("first")

    def second():
        done.append("second")

    with BackgroundFileWriter(lease_ok) as writer:
        writer.submit(slow)
        assert began.wait(30)
        for _ in range(1000):
            writer.submit(first)
            writer.submit(second)
        assert done == [], "asked 2,000 times while a file stands still"
        go_on.set()
        writer.wait_for_tasks()
        assert done == ["slow", "first", "second"], "what was asked again and again is done once"
        writer.submit(first)
    assert done[3:] == ["first"], "leaving waits for the rest"


def test_wait_ignores_tasks_submitted_later():
    """On a slow file system a training loop submits tasks faster than files are written."""
    ended = threading.Event()
    with BackgroundFileWriter(lease_ok) as writer:

        def resubmit():
            if not ended.is_set():
                writer.submit(resubmit)

        writer.submit(resubmit)
        for _ in range(20):
            writer.wait_for_tasks()
        ended.set()


def test_an_error_is_raised_at_the_next_submit_and_other_tasks_still_run():
    done = []

    def fails():
        raise ValueError("planted")

    writer = BackgroundFileWriter(lease_ok).__enter__()
    writer.submit(fails)
    with pytest.raises(ValueError, match="planted"):
        writer.wait_for_tasks()
    with pytest.raises(ValueError, match="planted"):
        writer.submit(lambda: done.append("status"))
    with pytest.raises(ValueError, match="planted"):
        writer.__exit__(None, None, None)
    assert done == ["status"]


def test_nothing_is_written_after_the_folder_lock_is_lost(tmp_path):
    lost = threading.Event()

    def hold():
        if lost.is_set():
            raise FolderLockLostError("taken")

    def train(path):
        writer = BackgroundFileWriter(hold)
        with MetricsWriter(path, submit=writer.submit) as recorder, writer:
            recorder.write("note", 1, text="mine")
            writer.wait_for_tasks()
            lost.set()
            recorder.write("note", 2, text="too late")

    with pytest.raises(FolderLockLostError):
        train(tmp_path / "metrics.jsonl")
    assert [line["text"] for line in read_jsonl(tmp_path / "metrics.jsonl")] == ["mine"]


def test_lines_are_buffered_while_the_lease_cannot_be_renewed(tmp_path, caplog):
    down = threading.Event()

    def hold():
        if down.is_set():
            raise OSError(5, "Input/output error")

    writer, path = BackgroundFileWriter(hold), tmp_path / "metrics.jsonl"
    with MetricsWriter(path, submit=writer.submit) as recorder, writer:
        down.set()
        recorder.write("note", 1, text="a")
        writer.wait_for_tasks()
        assert path.read_bytes() == b""
        assert "not renewed" in caplog.text
        down.clear()
        recorder.write("note", 2, text="b")
    assert path.read_bytes().count(b"\n") == 2


def test_the_pause_between_writes_delays_neither_a_wait_nor_the_end(monkeypatch):
    monkeypatch.setattr(async_writer, "_PAUSE_S", 3600)
    done = []
    with BackgroundFileWriter(lease_ok) as writer:
        for number in range(3):
            writer.submit(lambda: done.append("awaited"))
            writer.wait_for_tasks()
            assert len(done) == number + 1
        writer.submit(lambda: done.append("last"))
    assert done[-1] == "last"
