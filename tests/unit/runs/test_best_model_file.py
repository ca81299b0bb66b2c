"""The best model reaches the disk, even if the disk is full when it is found."""

from __future__ import annotations

import errno
import os
import sys
import types

import pytest
from safetensors.torch import load_file

from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import WriteError
from hpctrain.runs.metrics import run_logger
from hpctrain.runs.status import read_status
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.recorded import lines

pytestmark = pytest.mark.slow


@pytest.fixture
def disk(monkeypatch):
    """Takes no best model while `free` is False; evaluations get worse from the first one on."""
    fake_disk, write = types.SimpleNamespace(free=True, tries=0), run_logger.write_model_safetensors

    def write_where_free(tensors, out):
        fake_disk.tries += 1
        if not fake_disk.free:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        write(tensors, out)

    users = types.ModuleType("users")
    users.worse = lambda outputs, targets: {"score": -outputs.norm().item()}
    monkeypatch.setitem(sys.modules, "users", users)
    monkeypatch.setattr(run_logger, "write_model_safetensors", write_where_free)
    return fake_disk


def train(folder, resume="never", **checkpoint):
    tree = {
        "data": {"kind": "digits"}, "model": {"kind": "logistic"}, "lr": {"base": 0.1},
        "batch": {"batch_global": 64}, "train": {"steps": 12}, "record": {"progress": "none"},
        "checkpoint": checkpoint,
        "evaluate": {
            "every_epochs": 0, "every_steps": 3, "metrics": "users:worse", "keep_best": "+score",
        },
    }  # fmt: skip
    options = TrainCommandOptions(out=folder, resume=resume)
    try:
        run_threads(
            1,
            lambda comm: run_training(ProcessGroupInfo(comm), load_config_from_dict(tree), options),
        )
    except RankError as error:
        raise error.__cause__ from None
    return load_file(folder / "best.safetensors")


def test_the_best_model_is_written_again_after_a_full_disk(disk, tmp_path, monkeypatch):
    expected = train(tmp_path / "whole")
    assert lines(tmp_path / "whole", "eval")[-1]["best_step"] == 3
    keep = run_logger.RunLogger.save_best_model

    def keep_on_a_full_disk(self, tensors):
        disk.free = False
        keep(self, tensors)
        self._writer.wait_for_tasks()
        disk.free = True

    monkeypatch.setattr(run_logger.RunLogger, "save_best_model", keep_on_a_full_disk)
    disk.tries = 0
    outcome = train(tmp_path / "full")
    assert disk.tries == 2
    assert all(outcome[name].equal(tensor) for name, tensor in expected.items())


def test_no_checkpoint_is_committed_while_the_best_model_is_unwritten(disk, tmp_path):
    """Otherwise a run that resumes from it would have lost that model."""
    expected = train(tmp_path / "whole")
    disk.free = False
    with pytest.raises(WriteError, match="No space left on device"):
        train(tmp_path / "full", every_steps=4)
    assert not list((tmp_path / "full/checkpoints").glob("step-*"))
    disk.free = True
    outcome = train(tmp_path / "full", "auto", every_steps=4)
    assert all(outcome[name].equal(tensor) for name, tensor in expected.items())


def test_a_run_whose_best_model_is_not_on_disk_is_not_complete(disk, tmp_path):
    disk.free = False
    with pytest.raises(WriteError, match=r"best\.safetensors is not written: No space left"):
        train(tmp_path / "full", at_end=False)
    assert read_status(tmp_path / "full").state == "failed"
