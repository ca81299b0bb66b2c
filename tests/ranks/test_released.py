"""A run of commit 33bdb2e resumes under MPI."""

from __future__ import annotations

import json
import shutil

import pytest

from hpctrain.config.loader import load_config
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from tests.support.recorded import losses
from tests.support.stored_runs import RELEASED, stored_path

pytestmark = pytest.mark.slow


def test_a_released_run_resumes_with_equal_losses(comm, rank_tmp_path):
    run = rank_tmp_path / "run"
    if comm.rank == 0:
        shutil.copytree(stored_path("0.1.0/dense-adamw"), run)
    comm.barrier()
    run_training(
        ProcessGroupInfo(comm),
        load_config(run / "config.toml"),
        TrainCommandOptions(out=run, resume="auto"),
    )
    comm.barrier()
    released = json.loads((RELEASED / "0.1.0/expected.json").read_text())["runs"]["dense-adamw"]
    expected = released["losses"]["2"]
    actual = {
        f"step {step}": loss for step, loss in losses(run).items() if step > released["stopped"]
    }
    assert actual == pytest.approx({key: expected[key] for key in actual}, rel=1e-9, abs=0)
    assert len(actual) == 10
