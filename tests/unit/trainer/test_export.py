"""The model of a run, in plain PyTorch and under its own names."""

from __future__ import annotations

import errno
import json

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from hpctrain.analysis.evaluate_checkpoint import evaluate_checkpoint
from hpctrain.builders.data import load_datasets
from hpctrain.cli.main import run_command_line
from hpctrain.config.loader import load_config_from_dict
from hpctrain.data.spec import Spec
from hpctrain.errors import HpctrainError
from hpctrain.models.warm_start import load_initial_weights
from hpctrain.runs.checkpoint import tensor_writer
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.golden_run import MLP


class Tied(nn.Module):
    """Statistics that each rank has of its own, and one matrix under two names."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(64)
        self.encoder = nn.Linear(64, 10, bias=False)
        self.head = nn.Linear(64, 10, bias=False)
        self.head.weight = self.encoder.weight

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        normed = self.norm(inputs.flatten(1))
        return self.encoder(normed) + self.head(normed)


def tied(spec: Spec) -> nn.Module:
    return Tied()


def held_out_loss(model: nn.Module, tree) -> float:
    data = load_config_from_dict(tree).run.data
    (sets,) = run_threads(1, lambda comm: load_datasets(data, comm, 0))
    inputs, targets = sets.test.batch(np.arange(len(sets.test)), 0)
    with torch.no_grad():
        return nn.functional.cross_entropy(model.eval()(inputs.double()), targets).item()


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [False, True], ids=["one model", "replicas"])
def test_the_exported_model_has_the_loss_that_the_run_recorded(tmp_path, capsys, replicas):
    run = tmp_path / "run"
    tree = MLP | {"model": {"kind": f"{__name__}:tied"}, "lr": {"base": 0.01}}
    if replicas:
        tree |= {"exchange": {"kind": "none"}, "sync": [{"kind": "average", "every": 7}]}
    loaded = load_config_from_dict(tree)
    first, _ = run_threads(
        2, lambda comm: run_training(ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=run))
    )
    model = Tied().double()
    model.load_state_dict(load_file(run / "model.safetensors"), strict=True)
    assert held_out_loss(model, tree) == pytest.approx(first.results["loss"], rel=1e-12)

    modes = {(run / name).stat().st_mode for name in ("model.safetensors", "metrics.jsonl")}
    assert len(modes) == 1, "who may read the record may read the model"

    (checkpoint,) = (run / "checkpoints").iterdir()
    again = run_threads(2, lambda comm: evaluate_checkpoint(loaded, ProcessGroupInfo(comm), run))
    assert again[0].results == again[1].results
    for name, value in again[0].results.items():
        assert value == pytest.approx(first.results[name], rel=1e-12)
    assert (again[0].step, again[0].checkpoint) == (30, str(checkpoint))
    assert run_command_line(["export", str(checkpoint)]) == 0
    assert "load_state_dict" in capsys.readouterr().out
    again = load_file(run / f"model-{checkpoint.name}.safetensors")
    assert all(torch.equal(again[name], value) for name, value in model.state_dict().items())
    assert run_command_line(["export", str(run), str(checkpoint / "model.safetensors")]) == 2


def test_a_run_configured_for_two_ranks_can_be_evaluated_on_three(tmp_path, capsys, monkeypatch):
    tree = MLP | {
        "exchange": {"kind": "none"}, "sync": [{"kind": "gossip", "matrix": [[0.5, 0.5]] * 2}],
        "topology": {"groups": [[0], [1]]}, "train": {"epochs": 0.01},
        "batch": {"kind": "adabatch", "batch_global": 2, "batch_max": 8},
    }  # fmt: skip
    run, loaded = tmp_path / "run", load_config_from_dict(tree)
    first, _ = run_threads(
        2, lambda comm: run_training(ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=run))
    )
    three = lambda body: run_threads(3, lambda comm: body(ProcessGroupInfo(comm)))[0]  # noqa: E731
    monkeypatch.setattr("hpctrain.trainer.entrypoint.call_on_all_ranks", three)
    capsys.readouterr()
    assert run_command_line(["evaluate", str(run), "--json"]) == 0
    evaluation = json.loads(capsys.readouterr().out)["results"]
    assert evaluation["loss"] == pytest.approx(first.results["loss"], rel=1e-6)


def test_a_run_starts_from_the_model_of_another(tmp_path, capsys, monkeypatch):
    def train(folder: str, **model):
        tree = MLP | {"model": {"kind": "mlp", "widths": [24]} | model, "train": {"steps": 3}}
        loaded = load_config_from_dict(tree | {"lr": {"base": 1e-12}})
        options = TrainCommandOptions(out=tmp_path / folder, resume="auto")
        run_threads(2, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options))
        return load_file(tmp_path / folder / "model.safetensors")

    first = train("first")
    torch.save({f"module.{name}": value + 1.0 for name, value in first.items()}, tmp_path / "w.pt")
    second = train("second", start=str(tmp_path / "w.pt"))
    for name, value in first.items():
        torch.testing.assert_close(second[name], value + 1.0)
    assert "4 of 4 tensors" in capsys.readouterr().err
    (tmp_path / "w.pt").unlink()
    train("second", start=str(tmp_path / "w.pt"))  # continued, it does not need the file
    alone = lambda body: run_threads(1, lambda comm: body(ProcessGroupInfo(comm)))[0]  # noqa: E731
    monkeypatch.setattr("hpctrain.trainer.entrypoint.call_on_all_ranks", alone)
    assert run_command_line(["evaluate", str(tmp_path / "second")]) == 0


@pytest.mark.parametrize(
    ("content", "wrong"),
    [
        (None, "no such file"),
        (b"?", "cannot be read"),
        ({"epoch": 3}, "holds more than the weights"),
        ({"x": torch.ones(1)}, "has the name and shape"),
    ],
)
def test_weights_that_do_not_fit_are_refused(tmp_path, content, wrong):
    path = tmp_path / "w.pt"
    if isinstance(content, bytes):
        path.write_bytes(content)
    elif content is not None:
        torch.save(content, path)
    with pytest.raises(HpctrainError, match=wrong):
        load_initial_weights(nn.Linear(2, 2), path)


def test_missing_and_unexpected_weights_are_reported(tmp_path):
    torch.save({"weight": torch.ones(2, 2), "old": torch.ones(1)}, tmp_path / "w.pt")
    text = load_initial_weights(module := nn.Linear(2, 2), tmp_path / "w.pt")
    assert text.endswith("1 of 2 tensors; new: bias; not used: old")
    assert torch.equal(module.weight, torch.ones(2, 2))


def perceptron(width, classes=3):
    return nn.Sequential(nn.Linear(2, width), nn.BatchNorm1d(width), nn.Linear(width, classes))


def test_a_file_of_another_width_is_refused_although_a_bias_and_a_counter_match(tmp_path):
    torch.save(perceptron(4).state_dict(), tmp_path / "w.pt")
    with pytest.raises(HpctrainError, match="none of its weights"):
        load_initial_weights(perceptron(5), tmp_path / "w.pt")


@pytest.mark.parametrize(
    ("classes", "part", "count"),
    [(7, "", 7), (3, "0.", 2), (3, "bias", 3)],
    ids=["another head", "first layer", "only biases"],
)
def test_a_part_of_the_weights_is_enough_for_a_start(classes, part, count, tmp_path):
    saved = {name: t for name, t in perceptron(4, classes).state_dict().items() if part in name}
    torch.save(saved, tmp_path / "w.pt")
    assert f": {count} of 9 tensors" in load_initial_weights(perceptron(4), tmp_path / "w.pt")


@pytest.mark.parametrize("wrapper", ["", "module."])
def test_initial_weights_load_into_a_model_with_a_submodule_named_module(tmp_path, wrapper):
    """The names in the file may or may not have DDP's additional prefix."""
    module = nn.ModuleDict({"module": nn.Linear(2, 2)})
    torch.save({wrapper + n: t + 1 for n, t in module.state_dict().items()}, tmp_path / "w.pt")
    assert load_initial_weights(module, tmp_path / "w.pt").endswith("2 of 2 tensors")


def test_a_full_disk_at_the_export_does_not_fail_a_complete_run(tmp_path, monkeypatch, capsys):
    def open_on_full_disk(path, mode):
        if path.name.startswith("model"):
            raise OSError(errno.ENOSPC, "No space left on device")
        return path.open(mode)

    monkeypatch.setattr(tensor_writer, "open", open_on_full_disk, raising=False)
    tree = MLP | {"train": {"steps": 2}, "record": {"progress": "plain"}}
    options = TrainCommandOptions(out=tmp_path / "run")
    (outcome,) = run_threads(
        1, lambda comm: run_training(ProcessGroupInfo(comm), load_config_from_dict(tree), options)
    )
    assert outcome.complete
    assert "could not be written (No space left on device)" in capsys.readouterr().out
    assert run_command_line(["export", str(tmp_path / "run")]) == 73
