"""Custom validation metrics, keeping the best model, and early stopping."""

from __future__ import annotations

import sys
import types
from typing import NamedTuple

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.utils.rnn import pad_sequence

from hpctrain.config.loader import load_config_from_dict
from hpctrain.config_base import Evaluate
from hpctrain.errors import ConfigError
from hpctrain.trainer.early_stopping import EarlyStopping
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.failure_detection.watchdog import Watchdog
from hpctrain.transport.threads import RankError, run_threads
from tests.support.recorded import lines

pytestmark = pytest.mark.slow


def scores(outputs, targets):
    """No mean over samples: the rank correlation of neighbours, and the worst class."""
    right = outputs.argmax(1) == targets
    worst = min(right[targets == label].double().mean().item() for label in range(10))
    return {"worst": worst, "order": (outputs[1:, 0] - outputs[:-1, 0]).sum().item()}


class Prediction(NamedTuple):
    tags: torch.Tensor
    slopes: torch.Tensor


class Tagger(nn.Linear):
    """Its `predict` differentiates, and returns a class of its own."""

    def predict(self, inputs, targets):
        inputs = inputs.clone().requires_grad_()
        tags = self(inputs)
        return Prediction(tags, torch.autograd.grad(tags.sum(), inputs)[0])


def padded(items):
    rows, tags = zip(*items, strict=True)
    return pad_sequence(rows, True), pad_sequence(tags, True, -1)


def tagged(outputs, targets):
    counts = targets.numpy() >= 0
    right = (outputs.tags.numpy().argmax(2) == targets.numpy())[counts]
    return {"right": right.mean(), "tags": counts.sum(), "slope": abs(outputs.slopes).max()}


@pytest.fixture(autouse=True)
def module(monkeypatch):
    user_module = types.ModuleType("users")
    user_module.scores, user_module.text = scores, lambda outputs, targets: "good"
    user_module.tagger, user_module.padded, user_module.tagged = (
        lambda spec: Tagger(2, 3),
        padded,
        tagged,
    )
    user_module.filled = lambda items: tuple(part.clamp(min=0) for part in padded(items))
    user_module.rows = lambda: [
        (torch.rand(1 + n % 7, 2), torch.arange(1 + n % 7) % 3) for n in range(30)
    ]
    user_module.endless = lambda outputs, targets: {"endless": float("inf")}
    user_module.cost = lambda *pair: {"cost": nn.functional.cross_entropy(*pair).item()}
    user_module.mae = lambda outputs, targets: {"mae": 1.0}
    monkeypatch.setitem(sys.modules, "users", user_module)


def train(folder, ranks=1, steps=40, resume="never", lr=0.2, tables=None, **evaluate):
    tree = {
        "data": {"kind": "digits"}, "model": {"kind": "mlp", "widths": [16]}, "lr": {"base": lr},
        "batch": {"batch_global": 64}, "train": {"steps": steps, "dtype": "float64"},
        "evaluate": {"every_epochs": 0, "every_steps": 5} | evaluate,
        "record": {"progress": "none"},
    } | (tables or {})  # fmt: skip
    loaded = load_config_from_dict(tree)
    outcomes = run_threads(
        ranks,
        lambda comm: run_training(
            ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=folder, resume=resume)
        ),
        only_waits=True,
    )
    return outcomes[0], lines(folder, "eval")


def test_metrics_do_not_depend_on_the_number_of_ranks(tmp_path, monkeypatch):
    beats = []
    monkeypatch.setattr(Watchdog, "mark_progress", lambda self, *place: beats.append(place))
    keys = {"metrics": "users:scores", "batch": 100}
    metrics = [train(tmp_path / str(n), n, 10, **keys)[0].results for n in (1, 3)]
    assert beats.count((10, "evaluate")) == 4 + 3 * 2, "each batch is read once"
    assert set(metrics[0]) == {"loss", "accuracy", "worst", "order"}
    assert metrics[1] == pytest.approx(metrics[0], rel=1e-9)


