"""Tests training on nested batches, padded sequences and ignored targets.

The loss is averaged over the counted targets of all ranks and micro-batches, so every world size
gives the result of one process.
"""

from __future__ import annotations

import sys
import types

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import Dataset, TensorDataset

from hpctrain.analysis.evaluate_checkpoint import evaluate_checkpoint
from hpctrain.analysis.report.run_history import load_run_history
from hpctrain.config.loader import load_config as read_file
from hpctrain.config.loader import load_config_from_dict
from hpctrain.data.non_iid_partition import train_test_split
from hpctrain.runs import status_text
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.recorded import lines, losses

N, WORDS = 24, 11


class Sentences(Dataset):
    """Dictionaries of unequal length; in two of three some words are to be guessed."""

    def __len__(self):
        return N

    def __getitem__(self, row):
        draw = torch.Generator().manual_seed(row)
        tokens = torch.randint(1, WORDS, (3 + row % 5,), generator=draw)
        hidden = torch.arange(len(tokens)) % 3 == row % 3 - 1
        return {"words": tokens.where(~hidden, 0), "labels": tokens.where(hidden, -100)}


def padded(items):
    fill = {"words": 0, "labels": -100}
    return {k: pad_sequence([i[k] for i in items], True, v) for k, v in fill.items()}


class Guesser(nn.Module):
    """Returns its own mean loss, as Hugging Face's models do."""

    def __init__(self, spec):
        super().__init__()
        self.embed, self.head = nn.Embedding(WORDS, 6), nn.Linear(6, WORDS)

    def forward(self, words, labels):
        known = self.embed(words) * (words > 0).unsqueeze(2)  # neither hidden ones nor padding
        scores = self.head(self.embed(words) + known.sum(1, keepdim=True))
        return F.cross_entropy(scores.flatten(0, 1), labels.flatten(), ignore_index=-100)

    def counts(self, batch):
        return (batch["labels"] != -100).sum(1)

    def per_sample_loss(self, batch):
        return self(**batch) * self.counts(batch)


class Maps(Dataset):
    """Images whose pixels have classes; the border does not count."""

    classes = range(3)

    def __len__(self):
        return N

    def __getitem__(self, row):
        image = torch.rand(2, 5, 5, generator=torch.Generator().manual_seed(row))
        classes = (3 * image[0]).long()
        classes[: row % 4] = 255
        return image, classes


MAKERS = {
    "sentences": Sentences, "padded": padded, "guesser": Guesser, "maps": Maps,
    "unet": lambda spec: nn.Conv2d(2, spec.n_outputs, 3, padding=1),
    "plain": lambda spec: nn.Linear(1, 1),
    "fields": lambda: [(torch.full((1, 4, 4), i / N), torch.full((4, 4), i / N)) for i in range(N)],
    "filter": lambda spec: nn.Conv2d(1, 1, 3, padding=1),
}  # fmt: skip
DATA = {
    "masked language": (
        {"kind": "users:sentences", "collate": "users:padded"}, {"kind": "users:guesser"},
    ),
    "segmentation": (
        {"kind": "users:maps", "ignore_index": 255}, {"kind": "users:unet"},
    ),
    "fields": ({"kind": "users:fields"}, {"kind": "users:filter"}),
}  # fmt: skip


@pytest.fixture(autouse=True)
def module(monkeypatch):
    users = types.ModuleType("users")
    vars(users).update(MAKERS)
    monkeypatch.setitem(sys.modules, "users", users)


def train(folder, name, ranks, **batch):
    data, model = DATA[name]
    tree = {
        "data": data, "model": model, "lr": {"base": 0.1}, "optimiser": {"kind": "adamw"},
        "batch": {"batch_global": 8} | batch, "train": {"epochs": 3, "dtype": "float64"},
        "record": {"every_steps": 1, "progress": "none"},
    }  # fmt: skip
    loaded = load_config_from_dict(tree)
    outcomes = run_threads(
        ranks,
        lambda comm: run_training(ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=folder)),
        only_waits=True,
    )
    return losses(folder), outcomes[0].results


