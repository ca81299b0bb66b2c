"""`export` and `evaluate` take the best model with --best."""

import json

import pytest
import torch
from safetensors.torch import load_file

from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.golden_run import MLP

pytestmark = pytest.mark.slow


def untrained(outputs, targets):
    """A score that falls in training, so that the first model stays the best."""
    return {"doubt": torch.nn.functional.cross_entropy(outputs, targets).item()}


def on_two_ranks(body):
    return run_threads(2, lambda comm: body(ProcessGroupInfo(comm)))[0]


def test_the_best_model_is_exported_and_evaluated(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("hpctrain.trainer.entrypoint.call_on_all_ranks", on_two_ranks)
    run = tmp_path / "run"
    evaluate = {"every_steps": 5, "metrics": f"{__name__}:untrained", "keep_best": "+doubt"}
    loaded = load_config_from_dict(MLP | {"evaluate": evaluate})
    last = on_two_ranks(lambda world: run_training(world, loaded, TrainCommandOptions(out=run)))
    rows = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    first = next(row for row in rows if row["kind"] == "eval")
    assert first["loss"] > last.results["loss"]

    capsys.readouterr()
    assert run_command_line(["evaluate", str(run), "--best", "--json"]) == 0
    evaluation = json.loads(capsys.readouterr().out)
    assert evaluation["step"] == 5
    assert evaluation["results"]["loss"] == pytest.approx(first["loss"], rel=1e-5)

    final = (run / "model.safetensors").read_bytes()
    assert run_command_line(["export", str(run), "--best"]) == 0
    assert "the best model after step 5" in capsys.readouterr().out
    exported = load_file(run / "model-best.safetensors")
    torch.testing.assert_close(exported, load_file(run / "best.safetensors"), rtol=0, atol=0)
    assert run_command_line(["export", str(run), str(run / "model.safetensors"), "--best"]) == 2
    assert (run / "model.safetensors").read_bytes() == final

    checkpoint = next((run / "checkpoints").iterdir())
    assert run_command_line(["export", str(checkpoint), "--best"]) == 2
    (run / "best.safetensors").unlink()
    assert run_command_line(["export", str(run), "--best"]) == 2
