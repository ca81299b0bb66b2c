"""All ranks get the errors that rank 0 finds in `hpctrain.train`, and can train again."""

from __future__ import annotations

from pathlib import Path

import pytest

import hpctrain
from hpctrain.errors import ConfigError, DataError, UsageError, WriteError
from hpctrain.runs.metrics.run_logger import RunLogger
from hpctrain.runs.run_folder import RunFolder
from hpctrain.transport import mpi

pytestmark = [pytest.mark.ranks(2), pytest.mark.slow]

TREE = {
    "data": {"kind": "digits"},
    "model": {"kind": "mlp"},
    "lr": {"base": 0.1},
    "train": {"steps": 2},
}


@pytest.fixture
def folder(tmp_path):
    comm = mpi.start()
    yield Path(comm.broadcast_json(str(tmp_path)))
    comm.barrier()  # rank 0 removes it


def wrong_metric(outputs, targets):
    return 1.0


def failing_metric(outputs, targets):
    return {"ratio": 1 / 0}


def test_a_sweep_goes_on_after_each_error(folder, monkeypatch):
    def refuse(*_):
        raise WriteError("the disk is full")

    assert hpctrain.train(TREE, out=folder / "first").complete
    with pytest.raises(UsageError, match="complete"):
        hpctrain.train(TREE | {"lr": {"base": 0.123}}, out=folder / "first", resume="auto")
    (folder / "start.safetensors").write_text("damaged")
    start = {"kind": "mlp", "start": str(folder / "start.safetensors")}
    with pytest.raises(DataError, match=r"start\.safetensors"):
        hpctrain.train(TREE | {"model": start}, out=folder / "start")
    for metric, kind in ((wrong_metric, ConfigError), (failing_metric, ZeroDivisionError)):
        with pytest.raises(kind):
            hpctrain.train(TREE | {"evaluate": {"metrics": metric}}, out=folder / metric.__name__)
    for owner, method in ((RunFolder, "write_startup_files"), (RunLogger, "close")):
        with monkeypatch.context() as patch:
            patch.setattr(owner, method, refuse)
            with pytest.raises(WriteError, match="the disk is full"):
                hpctrain.train(TREE, out=folder / method)
    assert hpctrain.train(TREE, out=folder / "last").complete
