"""What public recipes need from a configuration: loss terms, drop_last, a target, and warnings."""

from __future__ import annotations

import random
import shutil
from collections import Counter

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
from hpctrain.models import loss_probe
from hpctrain.trainer import custom_metrics, single_sample_check
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.loss_terms import TrainingTerms
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.recorded import lines

pytestmark = pytest.mark.slow

SAMPLES = 106
NOISE = np.random.default_rng(0)
PASSES = Counter()
"""The number of training passes of each size, on all ranks."""


def data():
    inputs = torch.randn(SAMPLES + 21, 4, generator=torch.Generator().manual_seed(0))
    targets = torch.stack([inputs.sum(1), 2 * inputs[:, 0]], 1)
    return TensorDataset(inputs[21:], targets[21:]), TensorDataset(inputs[:21], targets[:21])


def augmented_data():
    class Augmented(TensorDataset):
        def __getitem__(self, index):
            inputs, targets = super().__getitem__(index)
            return inputs + torch.randn(4), targets

    return [Augmented(*part.tensors) for part in data()]


def sorted_data():
    """The first half has only positive targets."""
    inputs = data()[0].tensors[0].sort(0, descending=True).values
    return TensorDataset(inputs, inputs[:, :2]), data()[1]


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


def counting(model, inputs, targets):
    if model.training:
        PASSES[len(inputs)] += 1
    return with_terms(model, inputs, targets)


def with_late_term(model, inputs, targets):
    """Returns another entry from the third pass on, and only for passes of seven samples."""
    model.calls += model.training
    terms = with_terms(model, inputs, targets)
    is_late = model.calls > 2 and len(inputs) == 7
    return terms | {"late": torch.full((len(inputs),), 5.0)} if is_late else terms


def drawing_both_signs(model, inputs, targets):
    """Never returns unless its pass has a positive and a negative target."""
    loss = squares(model, inputs, targets).sum(1)
    while targets[torch.randint(len(targets), (2,)), 0].prod() >= 0:
        pass
    return loss


def endless_for_even_passes(model, inputs, targets):
    while model.training and len(inputs) % 2 == 0:
        pass
    return squares(model, inputs, targets).sum(1)


LOSSES = {
    "counting": counting,
    "late": with_late_term,
    "drawing": drawing_both_signs,
    "endless": endless_for_even_passes,
    "terms": with_terms,
    "pair": lambda *args: squares(*args).unbind(1),
    "soft": lambda *args: (squares(*args).sum(1), (-squares(*args).sum(1)).exp()),
    "twice": lambda *args: (squares(*args).sum(1),) * 2,
    "part": lambda *args: ((part_B := -squares(*args).sum(1)).neg(), part_B),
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


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"loss": "triple"}, "per_sample_loss returned a tuple of 3 values"),
        ({"loss": "nameless"}, r"per_sample_loss returned a dictionary with the keys \['total'\]"),
        ({"loss": "matrix"}, 'per_sample_loss returned an entry "errors" of shape'),
        ({"loss": "pair"}, "is not trained, but it has a gradient, and lies outside 0 to 1"),
        ({"loss": "detached"}, "the loss has no gradient"),
        ({"model": {"kind": ReturnsTuple, "args": {}}}, "forward returned a tuple of 2 values"),
        ({"evaluate": {"keep_best": "forse"}}, "an evaluation gives loss, energy, force"),
        ({"evaluate": {"keep_best": "force", "target": 0.05}}, 'Write "-force" if a lower'),
        ({"evaluate": {"keep_best": "+loss"}}, "is the worst model"),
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
        ("soft", "it has a gradient"),
        ("twice", "it has a gradient"),
        ("part", "it has a gradient"),
        ("percent", "it lies outside 0 to 1"),
        ("accuracy", ""),
    ],
)
def test_the_first_step_warns_once_of_a_second_value_that_is_no_accuracy(loss, warning, tmp_path):
    train(tmp_path, ranks=2, loss=loss, norm=True, train={"epochs": 0.4})
    warnings = [text for text in notes(tmp_path) if "per_sample_loss" in text]
    assert [warning in text for text in warnings] == [True] * bool(warning)


def test_a_second_value_that_leaves_its_range_does_not_end_a_resumed_run(tmp_path, monkeypatch):
    train(tmp_path, ranks=2, loss="soft", train={"epochs": 1})
    monkeypatch.setitem(LOSSES, "soft", LOSSES["pair"])
    assert train(tmp_path, ranks=2, loss="soft").step == 12


@pytest.mark.parametrize(
    ("tables", "warning"),
    [
        ({"loss": "pair"}, "it has a gradient"),
        ({"loss": "contrastive"}, "depends on the other samples"),
        ({"loss": "collapsed"}, "depends on the other samples"),
        ({"loss": "endless", "batch": {"batch_global": 22}}, "skipped, because it took more than"),
        ({"loss": "drawing", "data": {"kind": sorted_data}, "batch": {"batch_global": 52}}, ""),
        ({"data": {"kind": augmented_data}}, ""),
        *(({"loss": loss}, "") for loss in ("terms", "mean", "noisy", "remembering", "ragged")),
    ],
)
def test_check_warns_only_of_a_mistaken_loss(tables, warning, monkeypatch, capsys):
    if "skipped" in warning:
        monkeypatch.setattr(loss_probe, "TIME_LIMIT_S", 0.1)
    estimate_rank_memory(configure(norm=True, **tables), ranks=2)
    warnings = [text for text in capsys.readouterr().err.splitlines() if "per_sample_loss" in text]
    assert [warning in text for text in warnings] == [True] * bool(warning)


