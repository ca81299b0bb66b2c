"""The matrix of guards by entry point: every test here runs with every entry point, on two ranks.

A new guard gets a test with the fixture `run`, and a new entry point a line in `ENTRY_POINTS`. The
two callbacks are tested where their library is installed.
"""

from __future__ import annotations

import json
import subprocess

import pytest
import torch
from safetensors.torch import load_file

import hpctrain
from hpctrain.runs.account.run_account import read_account
from hpctrain.runs.checkpoint import manifest
from hpctrain.runs.status import read_status
from hpctrain.transport.failure_detection.failure_reports import read_reports
from tests.faults.conftest import HPCTRAIN, HPCTRAIN_ON_JOB_CLOCK, ROOT
from tests.support.needs import framework_params
from tests.support.recorded import lines

CALLBACKS = framework_params("lightning", "transformers")
SCRIPTS = ["attach", "reconcile", "track", *CALLBACKS]
ENTRY_POINTS = ["train", *SCRIPTS]

CONFIG = """
[data]
kind = "entry_points:configured_data"
workers = {workers}
[model]
kind = "entry_points:Net"
[lr]
base = 0.1
[batch]
batch_global = 8
[train]
epochs = {epochs}
[checkpoint]
every_steps = 4
[watchdog]
heartbeat_s = 0.5
warn_s = 2
abort_s = {abort_s}
"""


class Run:
    """A run folder that entry_points.py trains through one entry point."""

    def __init__(self, jobs, entry_point):
        self.jobs, self.entry_point, self.folder = jobs, entry_point, jobs.folder / "run"

    def start(self, fault, **variables):
        """Launch it with a relative run folder; return the exit code and all output."""
        if self.entry_point == "train":
            config = CONFIG.format(
                workers=int(fault == "worker"),
                epochs=50 if fault == "nan" else 3,
                abort_s=20 if fault == "hang" else 0,
            )
            (self.jobs.folder / "run.toml").write_text(config)
            if fault == "hang":
                self.jobs.program = HPCTRAIN_ON_JOB_CLOCK
            argv = ["train", "run.toml", "--out", "run", "--resume", "auto"]
        else:
            script = str(ROOT / "tests/faults/entry_points.py")
            argv = ["run", "--ddp", "--out", "run", script, self.entry_point]
        home = str(self.jobs.folder)
        job = self.jobs.command(2, *argv, FAULT=fault, GUARDS_HOME=home, **variables)
        return job.wait(), job.text()

    @property
    def status(self):
        return read_status(self.folder)

    def exported_weight(self):
        done = subprocess.run([*HPCTRAIN, "export", self.folder], capture_output=True, text=True)
        assert (done.returncode, done.stderr) == (0, "")
        tensors = load_file(self.folder / "model.safetensors")
        return next(t for name, t in tensors.items() if name.endswith("linear.weight"))


@pytest.fixture(params=ENTRY_POINTS)
def run(request, jobs):
    return Run(jobs, request.param)


def test_a_killed_rank_ends_the_attempt_with_a_code_that_is_retried(run):
    code, output = run.start("kill")
    assert code not in (0, 70), output
    assert run.status.exit_code in (None, 71), output


def test_a_killed_data_worker_ends_the_attempt_with_a_code_that_is_retried(run):
    code, output = run.start("worker")
    assert (code, run.status.exit_code) == (71, 71), output


@pytest.mark.cross_product
@pytest.mark.parametrize(
    ("kind", "expected", "text"),
    [("error", 70, "KeyError: 'label'"), ("io", 71, "Input/output error"), ("device", 71, "ECC")],
)
def test_an_exception_is_reported_with_its_kind_and_step(run, kind, expected, text):
    reports, nodes = run.jobs.folder / "reports-1", run.jobs.folder / "nodes"
    code, output = run.start(kind, GUARDS_REPORTS=str(reports), HPCTRAIN_FAILED_NODES=str(nodes))
    assert (code, run.status.exit_code) == (expected, expected), output
    assert text in output
    (report,) = read_reports(reports)
    assert (report.kind, report.exit_code) == (kind, expected)
    assert report.step in (4, 5), "a configured run's model has one pass before its first step"
    assert text in report.traceback
    assert any(nodes.parent.glob("nodes.*")) == (kind == "device")


