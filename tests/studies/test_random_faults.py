"""The fault benchmark runs the README's script, causes its faults, and judges strictly."""

from __future__ import annotations

import json
import runpy
import shutil
from types import SimpleNamespace

import pytest

from benchmarks.faults import random_faults
from benchmarks.faults.harness import readme_script, runner
from benchmarks.faults.harness.fault_injection import FAULTS
from benchmarks.faults.harness.trial import HERE

GOOD = {
    "state": "COMPLETED", "complete": True, "attempts": 2, "requeues": 0, "identical": True,
    "resumed_after": 30, "attempts_on_node": 2,
    "traceback_in_status": True, "steps_repeated": 3, "cause_in_log": True, "cause_in_status": True,
    "starts": 2, "message": "not restarted: an out-of-memory error recurred",
}  # fmt: skip


@pytest.mark.parametrize("name", FAULTS)
def test_the_edits_of_a_fault_fit_the_readme_script(name):
    compile(readme_script.edited_example(*FAULTS[name].edits), "train.py", "exec")


def test_an_edit_that_does_not_fit_is_refused():
    with pytest.raises(ValueError, match="0 times"):
        readme_script.edited_example(("batch_size=33", "batch_size=1"))


@pytest.mark.parametrize(
    ("kind", "expected"),
    [("gpu error", [40, None, None]), ("broken gpu", [40, 31, None]), ("bug", [40, 40, 40])],
)
def test_an_injected_fault_recurs_only_where_its_cause_persists(
    kind, expected, tmp_path, monkeypatch
):
    settings = {"folder": str(tmp_path), "checkpoint_s": 1, "faults": [[kind, 0.4]]}
    settings["checkpoints"] = str(tmp_path)
    (tmp_path / "probe.json").write_text(json.dumps(settings))
    probe = shutil.copy(HERE / "probe.py", tmp_path)
    monkeypatch.setattr("torch.distributed.is_initialized", lambda: True)
    monkeypatch.setattr("torch.distributed.get_rank", lambda: 1)

    def failing_step(node):
        monkeypatch.setattr("socket.gethostname", lambda: node)
        fail = runpy.run_path(probe)["fail"]
        for done in range(30, 100):
            try:
                fail(SimpleNamespace(last_epoch=done, T_max=100))
            except (RuntimeError, IndexError):
                return done + 1
        return None

    assert [failing_step(node) for node in ("node2", "node2", "node3")] == expected


def test_attempts_are_counted():
    log = """job 0.head: attempt 1, Thu Jan  1 00:01:40 UTC 1970
job 0.head: attempt 1 ended with 137, Thu Jan  1 00:01:55 UTC 1970
job 0.head: attempt 2, Thu Jan  1 00:01:56 UTC 1970
job 0.head: attempt 2 ended with 0, Thu Jan  1 00:02:10 UTC 1970
"""
    rows = [(1, 108.5, 105), (2, 109, 105), (2, 125, 121), (3, 126, 121)]
    steps = [{"step": step, "time": time, "started": started} for step, time, started in rows]
    assert runner.summarize_attempts(log, steps) == {
        "attempts": 2, "exit_codes": [137, 0], "starts": 2, "steps_repeated": 1,
        "resumed_after": 1,
    }  # fmt: skip


@pytest.mark.parametrize(
    ("name", "change", "missed"),
    [
        ("GPU error", {}, []),
        ("GPU error", {"error": "no cluster"}, ["a valid trial"]),
        ("GPU error", {"state": "FAILED"}, ["completion"]),
        ("GPU error", {"identical": False}, ["identical weights"]),
        ("GPU error", {"attempts": 1}, ["a second attempt"]),
        ("GPU error", {"resumed_after": 0}, ["a resume"]),
        ("GPU error", {"requeues": 1}, ["no requeue"]),
        ("preempted", {"requeues": 1}, []),
        ("broken GPU", {"attempts_on_node": 3}, ["at most two attempts on the node"]),
        ("broken GPU, --min-nodes 3", {"identical": False}, []),
        ("one NaN", {"cause_in_log": False}, ["the cause in the log"]),
        ("silent evaluation", {}, ["no restart"]),
        ("model never fits", {"state": "FAILED"}, []),
        ("model never fits", {"state": "FAILED", "attempts": 3}, ["at most two attempts"]),
        ("model never fits", {"cause_in_status": False}, ["a failed job", "the cause in status"]),
        ("learning rate diverges", {"state": "FAILED"}, ["the cause in the message"]),
        ("bug", {}, ["a failed job"]),
        ("bug", {"state": "FAILED", "attempts": 3}, ["two attempts"]),
        ("bug", {"state": "FAILED", "traceback_in_status": False}, ["the traceback"]),
    ],
)
def test_the_targets_that_a_trial_misses_are_listed(name, change, missed):
    assert random_faults.missed_targets(GOOD | {"fault": name} | change) == missed


def test_a_repeated_trial_does_not_hide_the_failed_one():
    good = GOOD | {"fault": "GPU error", "missed": []}
    failed = good | {"identical": False, "missed": ["identical weights"]}
    (table,) = random_faults.format_tables([failed, good])
    assert table.splitlines()[2:] == [
        "| GPU error | COMPLETED | 2 | 0 | 3 | no | identical weights |",
        "| GPU error | COMPLETED | 2 | 0 | 3 | yes |  |",
    ]
