"""Tests incremental uploads of a run's metrics to an experiment tracker."""

from __future__ import annotations

import json
import shutil
import sys
import time
from types import SimpleNamespace

import pytest

from hpctrain.analysis import experiment_trackers as publishing
from hpctrain.analysis.experiment_trackers import (
    STATE_FILE,
    ExperimentTracker,
    connect_tracker,
    upload_run_metrics,
    upload_until_run_ends,
)
from hpctrain.config.loader import load_config
from hpctrain.config.toml_write import config_to_toml
from hpctrain.errors import BackendError, DataError, NewerFormatError, UsageError
from hpctrain.runs.status import RunStatus


class FakeTracker(ExperimentTracker):
    """Stands in for a tracker's client."""

    def __init__(self):
        self.calls = []

    def start_run(self, name, settings, known):
        self.calls.append(("begin", name, len(settings), known))
        return known or "there-1"

    def log_metrics(self, points):
        self.calls.append(("send", [(point.step, point.values) for point in points]))

    def end_run(self, state):
        self.calls.append(("end", state))


def state(folder, word):
    ended = {"complete": 0, "failed": 70}.get(word)
    status = RunStatus(word, 3, 24, 1.0, 1, ended, 1, None, "n1", None, time.time())
    (folder / "status.json").write_text(status.to_json())


def append(folder, *lines):
    with open(folder / "metrics.jsonl", "a") as file:
        for kind, step, numbers in lines:
            print(json.dumps({"kind": kind, "step": step, "time_s": 5.0, **numbers}), file=file)


def test_a_running_run_is_uploaded_incrementally(tmp_path):
    folder = tmp_path / "mine"
    folder.mkdir()
    (folder / "config.toml").write_text(config_to_toml(load_config(None).run))
    append(folder, ("step", 1, {"loss": 2.0, "lr": None}), ("note", 1, {"text": "x"}))
    append(folder, ("step", 2, {"loss": 1.0, "sync": {"0_leader.leader": 1}}))
    state(folder, "running")
    tracker = FakeTracker()
    assert upload_run_metrics(folder, "mlflow", tracker) == (1, "there-1")
    assert tracker.calls[0][:2] == ("begin", "mine")
    assert tracker.calls[0][2] > 30, "settings"
    assert tracker.calls[1:] == [("send", [(1, {"train/loss": 2.0})]), ("end", "running")]

    append(folder, ("eval", 2, {"loss": 1.5, "metrics": {"f1": 0.5}}), ("step", 3, {"loss": 0.5}))
    state(folder, "complete")
    tracker = FakeTracker()
    assert upload_run_metrics(folder, "mlflow", tracker) == (2, "there-1")
    second = {"train/loss": 1.0, "train/0_leader.leader": 1.0, "eval/loss": 1.5, "eval/f1": 0.5}
    assert tracker.calls[0][3] == "there-1"
    assert tracker.calls[1:] == [
        ("send", [(2, second), (3, {"train/loss": 0.5})]),
        ("end", "complete"),
    ]
    tracker = FakeTracker()
    assert upload_run_metrics(folder, "wandb", tracker)[0] == 3, "another tracker has nothing yet"
    assert upload_run_metrics(folder, "mlflow", FakeTracker())[0] == 0


def test_a_moved_run_keeps_its_id_and_a_copy_gets_a_new_one(tmp_path):
    run, moved, copy = (tmp_path / name for name in ("run", "moved", "copy"))
    run.mkdir()
    append(run, ("step", 1, {"loss": 2.0}))
    state(run, "complete")
    assert upload_run_metrics(run, "mlflow", FakeTracker())[0] == 1
    run.rename(moved)
    tracker = FakeTracker()
    assert upload_run_metrics(moved, "mlflow", tracker)[0] == 0
    shutil.copytree(moved, copy)
    assert [upload_run_metrics(copy, "mlflow", tracker)[0] for _ in range(2)] == [1, 0]
    assert [call[3] for call in tracker.calls if call[0] == "begin"] == ["there-1", None, "there-1"]


def test_another_server_gets_the_whole_run(tmp_path):
    append(tmp_path, ("step", 1, {"loss": 2.0}))
    state(tmp_path, "complete")
    tracker, counts = FakeTracker(), []
    renewed = "https://me:renewed@one"
    for tracker.server in (
        "https://me:secret@one",
        "https://me:secret@one/",
        renewed,
        "https://two",
    ):
        counts.append(upload_run_metrics(tmp_path, "mlflow", tracker)[0])
        assert "secret" not in (tmp_path / STATE_FILE).read_text()
    assert counts == [1, 0, 0, 1]


def test_missing_metrics_and_bad_upload_state_are_rejected(tmp_path):
    with pytest.raises(UsageError, match="no run with a metrics.jsonl"):
        upload_run_metrics(tmp_path, "mlflow", FakeTracker())
    append(tmp_path, ("step", 1, {"loss": 2.0}))
    (tmp_path / STATE_FILE).write_text('{"format": 99}')
    with pytest.raises(NewerFormatError):
        upload_run_metrics(tmp_path, "mlflow", FakeTracker())
    (tmp_path / STATE_FILE).write_text('{"mlflow": ')
    with pytest.raises(DataError, match=r"published.json: is damaged, so"):
        upload_run_metrics(tmp_path, "mlflow", FakeTracker())