def test_a_stopped_rank_ends_the_attempt_with_a_code_that_is_retried(run):
    code, output = run.start("stop", HPCTRAIN_HEARTBEAT_TIMEOUT="10")
    assert (code, run.status.exit_code) == (71, 71), output
    assert "no heartbeat for 10 s from rank 1 (" in output


def test_a_live_rank_that_hangs_ends_the_attempt_at_the_users_limit(run):
    code, output = run.start("hang")
    assert (code, run.status.exit_code) == (71, 71), output
    assert "missing: rank 1 (" in output
    assert "at entry_points.py:" in output


def test_a_state_with_nan_replaces_no_checkpoint(run):
    code, output = run.start("nan")
    assert (code, run.status.state) == (70, "failed"), output
    assert "inf or NaN in the state" in output
    assert "unused" in output
    saved = manifest.list_checkpoints(run.folder / "checkpoints")
    assert saved
    for file in (file for folder in saved for file in folder.glob("*.safetensors")):
        with_nan = [name for name, tensor in load_file(file).items() if tensor.isnan().any()]
        assert set(with_nan) <= {"batch/times.steps"}  # where NaN means "not measured yet"


def test_a_run_with_harmless_oddities_completes_and_is_saved(run, monkeypatch):
    """One launch shows the guards that must not end a run, and the second one a finished run.

    Rank 0 is late until the watchdog has named it. The program changes its working directory, has
    -inf in a buffer, lets a GradScaler skip a step, stops early, and catches a SystemExit.
    """
    with monkeypatch.context() as patch:
        patch.delenv("WARM_START", raising=False)  # each entry point runs cold once, start to exit
        code, output = run.start("late")
    assert (code, run.status.state, run.status.step) == (0, "complete", 12), output
    assert "missing: rank 0 (" in output
    assert manifest.find_latest_checkpoint(run.folder / "checkpoints").step == 12
    assert "node-hours trained, in 1 attempt" in output
    account = read_account(run.folder)
    (attempt,) = account.attempts
    assert (attempt.end, attempt.last_step) == ("complete", 12)
    assert attempt.seconds["counted_steps"] > 1, "rank 0 was late within a step"
    assert attempt.seconds["checkpoints"] > 0
    assert account.step_shares["input"] > 0
    weight = run.exported_weight()
    if run.entry_point == "train":
        assert [line["step"] for line in lines(run.folder, "eval")] == [4, 8, 12]
    else:
        result = json.loads((run.jobs.folder / "result.json").read_text())
        torch.testing.assert_close(weight, torch.tensor(result["weight"]))
        rows = hpctrain.read(run.folder, each="step")
        scores = {row["step"]: row["score"] for row in rows if row["score"]}
        assert scores == {4: 1, 8: 2, 12: 3}

    for folder in (run.folder, *(path for path in run.folder.rglob("*") if path.is_dir())):
        (folder / ".DS_Store").write_bytes(b"\0\0\0\1Bud1")
        (folder / "notes.txt").write_text("looked at")
    code, output = run.start("late")
    assert (code, run.status.state, run.status.step) == (0, "complete", 12), output
    assert "is not used" not in output
    assert "new run" not in output
    assert torch.equal(run.exported_weight(), weight)


@pytest.mark.parametrize("entry_point", SCRIPTS)
def test_loaders_of_unequal_length_are_named_at_the_start(entry_point, jobs):
    """`hpctrain train` divides the data itself; test_data_agreement.py has unequal copies."""
    code, output = Run(jobs, entry_point).start("uneven")
    assert code == 2, output
    assert "warning: loader" in output
    assert "has 4 batches on rank 0 and 5 on rank 1" in output


@pytest.mark.parametrize("entry_point", CALLBACKS)
def test_attach_and_reconcile_are_refused_where_a_library_adds_ddp(entry_point, jobs):
    """Lightning adds it before `attach` is called, and the Trainer after `reconcile`."""
    code, output = Run(jobs, entry_point).start("attach")
    assert code == 2, output
    assert "the model is in DistributedDataParallel" in output