def test_custom_metrics_accept_padded_half_precision_predictions(tmp_path):
    """Sequences of unequal length, in half precision, in a class of the user's."""
    data = {"kind": "users:rows", "collate": "users:padded", "task": "language"}
    tables = {
        "data": data | {"n_outputs": 3, "ignore_index": -1}, "model": {"kind": "users:tagger"},
        "train": {"steps": 1, "device": "cpu", "precision": "bfloat16"},
    }  # fmt: skip
    keys = {"tables": tables, "metrics": "users:tagged", "batch": 2}
    metrics = [train(tmp_path / str(n), n, lr=1e-9, **keys)[0].results for n in (1, 2)]
    assert metrics[1] == pytest.approx(metrics[0], rel=1e-2)
    assert metrics[0]["slope"] > 0
    tables["data"] = data | {"n_outputs": 3, "collate": "users:filled"}
    with pytest.raises(RankError, match="differs in length between batches; give it a method"):
        train(tmp_path / "unequal", 1, **keys)


def test_the_best_model_is_kept_across_a_resume(tmp_path):
    uninterrupted, rows = train(tmp_path / "whole", 2, 40, lr=1.5, keep_best="loss")
    best = min(rows, key=lambda line: line["loss"])
    assert (rows[-1]["best"], rows[-1]["best_step"]) == (best["loss"], best["step"])
    train(tmp_path / "parts", 2, 20, lr=1.5, keep_best="loss")
    _, again = train(tmp_path / "parts", 2, 40, resume="auto", lr=1.5, keep_best="loss")
    keys = ("step", "loss", "best", "best_step", "since_best")
    assert [[line[key] for key in keys] for line in again if line["step"] > 20] == [
        [line[key] for key in keys] for line in rows if line["step"] > 20
    ]
    best_weights = [load_file(tmp_path / run / "best.safetensors") for run in ("whole", "parts")]
    assert all(
        torch.equal(best_weights[0][name], best_weights[1][name]) for name in best_weights[0]
    )
    last = load_file(uninterrupted.folder / "model.safetensors")
    assert best_weights[0].keys() == last.keys()
    same = all(torch.equal(best_weights[0][name], last[name]) for name in last)
    assert same == (best["step"] == 40)


def test_a_non_finite_metric_is_recorded_but_never_counts_as_the_best(tmp_path):
    outcome, rows = train(tmp_path / "run", 2, 10, metrics="users:endless", keep_best="+endless")
    assert outcome.results["endless"] == float("inf")
    assert {line["metrics"]["endless"] for line in rows} == {None}
    assert {line["non_finite"]["metrics.endless"] for line in rows} == {"inf"}
    assert not (outcome.folder / "best.safetensors").exists()


def test_a_run_ends_when_its_patience_is_over(tmp_path):
    replicas = {"exchange": {"kind": "none"}, "sync": [{"kind": "average"}]}
    keys = {"lr": 1e-12, "tables": replicas, "keep_best": "accuracy", "patience": 3}
    outcome, rows = train(tmp_path / "run", 2, 400, **keys)
    assert (outcome.complete, outcome.step) == (True, rows[0]["step"] + 15)
    assert rows[-1]["since_best"] == 3
    assert [line["replica_loss_min"] is None for line in rows] == [True] * 3 + [False]
    assert (outcome.folder / "model.safetensors").exists()
    again, rows = train(tmp_path / "run", 1, 400, "auto", **keys)
    assert (again.complete, again.step, rows[-1]["since_best"]) == (True, outcome.step, 3)


def test_a_best_model_that_a_killed_run_did_not_write_is_written_by_the_next_start(tmp_path):
    outcome, rows = train(tmp_path / "run", 1, 10, keep_best="loss")
    assert rows[-1]["best_step"] == 10
    expected = load_file(outcome.folder / "best.safetensors")
    (outcome.folder / "best.safetensors").unlink()
    status = outcome.folder / "status.json"
    status.write_text(status.read_text().replace('"complete"', '"running"'))
    train(tmp_path / "run", 1, 10, "auto", keep_best="loss")
    metrics = load_file(outcome.folder / "best.safetensors")
    assert all(torch.equal(metrics[name], expected[name]) for name in expected)