class FailingTracker(FakeTracker):
    """A fake tracker that raises a realistic server error after `left` calls."""

    left = 0

    def answer(self):
        self.left -= 1
        if self.left < 0:
            raise RuntimeError("HTTP 503\nThe server is busy. Set `RETRIES=9` to wait longer.\n")

    def log_config(self, settings):
        self.answer()
        self.calls.append(("describe", len(settings)))

    def log_metrics(self, points):
        self.answer()
        super().log_metrics(points)


def sent_steps(tracker):
    return [step for name, *args in tracker.calls if name == "send" for step, _ in args[0]]


def test_the_upload_resumes_after_a_tracker_error(tmp_path, monkeypatch):
    monkeypatch.setattr(publishing, "_UPLOAD_STEPS", 2)
    append(tmp_path, *(("step", step, {"loss": 1.0}) for step in range(1, 8)))
    state(tmp_path, "complete")
    tracker = FailingTracker()
    for left in (0, 2, 0, 1, 9):
        tracker.left = left
        if left < 9:
            with pytest.raises(BackendError, match=r"^--to mlflow: Set `RETRIES=9` to wait longer"):
                upload_run_metrics(tmp_path, "mlflow", tracker)
        else:
            upload_run_metrics(tmp_path, "mlflow", tracker)
    known = [call[3] for call in tracker.calls if call[0] == "begin"]
    assert known == [None, "there-1", "there-1", "there-1", "there-1"]
    assert [call[0] for call in tracker.calls].count("describe") == 1
    assert sent_steps(tracker) == [1, 2, 3, 4, 5, 6, 7]


def test_a_tracker_that_replaces_history_gets_the_whole_run(tmp_path):
    append(tmp_path, ("step", 1, {"loss": 2.0}), ("step", 2, {"loss": 1.0}))
    state(tmp_path, "complete")
    tracker = FakeTracker()
    tracker.replaces_history = True
    for _ in range(2):
        upload_run_metrics(tmp_path, "wandb", tracker)
    assert sent_steps(tracker) == [1, 2, 1, 2]


@pytest.mark.parametrize(("mode", "starts_over"), [("online", False), ("offline", True)])
def test_wandb_offline_mode_is_read_from_the_client(mode, starts_over, monkeypatch):
    """Its mode may come from a variable or from `wandb offline`, so its client is asked."""
    session = SimpleNamespace(settings=SimpleNamespace(mode=mode))
    client = SimpleNamespace(Settings=dict, setup=lambda settings: session)
    monkeypatch.setitem(sys.modules, "wandb", client)
    assert connect_tracker("wandb", "", "mine").replaces_history is starts_over


def test_wandb_gets_neither_the_command_line_nor_the_git_remote(monkeypatch):
    given = {}
    session = SimpleNamespace(settings=SimpleNamespace(mode="online"))
    client = SimpleNamespace(Settings=given.update, setup=lambda settings: session)
    monkeypatch.setitem(sys.modules, "wandb", client)
    connect_tracker("wandb", "https://me:made-up@example.org", "mine")
    assert given["x_disable_meta"]
    assert given["disable_git"]


def test_following_a_run_retries_after_a_tracker_error(tmp_path):
    append(tmp_path, ("step", 1, {"loss": 2.0}), ("step", 2, {"loss": 1.0}))
    state(tmp_path, "running")
    tracker, lines = FailingTracker(), []
    with pytest.raises(BackendError):
        upload_until_run_ends(tmp_path, "mlflow", lambda: tracker, 0.001, lines.append)
    tracker.left = 2

    def log(text):
        lines.append(text)
        state(tmp_path, "complete")
        tracker.left = 1 if "again" in text else 0

    upload_until_run_ends(tmp_path, "mlflow", lambda: tracker, 0.001, log)
    assert lines[0] == lines[-1] == "1 steps sent"
    assert "RETRIES=9` to wait longer; tried again in 0.001 s" in lines[1]
    assert sent_steps(tracker) == [1, 2]


@pytest.mark.parametrize("follows", [False, True])
def test_a_delayed_loss_is_uploaded_once_at_the_steps_that_it_covers(tmp_path, follows):
    replicas = load_config(None, ['exchange={kind="none"}', 'sync=[{kind="average", every=4}]'])
    (tmp_path / "config.toml").write_text(config_to_toml(replicas.run))
    state(tmp_path, "running")
    tracker = FakeTracker()
    for line in [
        ("eval", 12, {"loss": 5.0}),
        ("eval", 24, {"loss": 4.0}),
        ("step", 32, {"loss": 3.0, "lr": 0.2, "loss_from_step": 1, "loss_to_step": 16}),
        ("eval", 36, {"loss": 2.0}),
        ("step", 48, {"loss": 1.0, "accuracy": 0.5, "loss_from_step": 17, "loss_to_step": 32}),
        ("eval", 48, {"loss": 0.5}),
    ]:
        append(tmp_path, line)
        if follows:
            upload_run_metrics(tmp_path, "wandb", tracker)
    assert sent_steps(tracker) == ([8, 12, 24] if follows else [])

    state(tmp_path, "complete")
    upload_run_metrics(tmp_path, "wandb", tracker)
    assert [point for call in tracker.calls if call[0] == "send" for point in call[1]] == [
        (8, {"train/loss": 3.0}),
        (12, {"eval/loss": 5.0}),
        (24, {"eval/loss": 4.0, "train/loss": 1.0, "train/accuracy": 0.5}),
        (32, {"train/lr": 0.2}),
        (36, {"eval/loss": 2.0}),
        (48, {"eval/loss": 0.5}),
    ]
