"""What public recipes need from a configuration: loss terms, drop_last, a target, and warnings."""

from __future__ import annotations

import random
import shutil

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import TensorDataset

from hpctrain.analysis.memory_estimate import estimate_rank_memory
from hpctrain.analysis.report.run_comparison import build_comparison_table
from hpctrain.analysis.report.run_history import load_run_history
from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.errors import ConfigError
from hpctrain.trainer import custom_metrics
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.evaluator import Evaluator
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.recorded import lines

pytestmark = pytest.mark.slow

SAMPLES = 106
NOISE = np.random.default_rng(0)


def data():
    inputs = torch.randn(SAMPLES + 21, 4, generator=torch.Generator().manual_seed(0))
    targets = torch.stack([inputs.sum(1), 2 * inputs[:, 0]], 1)
    return TensorDataset(inputs[21:], targets[21:]), TensorDataset(inputs[:21], targets[:21])


def squares(model, inputs, targets):
    return (model(inputs) - targets).square()


def with_terms(model, inputs, targets):
    energy, force = squares(model, inputs, targets).unbind(1)
    return {"loss": energy + 3 * force, "energy": energy, "force": force.mean()}


def contrastive(model, inputs, targets):
    logits = model(inputs) @ targets.T
    return F.cross_entropy(logits, torch.arange(len(inputs)), reduction="none")


def with_ragged_noise(model, inputs, targets):
    """Draws a number of values that depends on the sample, as for the atoms of a molecule."""
    sizes = [1 + int(7 * abs(row[0])) for row in inputs]
    noise = torch.stack([torch.randn(size, generator=model.generator).sum() for size in sizes])
    return squares(model, inputs + noise[:, None], targets).sum(1)


def needing_five_samples(model, inputs, targets):
    torch.arange(len(inputs)).topk(5)
    return with_terms(model, inputs, targets)


def remembering(model, inputs, targets):
    """Changes everything that a model can hold, and draws from every generator."""
    model.seen.append(len(inputs))
    model.calls += 1
    model.weight_of_term *= 0.5
    model.teacher.data.mul_(0.5)
    noise = torch.randn(len(inputs), 4, generator=model.generator) + torch.rand(len(inputs), 4)
    noise += random.random() + NOISE.random()
    return squares(model, F.dropout(inputs + noise), targets).sum(1)


LOSSES = {
    "terms": with_terms,
    "pair": lambda *args: squares(*args).unbind(1),
    "percent": lambda *args: (squares(*args).sum(1), torch.full((len(args[1]),), 100.0)),
    "accuracy": lambda *args: (squares(*args).sum(1), squares(*args).sum(1) < 1),
    "mean": lambda *args: squares(*args).mean().expand(len(args[1])),
    "contrastive": contrastive,
    "collapsed": lambda model, inputs, targets: contrastive(model, inputs, 0 * targets),
    "noisy": lambda model, x, targets: squares(model, x + torch.randn_like(x), targets).sum(1),
    "remembering": remembering,
    "ragged": with_ragged_noise,
    "five": needing_five_samples,
    "triple": lambda *args: (squares(*args).sum(1), None, None),
    "nameless": lambda *args: {"total": squares(*args).sum(1)},
    "matrix": lambda *args: {"loss": squares(*args).sum(1), "errors": squares(*args)},
    "detached": lambda *args: squares(*args).sum(1).detach(),
}


class Model(nn.Sequential):
    def __init__(self, spec, loss="terms", norm=False):
        super().__init__(nn.Linear(4, 8), nn.BatchNorm1d(8) if norm else nn.Identity())
        self.append(nn.Linear(8, 2))
        self.loss = loss
        self.seen = []
        self.calls = torch.zeros(())
        self.weight_of_term = np.ones(1)
        self.teacher = nn.Parameter(torch.ones(()), requires_grad=False)
        self.generator = torch.Generator().manual_seed(0)

    def per_sample_loss(self, inputs, targets):
        return LOSSES[self.loss](self, inputs, targets)


class ReturnsTuple(nn.Linear):
    def __init__(self, spec):
        super().__init__(4, 2)

    def forward(self, inputs):
        return super().forward(inputs), None


def largest_error(outputs, targets):
    return {"largest": (outputs - targets).abs().max()}


def configure(loss="terms", norm=False, **tables):
    tree = {
        "data": {"kind": data},
        "model": {"kind": Model, "args": {"loss": loss, "norm": norm}},
        "lr": {"base": 0.01},
        "batch": {"batch_global": 20},
        "train": {"epochs": 2, "device": "cpu"},
        "record": {"every_steps": 1, "progress": "none"},
    }
    for name, table in tables.items():
        tree[name] = tree[name] | table if name in tree else table
    return load_config_from_dict(tree)


def train(folder, ranks=1, **tables):
    loaded, options = configure(**tables), TrainCommandOptions(out=folder, resume="auto")
    try:
        return run_threads(ranks, lambda c: run_training(ProcessGroupInfo(c), loaded, options))[0]
    except RankError as error:
        raise error.__cause__ from None