@pytest.mark.parametrize(("ranks", "sizes"), [(1, [21]), (3, [7, 7, 7])])
def test_a_run_makes_the_training_passes_of_a_plain_loop(ranks, sizes, tmp_path):
    tables = {
        "loss": "counting",
        "norm": True,
        "batch": {"batch_global": 21},
        "data": {"drop_last": True},
        "checkpoint": {"every_steps": 4, "keep": 9},
    }
    PASSES.clear()
    train(tmp_path, ranks, **tables)
    assert Counter(10 * sizes) == PASSES

    keep_only_checkpoint(tmp_path, 4)
    PASSES.clear()
    train(tmp_path, ranks, **tables)
    assert Counter(6 * sizes) == PASSES
    assert all(line["metrics"].keys() == {"energy", "force"} for line in lines(tmp_path))


def test_an_entry_that_only_some_ranks_return_later_is_logged(tmp_path):
    train(tmp_path, ranks=3, loss="late", train={"epochs": 1})
    late = [line["metrics"].get("late") for line in lines(tmp_path)]
    assert late[:2] == [None, None]
    assert late[3:5] == [5.0, 5.0]


def test_ever_new_entries_get_one_warning_and_stop_growing_the_all_reduce():
    terms = TrainingTerms(nn.Linear(1, 1), torch.device("cpu"))
    terms.is_first_step = True

    def step(comm, names):
        terms.add(dict.fromkeys(names, torch.ones(1)), scale=1.0, weight=1.0)
        return terms.agree_on_names(comm) if terms.new_names else None

    def program(comm):
        first = step(comm, [f"class_{i}" for i in range(300)])
        return [first, *(step(comm, [f"file_{i}"]) for i in range(102))]

    *before, warning, after, last = run_threads(1, program)[0]
    assert set(before) == {""}
    assert "100 new entries" in warning
    assert (after, last, len(terms.pop_sums())) == (None, None, 400)


def test_the_terms_are_logged_although_a_rank_has_no_samples(tmp_path):
    train(tmp_path, ranks=3, batch={"batch_global": 52}, train={"epochs": 1})
    last = lines(tmp_path)[-1]  # of two samples
    assert last["metrics"]["energy"] + 3 * last["metrics"]["force"] == pytest.approx(last["loss"])


GROWING = {"kind": "replay", "plan": [[0, 10], [30, 22], [190, 40]], "batch_global": 10}


@pytest.mark.parametrize(
    ("tables", "sizes"),
    [
        ({}, [26, 26, 26, 14, 14] * 2),
        ({"train": {"epochs": None, "steps": 9}}, [26, 26, 26, 14, 14, 26, 26, 26, 14]),
        ({"batch": GROWING | {"plan": [[0, 10], [10, 47]]}}, [10, 47, 25, 24, 47, 47, 12]),
        ({"data": {"drop_last": True}}, [26] * 8),
        ({"norm": False}, [26, 26, 26, 26, 2] * 2),
        ({"batch": {"batch_global": 20}}, [20, 20, 20, 20, 20, 6] * 2),
    ],
)
def test_batch_normalization_gets_no_tiny_last_batch_also_after_a_resume(tables, sizes, tmp_path):
    saves = {"every_steps": 4, "keep": 9}
    tables = {"norm": True, "batch": {"batch_global": 26}, "checkpoint": saves} | tables
    train(tmp_path, **tables)
    whole = [(line["batch_global"], line["loss"]) for line in lines(tmp_path)]
    assert [size for size, _ in whole] == sizes
    keep_only_checkpoint(tmp_path, 4)
    train(tmp_path, **tables)
    assert [(line["batch_global"], line["loss"]) for line in lines(tmp_path)] == whole
    assert not [text for text in notes(tmp_path) if "last batch" in text]


def test_a_run_that_began_with_a_tiny_last_batch_keeps_it_with_a_warning(tmp_path, monkeypatch):
    tables = {"norm": True, "batch": {"batch_global": 26}}
    with monkeypatch.context() as patch:
        patch.setattr(single_sample_check, "_TINY_PASS", 0)
        train(tmp_path, train={"epochs": 1}, **tables)
    train(tmp_path, **tables)
    assert [line["batch_global"] for line in lines(tmp_path)] == [26, 26, 26, 26, 2] * 2
    assert sum("data.drop_last" in text for text in notes(tmp_path)) == 2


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


def test_validation_has_its_own_random_numbers(tmp_path):
    tables = {"loss": "noisy", "ranks": 2, "lr": {"base": 1e-30}}
    train(tmp_path, train={"epochs": 1}, **tables)
    train(tmp_path, train={"epochs": 3}, **tables)
    losses = {line["loss"] for line in lines(tmp_path, "eval")}
    assert len(losses) == 1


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
