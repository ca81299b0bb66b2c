"""Top-k warns once if Adam's default momentum follows it."""

from __future__ import annotations

from functools import partial

import pytest
import torch

from hpctrain import attach
from hpctrain.config.loader import load_config
from hpctrain.exchange import Topk
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads

ADVICE = "Try a first beta of 0.3"


@pytest.mark.parametrize(
    ("make_optimizer", "dense_below", "node_of", "count"),
    [
        (torch.optim.AdamW, 0, [0, 1], 1),
        (partial(torch.optim.AdamW, betas=(0.3, 0.999)), 0, [0, 1], 0),
        (partial(torch.optim.SGD, momentum=0.9), 0, [0, 1], 0),
        (torch.optim.AdamW, 70, [0, 1], 0),
        (torch.optim.AdamW, 0, [0, 0], 0),
    ],
    ids=["default", "recipe", "sgd", "mostly dense", "one node"],
)
def test_a_script_is_warned_once(make_optimizer, dense_below, node_of, count, capsys):
    def program(comm):
        model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 9))
        optimizer = make_optimizer(model.parameters(), lr=0.1)
        with attach(model, optimizer, Topk(dense_below=dense_below), comm):
            for _ in range(2):
                optimizer.zero_grad()
                model(torch.ones(2, 8)).sum().backward()
                optimizer.step()

    run_threads(2, program, node_of=node_of, only_waits=True)
    assert capsys.readouterr().err.count(ADVICE) == count


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "gives", "count"),
    [("adamw", "gradient", 1), ("torch.optim:Adam", "gradient", 1), ("adamw", "update", 0)],
)
def test_a_configured_run_is_warned_once(optimizer, gives, count, tmp_path, capfd):
    keys = [f'exchange={{kind="topk", dense_below=0, gives="{gives}"}}', "train.steps=1"]
    keys += [f'optimizer={{kind="{optimizer}"}}', 'model={kind="mlp", widths=[4]}']
    loaded = load_config(None, keys)
    options = TrainCommandOptions(out=tmp_path / "run")
    run_threads(
        2, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options), node_of=[0, 1]
    )
    assert " ".join("".join(capfd.readouterr()).split()).count(ADVICE) == count