def keep_only_checkpoint(folder, step):
    for checkpoint in (folder / "checkpoints").iterdir():
        if checkpoint.name != f"step-{step:08d}":
            shutil.rmtree(checkpoint)


def notes(folder):
    return [line["text"] for line in lines(folder, "note")]


REPLICAS = {"exchange": {"kind": "none"}, "sync": [{"kind": "average", "every": 2}]}


@pytest.mark.parametrize("layout", [{"batch": {"micro_batch": 3}}, REPLICAS], ids=["one", "three"])
def test_the_terms_of_a_loss_are_averaged_like_the_loss(layout, tmp_path):
    evaluate = {"keep_best": "-force", "batch": 4}
    result = train(tmp_path, ranks=3, evaluate=evaluate, **layout)
    logged = lines(tmp_path, "step") + lines(tmp_path, "eval")
    assert len(logged) > 2
    for line in logged:
        terms = line["metrics"]
        assert terms["energy"] + 3 * terms["force"] == pytest.approx(line["loss"], rel=1e-5)
    assert lines(tmp_path, "eval")[-1]["best"] == result.results["force"]

    heads, (row,) = build_comparison_table([load_run_history(tmp_path)])
    cells = dict(zip(heads, row, strict=True))
    assert cells["last energy"] == cells["lowest energy"] == f"{result.results['energy']:.4g}"
    assert cells["best force"] == cells["last force"] != cells["last training force"]


def test_a_loss_that_needs_a_whole_pass_has_its_terms_logged(tmp_path):
    train(tmp_path, loss="five", data={"drop_last": True})
    assert lines(tmp_path)[0]["metrics"].keys() == {"energy", "force"}


