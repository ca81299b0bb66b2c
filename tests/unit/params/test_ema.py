"""`train.average`: the EMA's formula, its resume and its export."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file

from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import ConfigError
from hpctrain.params.ema import EmaWeights
from hpctrain.params.flat import FlatModel
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.recorded import lines


def test_the_average_follows_its_formula():
    flat = FlatModel(torch.nn.Linear(3, 4).double())
    reference = EmaWeights(flat, 0.25)
    expected = flat.params_P.clone()
    for step in range(1, 6):
        flat.params_P.add_(torch.randn(flat.n_params, dtype=torch.float64))
        reference.update()
        decay = min(0.25, (1 + step) / (10 + step))
        expected = decay * expected + (1 - decay) * flat.params_P
    weights = flat.params_P.clone()
    with reference.use_averaged_weights():
        assert torch.allclose(flat.params_P, expected)
    assert torch.equal(flat.params_P, weights)


def train(folder, ranks, steps, resume="never", **options):
    tree = {
        "data": {"kind": "digits"}, "model": {"kind": "mlp", "widths": [16]}, "lr": {"base": 0.3},
        "batch": {"batch_global": 64},
        "train": {"steps": steps, "dtype": "float64", "average": 0.9},
        "evaluate": {"every_epochs": 0}, "record": {"progress": "none"},
    } | options  # fmt: skip
    loaded = load_config_from_dict(tree)
    return run_threads(
        ranks,
        lambda comm: run_training(
            ProcessGroupInfo(comm), loaded, TrainCommandOptions(out=folder, resume=resume)
        ),
        only_waits=True,
    )[0]


@pytest.mark.slow
def test_the_average_is_resumed_and_exported(tmp_path):
    uninterrupted = train(tmp_path / "whole", 2, 20)
    train(tmp_path / "parts", 2, 8)
    parts = train(tmp_path / "parts", 2, 20, "auto")
    assert parts.results == uninterrupted.results
    models = [load_file(run.folder / "model.safetensors") for run in (uninterrupted, parts)]
    assert all(torch.equal(models[0][name], models[1][name]) for name in models[0])
    with pytest.raises(Exception, match=r"Resume with the \[model\]"):
        train(tmp_path / "parts", 2, 21, "auto", model={"kind": "mlp", "widths": [8]})
    off = train(tmp_path / "off", 2, 20, train={"steps": 20, "dtype": "float64"})
    assert off.results != uninterrupted.results
    assert lines(off.folder)[-1]["loss"] == lines(uninterrupted.folder)[-1]["loss"], (
        "training is the same"
    )


def test_a_moving_average_is_refused_with_several_replicas():
    with pytest.raises(ConfigError, match=r"train\.average needs a single model"):
        load_config_from_dict(
            {
                "data": {"kind": "digits"}, "model": {"kind": "mlp"}, "lr": {"base": 0.1},
                "train": {"steps": 1, "average": 0.9}, "exchange": {"kind": "none"},
                "sync": [{"kind": "average"}],
            }
        )  # fmt: skip
