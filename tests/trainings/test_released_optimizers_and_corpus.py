"""Configured runs that 0.13.0 stopped resume: top-k with Muon and NAdam, and a tokenized corpus.

`make.py.txt` in the release's folder made them.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.released.arithmetic import hash_weights, rounds_alike
from tests.released.restored import NOTICE, assert_restored, record_restored
from tests.support.recorded import lines, losses
from tests.support.stored_runs import RELEASED, stored_path

RELEASE = "0.13.0"
EXPECTED = json.loads((RELEASED / RELEASE / "expected.json").read_text())


@pytest.fixture
def run(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of the stored run, in a working directory that has copies of its inputs."""
    work = shutil.copytree(stored_path(RELEASE) / "inputs", tmp_path / "work")
    monkeypatch.chdir(work)
    monkeypatch.setattr("os.fsync", lambda _: None)
    return shutil.copytree(stored_path(RELEASE) / name, work / "run")


@pytest.mark.parametrize("file", ["original", "stored"])
@pytest.mark.parametrize("name", EXPECTED["runs"])
def test_a_configured_run_resumes_exactly(name, file, run, capsys):
    stored = EXPECTED["runs"][name]
    config = load_config(Path(f"{name}.toml") if file == "original" else run / "config.toml")
    options = TrainCommandOptions(out=run, resume="auto")
    with record_restored() as restored:
        run_threads(
            len(stored["nodes"]),
            lambda comm: run_training(ProcessGroupInfo(comm), config, options),
            node_of=stored["nodes"],
            only_waits=True,
        )
    assert_restored(restored, f"{RELEASE}/{name}")
    assert NOTICE not in capsys.readouterr().err

    trained = [loss for step, loss in losses(run).items() if step > stored["stopped"]]
    held_out = [line["loss"] for line in lines(run, "eval") if line["step"] > stored["stopped"]]
    # After two steps, top-k's selections depend on the processor's rounding.
    later_tolerance = 5e-2 if name.startswith("topk") else 1e-3
    assert trained[:2] == pytest.approx(stored["losses"][:2], rel=1e-3)
    assert trained == pytest.approx(stored["losses"], rel=later_tolerance)
    assert held_out == pytest.approx(stored["held_out"], rel=later_tolerance)
    if rounds_alike(EXPECTED):
        assert (trained, held_out) == (stored["losses"], stored["held_out"])
        assert hash_weights(run) == stored["weights"]


@pytest.mark.parametrize("name", [*EXPECTED["runs"], "variables", "lightning", "transformers"])
def test_a_stopped_run_is_exported(name, run, capsys):
    assert run_command_line(["export", str(run)]) == 0, capsys.readouterr()
    assert (run / "model.safetensors").is_file()
