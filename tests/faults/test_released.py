"""Runs, custom loops and commands of earlier releases still work under a launcher."""

from __future__ import annotations

import json
import os
import shutil
import sys

import pytest

from tests.faults.conftest import ROOT, Jobs
from tests.released import first_step, restored
from tests.released.arithmetic import rounds_alike
from tests.support.recorded import losses
from tests.support.stored_runs import RELEASED, stored_path


def test_a_released_run_resumes_without_horovod(jobs: Jobs):
    run = shutil.copytree(stored_path("0.1.0/dense-adamw"), jobs.folder / "run")
    assert 'dense_backend = "horovod"' in (run / "config.toml").read_text()
    absent = jobs.folder / "absent" / "horovod"
    absent.mkdir(parents=True)
    (absent / "__init__.py").write_text('raise ImportError("planted: no Horovod here")\n')
    path = os.pathsep.join([str(absent.parent), str(ROOT)])
    job = jobs.command(2, "train", "--out", str(run), "--resume", "auto", PYTHONPATH=path)
    assert job.wait() == 0, job.text()
    assert json.loads((run / "env.json").read_text())["exchange"].startswith("mpi")
    saved = json.loads((RELEASED / "0.1.0/expected.json").read_text())["runs"]["dense-adamw"][
        "losses"
    ]["2"]
    actual = losses(run)
    expected = {step: saved[f"step {step}"] for step in range(11, 21)}
    assert {step: actual[step] for step in expected} == pytest.approx(expected, rel=1e-9, abs=0)


def test_a_released_custom_loop_with_topk_takes_the_same_first_step(jobs: Jobs):
    name = "0.1.0-3dc830d/own-topk"
    run = shutil.copytree(stored_path(name), jobs.folder / "run")
    shutil.copy(RELEASED / "0.1.0-3dc830d/own.py.txt", jobs.folder / "own.py")
    job = jobs.command(2, "run", "--out", str(run), first_step.__file__, "own.py", "topk")
    assert job.wait() == 0, job.text()
    first_step.assert_same_first_step(first_step.read_script_recording(jobs.folder), name)


def test_a_released_custom_loop_resumes_in_the_middle_of_an_epoch(jobs: Jobs):
    run = shutil.copytree(stored_path("0.1.0-3dc830d/own-dense"), jobs.folder / "run")
    script = shutil.copy(RELEASED / "0.1.0-3dc830d/own.py.txt", jobs.folder / "own.py")
    started = [sys.executable, restored.__file__, str(script), "dense"]
    job = jobs.command(2, "run", "--out", str(run), "--", *started)
    assert job.wait() == 0, job.text()
    restored.assert_restored(restored.read_script_recording(jobs.folder), "0.1.0-3dc830d/own-dense")
    actual = [line.split()[1] for line in job.text().splitlines() if line.startswith("loss")]
    expected = json.loads((RELEASED / "0.1.0-3dc830d/expected.json").read_text())
    reference = expected["own"]["own-dense"]["losses"]
    if rounds_alike(expected):
        assert actual == reference
    else:  # another processor or torch
        values = [float.fromhex(loss) for loss in reference]
        assert [float.fromhex(loss) for loss in actual] == pytest.approx(values, rel=1e-3)
