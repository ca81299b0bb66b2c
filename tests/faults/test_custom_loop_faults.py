"""A custom training loop under mpirun: it stops, resumes bitwise, and fails on all ranks."""

from __future__ import annotations

import sys
import time

import pytest

from hpctrain.errors import EXIT_STOPPED
from hpctrain.launch.job_monitor import stop_run
from hpctrain.runs import status_text
from hpctrain.runs.status import read_status
from tests.faults.conftest import HANGS_S

SCRIPT = """
import os, time, torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
import hpctrain

torch.manual_seed(0)
inputs = torch.randn(400, 8)
loader = DataLoader(TensorDataset(inputs, inputs.sum(1, keepdim=True)), 20, shuffle=True)
model = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.3), nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
loader = hpctrain.share(loader)
sync = hpctrain.attach(model, optimizer)
sync.track(loader=loader)
for _epoch in sync.epochs(4):
    for x, y in loader:
        optimizer.zero_grad()
        (model(x) - y).square().mean().backward()
        optimizer.step()
        time.sleep(float(os.environ["PAUSE"]))
if hpctrain.rank() == 0:
    print("weights", model[0].weight.tolist())
"""


def test_a_stopped_script_resumes_to_the_same_weights(start_ranks, run_ranks, tmp_path):
    script, parts = tmp_path / "train.py", tmp_path / "parts"
    script.write_text(SCRIPT)
    uninterrupted = run_ranks(
        2, script, env={"HPCTRAIN_OUT": str(tmp_path / "whole"), "PAUSE": "0"}
    )
    assert uninterrupted.returncode == 0, uninterrupted.stderr
    argv = ("-m", "hpctrain", "run", "--out", parts, "--", sys.executable, script)
    first = start_ranks(2, *argv, env={"PAUSE": "0.1"})
    while first.poll() is None and not read_status(parts):
        time.sleep(0.1)
    (parts / "STOP").touch()
    _, output = first.communicate(timeout=HANGS_S)
    assert first.returncode == EXIT_STOPPED, output
    assert 0 < read_status(parts).step < 80
    assert "the same command resumes" in output
    second = run_ranks(2, *argv, env={"PAUSE": "0"})
    assert second.stdout == uninterrupted.stdout
    assert read_status(parts).state == "complete"


ALONE = """
import sys, torch, hpctrain
model = torch.nn.Linear(2, 1)
sync = hpctrain.attach(model, torch.optim.SGD(model.parameters(), lr=0.1))
for step in range(10**9):
    if step == 5 and sync.rank == 1:
        sys.exit(3)
    model(torch.ones(1, 2)).sum().backward()
"""


@pytest.mark.usefixtures("short_exit_timeout")
def test_a_rank_that_leaves_with_an_error_ends_all(run_ranks):
    done = run_ranks(2, "-c", ALONE)
    assert done.returncode == 3, done.stderr
    assert "exits with code 3 while other ranks continue" in done.stderr


@pytest.mark.parametrize(
    ("which", "does", "code", "output"),
    [
        ("sync.rank == 1", "raise SystemExit('no more data')", 1, "rank 1: exits with code 1"),
        ("sync.rank == 1", "[][3]", 70, "rank 1: IndexError: list index out of range"),
        ("True", "raise SystemExit(3)", 3, ""),
    ],
)
def test_an_exit_inside_the_training_loop_marks_the_run_as_failed(
    which, does, code, output, run_ranks, tmp_path, request
):
    """This holds for any rank, and for `raise SystemExit`, which calls no exception hook."""
    if "exits with code" in output:
        request.getfixturevalue("short_exit_timeout")
    script, run = tmp_path / "train.py", tmp_path / "run"
    ends = f"        if _epoch == 1 and {which}: {does}\n        optimizer.zero_grad()"
    script.write_text(SCRIPT.replace("        optimizer.zero_grad()", ends))
    done = run_ranks(2, script, env={"HPCTRAIN_OUT": str(run), "PAUSE": "0"})
    result = read_status(run)
    assert (done.returncode, result.exit_code, result.state) == (code, code, "failed"), done.stderr
    assert output in status_text.format_status(run)


FOLDS = """
import os, time, torch, hpctrain

def read_sample_for_ever():
    time.sleep(3600)

for fold in range(2):
    model = torch.nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with hpctrain.attach(model, optimizer, warn_s=1) as sync:
        sync.track(out=f"fold{fold}")
        for step in sync.steps(3):
            if (fold, step, hpctrain.rank()) == (1, 2, 1) and os.environ["HANGS"]:
                read_sample_for_ever()
            optimizer.zero_grad()
            model(torch.ones(2, 3)).sum().backward()
            optimizer.step()
"""


def test_a_hung_second_training_logs_its_stack_and_is_forced_to_stop(
    start_ranks, run_ranks, tmp_path
):
    script, run = tmp_path / "folds.py", tmp_path / "run"
    script.write_text(FOLDS)
    argv, second = ("-m", "hpctrain", "run", "--out", run, script), run / "training-fold1"
    job, log = start_ranks(2, *argv, env={"HANGS": "1"}), second / "logs/rank-00001.log"
    deadline_s = time.monotonic() + HANGS_S
    while not (log.exists() and "read_sample_for_ever" in log.read_text()):
        assert job.poll() is None
        assert time.monotonic() < deadline_s
        time.sleep(0.2)
    assert "asked to end at once" in stop_run(run, force=True)
    _, output = job.communicate(timeout=HANGS_S)
    assert "ended by hpctrain stop --force" in output
    assert (read_status(run).state, read_status(second).exit_code) == ("complete", EXIT_STOPPED)
    assert run_ranks(2, *argv, env={"HANGS": ""}).returncode == 0
    assert (read_status(second).state, read_status(second).step) == ("complete", 3)
