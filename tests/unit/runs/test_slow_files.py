"""Training on a file system that hangs: no step waits, and nothing is lost."""

from __future__ import annotations

import errno
import os
import threading

import pytest

from hpctrain.config.loader import load_config_from_dict
from hpctrain.runs import run_folder
from hpctrain.runs.lock.lease import FolderLockLostError
from hpctrain.runs.metrics import jsonl
from hpctrain.runs.metrics.metrics_file import MetricsWriter
from hpctrain.runs.metrics.run_logger import RunLogger
from hpctrain.runs.status import read_status
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.golden_run import MLP, step_losses


@pytest.mark.parametrize("stuck", ["status.json", "metrics.jsonl"])
def test_no_training_step_waits_for_a_slow_file_write(tmp_path, monkeypatch, stuck):
    """A write begins in the first steps and ends only after the last one has been taken."""
    began, trained, in_time = threading.Event(), threading.Event(), []
    real_step = RunLogger.log_step
    write_status, write_lines = (
        run_folder.RunFolder._write_latest_status,
        jsonl.JsonlWriter.write_buffered_lines,
    )

    def stand_still():
        if not began.is_set():
            began.set()
            in_time.append(trained.wait(60))

    def slow_status(self):
        if stuck == "status.json":
            stand_still()
        write_status(self)

    def slow_lines(self):
        if stuck == self.path.name:
            stand_still()
        write_lines(self)

    def log_step(self, clock, *arguments):
        if clock.step == 25:
            assert began.wait(60)
            trained.set()
        real_step(self, clock, *arguments)

    monkeypatch.setattr(run_folder, "_STATUS_EVERY_S", 0.0)
    monkeypatch.setattr(run_folder.RunFolder, "_write_latest_status", slow_status)
    monkeypatch.setattr(jsonl.JsonlWriter, "write_buffered_lines", slow_lines)
    monkeypatch.setattr(RunLogger, "log_step", log_step)
    run_threads(
        1,
        lambda comm: run_training(
            ProcessGroupInfo(comm),
            load_config_from_dict(MLP),
            TrainCommandOptions(out=tmp_path / "run"),
        ),
    )
    assert in_time == [True], "the loop went on while the file stood still"
    assert len(step_losses(tmp_path / "run")) == 30
    assert read_status(tmp_path / "run").state == "complete"


def test_late_writes_of_a_lost_node_do_not_reach_the_metrics_file(tmp_path):
    """Its cached pages are flushed to the old offsets of the file that it had open."""
    path = tmp_path / "metrics.jsonl"
    with MetricsWriter(path) as recorder:
        for step in range(1, 6):
            recorder.write("step", step)
    late = os.open(path, os.O_WRONLY)
    with MetricsWriter(path, attempt=2, step=3) as recorder:
        assert [line["step"] for line in jsonl.read_jsonl(path)] == [1, 2, 3]
        os.pwrite(late, b"x" * 3000, 100)
        recorder.write("step", 4)
    os.close(late)
    assert [(line["attempt"], line["step"]) for line in jsonl.read_jsonl(path)] == [
        (1, 1), (1, 2), (1, 3), (2, 4),
    ]  # fmt: skip
    assert os.listdir(tmp_path) == ["metrics.jsonl"]


def test_a_job_that_lost_the_lease_adds_no_line_to_the_new_metrics_file(tmp_path):
    """The job checked its lease, was suspended for minutes, and then continues."""
    path, lost = tmp_path / "metrics.jsonl", []

    def hold():
        if lost:
            raise FolderLockLostError("planted")

    first = MetricsWriter(path, check_lease=hold)
    first.write("step", 1)
    with MetricsWriter(path, attempt=2, step=1) as second:
        lost.append(True)
        with pytest.raises(FolderLockLostError):
            first.write("step", 2)
        with pytest.raises(FolderLockLostError):
            MetricsWriter(path, check_lease=hold)
        second.write("step", 2)
    assert [(line["attempt"], line["step"]) for line in jsonl.read_jsonl(path)] == [(1, 1), (2, 2)]


def test_the_final_status_is_written_on_a_full_disk(tmp_path, monkeypatch):
    run = run_folder.RunFolder(tmp_path)
    run.write_startup_files(None, {})

    def full(path, data):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(run_folder, "write_atomic", full)
    run.write_final_status("complete", 120, 0, 1.0, 0)
    status = read_status(tmp_path)
    assert (status.state, status.step, status.exit_code) == ("complete", 120, 0)
