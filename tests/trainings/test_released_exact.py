"""Runs that 0.11.0 stopped resume bitwise, on a processor that rounds as that release's did.

`make.py.txt` in the release's folder made them.
"""

from __future__ import annotations

import json
import runpy
import shutil
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest

import hpctrain
from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.released import first_step
from tests.released.arithmetic import hash_weights, rounds_alike
from tests.released.restored import NOTICE, assert_restored, record_restored
from tests.support.recorded import lines
from tests.support.stored_runs import RELEASED, stored_path

pytestmark = pytest.mark.filterwarnings("ignore:fan_in_fan_out")  # peft corrects it for GPT-2

RELEASE = RELEASED / "0.11.0"
EXPECTED = json.loads((RELEASE / "expected.json").read_text())
NEEDS = {
    "lora": ("transformers", "peft"),
    "image-model": ("transformers", "PIL"),
    "shifted-times": ("xarray", "netCDF4"),
}
RUNS = [
    pytest.param(name, marks=[pytest.mark.frameworks(*NEEDS[name])] if name in NEEDS else [])
    for name in EXPECTED["runs"]
]


@pytest.fixture
def run(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of the stored run, in a working directory that has copies of its inputs."""
    work = shutil.copytree(stored_path(RELEASE.name) / "inputs", tmp_path / "work")
    monkeypatch.chdir(work)
    return shutil.copytree(stored_path(RELEASE.name) / name, work / "run")


@pytest.mark.parametrize("file", ["original", "stored"])
@pytest.mark.parametrize("name", RUNS)
def test_a_configured_run_resumes_exactly(name, file, run, capsys):
    expected = EXPECTED["runs"][name]
    # The release summed this small validation set in one batch. The default batch is now smaller.
    overrides = ["evaluate.batch=1000"] if name == "lora" else []
    path = Path(f"{name}.toml") if file == "original" else run / "config.toml"
    config = load_config(path, overrides)
    options = TrainCommandOptions(out=run, resume="auto")
    has_topk = "topk" in name
    with (
        record_restored() as restored,
        first_step.record_first_step() if has_topk else nullcontext() as recording,
    ):
        outcomes = run_threads(
            expected["ranks"],
            lambda comm: run_training(ProcessGroupInfo(comm), config, options),
            node_of=range(expected["ranks"]),
        )
    assert all(outcome.complete for outcome in outcomes)
    assert_restored(restored, f"{RELEASE.name}/{name}")
    assert NOTICE not in capsys.readouterr().err
    first_line = next(line for line in lines(run) if line["attempt"] == 2)
    assert first_line["step"] == expected["stopped"] + 1
    resumed = [line for line in lines(run, "eval") if line["step"] > expected["stopped"]]
    losses = {f"eval {line['step']}": line["loss"] for line in resumed}

    if has_topk:  # other rounding changes its later selections
        first_step.assert_same_first_step(recording, f"{RELEASE.name}/{name}")
    else:
        assert losses == pytest.approx(expected["losses"], rel=1e-2)
    if rounds_alike(EXPECTED):
        assert losses == expected["losses"]
        assert hash_weights(run) == expected["weights"]


@pytest.mark.parametrize("name", EXPECTED["scripts"])
def test_a_script_resumes_exactly(name, run, capsys):
    expected = EXPECTED["scripts"][name]["losses"]
    train = runpy.run_path(str(RELEASE / "script.py.txt"))["train"]
    with record_restored() as restored, first_step.record_first_script_step() as recording:
        losses, *_ = run_threads(4, lambda comm: train(comm, run), node_of=range(4))
    assert_restored(restored, f"{RELEASE.name}/{name}")
    assert NOTICE not in capsys.readouterr().err
    assert len(losses) == len(expected)
    first_step.assert_same_first_step(recording, f"{RELEASE.name}/{name}")
    if rounds_alike(EXPECTED):
        assert losses == expected


@pytest.mark.parametrize("name", [*RUNS, *EXPECTED["scripts"]])
def test_a_stopped_run_is_exported(name, run, capsys):
    assert run_command_line(["export", str(run)]) == 0, capsys.readouterr()
    assert (run / "model.safetensors").is_file()


@pytest.mark.frameworks("xarray", "netCDF4")
@pytest.mark.parametrize("name", ["shifted-times"])
def test_a_run_on_shifted_times_predicts(name, run):
    forecast = hpctrain.predict(run, "wind.nc")
    assert list(forecast.shape) == EXPECTED["forecast"]["shape"]
    np.testing.assert_allclose(forecast[0].ravel(), EXPECTED["forecast"]["first"], atol=1e-4)