def test_changing_the_keep_best_metric_resets_the_best_model(tmp_path):
    train(tmp_path / "run", 1, 20, lr=0.001, keep_best="accuracy")
    _, rows = train(tmp_path / "run", 1, 40, "auto", lr=0.001, keep_best="loss")
    assert (rows[-1]["best"], rows[-1]["best_step"]) == (rows[-1]["loss"], 40)
    best_weights, last = (
        load_file(tmp_path / "run" / f"{name}.safetensors") for name in ("best", "model")
    )
    assert all(torch.equal(best_weights[name], last[name]) for name in last)


@pytest.mark.parametrize(
    ("evaluate", "message"),
    [
        ({"metrics": "users:scroes"}, "evaluate.metrics = .* no attribute 'scroes'"),
        ({"keep_best": "rmse"}, 'keep_best = "rmse": an evaluation gives loss, accuracy'),
        ({"metrics": "users:mae", "keep_best": "mae"}, 'Write "-mae" if a lower value'),
    ],
)
def test_invalid_evaluation_settings_are_refused_before_the_first_step(evaluate, message, tmp_path):
    with pytest.raises(RankError, match=message):
        train(tmp_path / "run", 1, 5, **evaluate)
    assert not lines(tmp_path / "run")


def test_a_metric_that_returns_no_dictionary_fails_the_run_without_losing_steps(tmp_path):
    with pytest.raises(RankError, match="returned str; it must return a dictionary"):
        train(tmp_path / "run", 1, 5, metrics="users:text")
    outcome, _ = train(tmp_path / "run", 1, 5, "auto", metrics="users:scores")
    assert outcome.complete
    assert {line["attempt"] for line in lines(tmp_path / "run")} == {1}


@pytest.mark.parametrize(
    ("keep_best", "patience", "goal", "step"),
    [("+cost", 0, "highest", 5), ("+cost", 1, "highest", 5), ("-cost", 0, "lowest", 20)],
)
def test_a_run_says_which_model_it_keeps(keep_best, patience, goal, step, tmp_path, capsys):
    keys = {"metrics": "users:cost", "keep_best": keep_best, "patience": patience}
    train(tmp_path, 1, 20, tables={"record": {"progress": "plain"}}, **keys)
    output = "".join(capsys.readouterr())
    assert f"keeps the {goal} cost in best.safetensors" in output
    assert f"best.safetensors: step {step}, with the {goal} cost" in output


@pytest.mark.parametrize("name", ["mae", "force", "cer", "f1", "val_loss", "neg_mae"])
def test_a_custom_metric_needs_a_sign(name):
    with pytest.raises(ConfigError, match=rf'"-{name}" if a lower value is better, or "\+{name}"'):
        EarlyStopping(Evaluate(keep_best=name)).check_direction(is_new_run=True)


@pytest.mark.parametrize(
    ("name", "goal"),
    [
        ("", ""),
        ("loss", "the lowest loss"),
        ("rmse", "the lowest rmse"),
        ("accuracy", "the highest accuracy"),
        ("+accuracy", "the highest accuracy"),
        ("-mae", "the lowest mae"),
        ("+f1", "the highest f1"),
    ],
)
def test_a_built_in_metric_or_a_sign_gives_the_direction(name, goal):
    stopping = EarlyStopping(Evaluate(keep_best=name))
    stopping.check_direction(is_new_run=True)
    assert stopping.goal == goal


def test_a_run_that_began_without_a_sign_keeps_its_best_model(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(EarlyStopping, "check_direction", lambda *_, **__: None)
        train(tmp_path, 1, 5, metrics="users:cost", keep_best="cost")
    for steps, name in ((10, "cost"), (15, "+cost")):
        _, rows = train(tmp_path, 1, steps, "auto", metrics="users:cost", keep_best=name)
        assert (rows[-1]["step"], rows[-1]["best_step"]) == (steps, 5)


def test_a_resume_that_drops_the_minus_is_refused(tmp_path):
    train(tmp_path, 1, 5, metrics="users:mae", keep_best="-mae")
    with pytest.raises(RankError, match="does not say which value is the best"):
        train(tmp_path, 1, 10, "auto", metrics="users:mae", keep_best="mae")