@pytest.mark.slow
@pytest.mark.parametrize("name", DATA)
def test_any_number_of_ranks_trains_like_a_single_process(name, tmp_path):
    alone, results = train(tmp_path / "1", name, 1)
    for label, ranks, micro in (("2", 2, {}), ("3", 3, {"micro_batch": 2})):
        actual, shared = train(tmp_path / label, name, ranks, **micro)
        assert actual == pytest.approx(alone, rel=1e-12)
        assert shared == pytest.approx(results, rel=1e-12)
    assert min(alone.values()) < 0.95 * alone[1]
    assert ("accuracy" in results) == (name == "segmentation")


def test_the_exported_model_has_the_recorded_loss_in_plain_pytorch(tmp_path):
    """The loss is the mean over the pixels that are not ignored, rather than over images."""
    _, results = train(tmp_path / "run", "segmentation", 2)
    net = nn.Conv2d(2, 3, 3, padding=1).double()
    net.load_state_dict(load_file(tmp_path / "run" / "model.safetensors"))
    _, held_out = train_test_split(None, N, 0.2)
    items = [Maps()[row] for row in held_out.tolist()]
    images, classes = (torch.stack(part) for part in zip(*items, strict=True))
    expected = F.cross_entropy(net(images.double()), classes, ignore_index=255)
    assert results["loss"] == pytest.approx(expected.item(), rel=1e-12)


def test_a_regression_shows_its_error_in_the_unit_of_the_targets(tmp_path, capsys):
    """The RMSE covers all samples and outputs. The mean of the ranks' RMSEs would differ."""
    draw = torch.Generator().manual_seed(0)
    held_out = torch.randn(10, 2, generator=draw), torch.randn(10, 3, generator=draw) * 1e5
    MAKERS["forces"] = lambda: (TensorDataset(*held_out),) * 2
    vars(sys.modules["users"]).update(MAKERS)
    tree = {
        "data": {"kind": "users:forces"}, "model": {"kind": "logistic"}, "lr": {"base": 0.3},
        "train": {"steps": 4, "dtype": "float64"}, "batch": {"batch_global": 10},
        "record": {"progress": "plain"}, "evaluate": {"every_steps": 1, "keep_best": "rmse"},
        "exchange": {"kind": "none"}, "sync": [{"kind": "average", "every": 2}],
    }  # fmt: skip
    run, loaded = tmp_path / "run", load_config_from_dict(tree)
    outcomes = run_threads(
        3, lambda comm: run_training(ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=run))
    )
    net = nn.Linear(2, 3).double()
    weights = load_file(run / "model.safetensors").values()
    net.load_state_dict({"bias" if t.ndim == 1 else "weight": t for t in weights})
    inputs, targets = (part.double() for part in held_out)
    expected = F.mse_loss(net(inputs), targets).sqrt().item()
    actual = [line["rmse"] for line in lines(run, "eval")]
    assert actual[-1] == pytest.approx(expected, rel=1e-12)
    assert outcomes[0].results["rmse"] == actual[-1]
    assert lines(run, "eval")[-1]["best"] == min(actual)
    text = f"rmse {expected:.4g}"
    output = capsys.readouterr().out
    assert f" {text}" in output
    assert "regression, 3 value(s) for each sample" in output
    assert text in status_text.format_status(run)
    assert load_run_history(run).best_metric_value("rmse", smallest=True) == min(actual)
    (again,) = run_threads(
        1,
        lambda comm: evaluate_checkpoint(
            read_file(run / "config.toml"), ProcessGroupInfo(comm), run
        ),
    )
    assert again.results["rmse"] == pytest.approx(expected, rel=1e-12)


@pytest.mark.parametrize(
    ("model", "message"),
    [
        ("users:plain", "Give the model a method per_sample_loss"),
        ("mlp", r"items are dictionaries \(words, labels\): name them .*data\.collate"),
    ],
)
def test_data_that_fit_no_built_in_loss_are_refused_with_the_remedy(model, message, tmp_path):
    tree = {
        "data": DATA["masked language"][0], "model": {"kind": model}, "lr": {"base": 0.1},
        "train": {"epochs": 1}, "record": {"progress": "none"},
    }  # fmt: skip
    with pytest.raises(RankError, match=message):
        run_threads(
            1,
            lambda comm: run_training(
                ProcessGroupInfo(comm),
                load_config_from_dict(tree),
                TrainCommandOptions(out=tmp_path / "run"),
            ),
        )