def test_a_target_that_is_reached_at_once_questions_the_direction(tmp_path):
    train(tmp_path, evaluate={"keep_best": "force", "target": 0.05})
    assert sum('write keep_best = "-force"' in text for text in notes(tmp_path)) == 1


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"loss": "triple"}, "per_sample_loss returned a tuple of 3 values"),
        ({"loss": "nameless"}, r"per_sample_loss returned a dictionary with the keys \['total'\]"),
        ({"loss": "matrix"}, 'per_sample_loss returned an entry "errors" of shape'),
        ({"loss": "detached"}, "the loss has no gradient"),
        ({"model": {"kind": ReturnsTuple, "args": {}}}, "forward returned a tuple of 2 values"),
        ({"evaluate": {"keep_best": "forse"}}, "an evaluation gives loss, energy, force"),
        ({"evaluate": {"target": 0.5}}, "target needs keep_best"),
        ({"evaluate": {"target": 90, "keep_best": "accuracy"}}, "give a fraction"),
        ({"data": {"drop_last": True, "partition": "shard"}}, 'drop_last needs partition = "iid"'),
    ],
)
def test_a_mistake_gets_a_message(tables, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        train(tmp_path, **tables)


@pytest.mark.parametrize(
    ("loss", "warning"),
    [
        ("pair", "it has a gradient"),
        ("percent", "it lies outside 0 to 1"),
        ("contrastive", "depends on the other samples"),
        ("collapsed", "depends on the other samples"),
        *((loss, "") for loss in ("terms", "accuracy", "mean", "noisy", "remembering", "ragged")),
    ],
)
def test_only_a_mistaken_loss_gets_one_warning(loss, warning, tmp_path):
    train(tmp_path, ranks=2, loss=loss, norm=True, train={"epochs": 0.4})
    warnings = [text for text in notes(tmp_path) if "per_sample_loss" in text]
    assert [warning in text for text in warnings] == [True] * bool(warning)


def test_the_probe_leaves_the_model_and_the_generators_as_they_were(monkeypatch, tmp_path):
    first_steps = []

    def stop(trainer):
        model = trainer.ctx.flat.module
        held = model.seen, model.calls.item(), model.teacher.item(), model[1].running_mean.tolist()
        generators = model.generator.get_state().tolist(), NOISE.bit_generator.state
        assert model.weight_of_term == 1
        first_steps.append([held, generators, model[1].training])
        raise ConfigError("stopped")

    monkeypatch.setattr("hpctrain.trainer.trainer.Trainer.train", stop)
    monkeypatch.setattr(
        "hpctrain.trainer.training_context.TrainingContext._batchnorm_rejects_single_sample",
        lambda *_, **__: False,
    )
    fresh = torch.Generator().manual_seed(0).get_state().tolist(), NOISE.bit_generator.state
    with pytest.raises(ConfigError, match="stopped"):
        train(tmp_path, loss="remembering", norm=True, batch={"micro_batch": 5})
    assert first_steps == [[([], 0.0, 1.0, [0.0] * 8), fresh, True]]


GROWING = {"kind": "replay", "plan": [[0, 10], [30, 22], [190, 40]], "batch_global": 10}


@pytest.mark.parametrize(
    ("tables", "warns"),
    [
        ({"batch": {"batch_global": 26}}, True),
        ({"batch": GROWING | {"plan": [[0, 10], [10, 47]]}}, True),
        ({"batch": {"batch_global": 26}, "data": {"drop_last": True}}, False),
        ({"batch": {"batch_global": 26}, "norm": False}, False),
        ({}, False),
    ],
)
def test_a_tiny_last_batch_under_batch_normalization_gets_one_warning(tables, warns, tmp_path):
    train(tmp_path, **{"norm": True} | tables)
    assert sum("data.drop_last" in text for text in notes(tmp_path)) == warns


@pytest.mark.parametrize(("available", "warns"), [(1000, True), (1100, False)])
def test_check_warns_of_metrics_that_cannot_fit(available, warns, monkeypatch, capsys):
    """21 samples have two outputs and two targets each, which take 336 bytes."""
    monkeypatch.setattr(custom_metrics, "available_memory_bytes", lambda: available)
    estimate_rank_memory(configure(evaluate={"metrics": largest_error}), ranks=2)
    assert capsys.readouterr().err.count("warning: evaluate.metrics collects 336 B") == warns


@pytest.mark.parametrize(
    ("tables", "sizes"),
    [
        ({}, [20] * 10),
        ({"train": {"epochs": 1.5}}, [20] * 7),
        ({"train": {"epochs": None, "steps": 12}, "lr": {"schedule": "cosine"}}, [20] * 12),
        ({"batch": GROWING}, [10] * 3 + [22] * 7),
        ({"batch": {"batch_global": 21}, "norm": True}, [21] * 10),
    ],
)
def test_drop_last_takes_only_whole_batches_also_after_a_resume(tables, sizes, tmp_path):
    tables = tables | {"data": {"drop_last": True}, "checkpoint": {"every_steps": 5, "keep": 9}}
    assert train(tmp_path, **tables).complete
    whole = lines(tmp_path)
    assert [line["batch_global"] for line in whole] == sizes
    assert lines(tmp_path, "eval")[0]["epoch"] == 1.0

    keep_only_checkpoint(tmp_path, 5)
    assert train(tmp_path, ranks=2, **tables).complete
    for name in ("batch_global", "lr", "samples", *([] if "norm" in tables else ["loss"])):
        assert [line[name] for line in lines(tmp_path)] == pytest.approx(
            [line[name] for line in whole], rel=1e-4
        )


def test_replicas_log_their_last_steps_if_skipped_samples_end_the_run(tmp_path):
    train(tmp_path, ranks=2, data={"drop_last": True}, **REPLICAS)
    assert lines(tmp_path)[-1]["loss_to_step"] == 10


def test_a_target_completes_the_run_and_a_resume_trains_no_further(tmp_path):
    tables = {"train": {"epochs": 50}, "evaluate": {"keep_best": "-force", "target": 0.05}}
    result = train(tmp_path, **tables)
    forces = [line["metrics"]["force"] for line in lines(tmp_path, "eval")]
    assert result.complete
    assert min(forces[:-1]) > 0.05 >= forces[-1]
    assert notes(tmp_path)[-1].startswith("target reached: force")
    assert train(tmp_path, ranks=2, **tables).step == result.step


@pytest.mark.parametrize("began_earlier", [False, True])
def test_validation_has_its_own_random_numbers(began_earlier, tmp_path, monkeypatch):
    tables = {"loss": "noisy", "ranks": 2, "lr": {"base": 1e-30}}
    with monkeypatch.context() as patch:
        if began_earlier:
            counters = Evaluator.schedule_state_dict
            patch.setattr(
                Evaluator,
                "schedule_state_dict",
                lambda self: {k: v for k, v in counters(self).items() if k != "seeds_validation"},
            )
        train(tmp_path, train={"epochs": 1}, **tables)
    train(tmp_path, train={"epochs": 3}, **tables)
    losses = {line["loss"] for line in lines(tmp_path, "eval")}
    assert (len(losses) > 1) == began_earlier


def test_validating_more_often_leaves_the_trained_weights_as_they_are(tmp_path):
    for every in (0, 1):
        train(tmp_path / str(every), loss="noisy", evaluate={"every_epochs": every})
    rarely, often = (load_file(tmp_path / name / "model.safetensors") for name in "01")
    assert torch.equal(rarely["0.weight"], often["0.weight"])


@pytest.mark.parametrize("optimizer", ["torch.optim:AdamW", "torch.optim:RMSprop"])
def test_an_optimizer_class_trains_with_the_four_methods(optimizer, tmp_path, request):
    settings = [f"optimizer.kind={optimizer}", "data.kind=digits", "exchange.dense_backend=auto"]
    settings += ["lr.base=1e-3", "train.epochs=1", "train.device=cpu", "record.every_steps=1"]
    loaded = load_config(request.config.rootpath / "configs/full.toml", settings)
    options = TrainCommandOptions(out=tmp_path)
    run_threads(3, lambda c: run_training(ProcessGroupInfo(c), loaded, options), node_of=[0, 1, 2])
    first, *_, last = lines(tmp_path)
    assert last["density"] < 1
    assert last["loss"] < first["loss"]
