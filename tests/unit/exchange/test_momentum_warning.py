"""Top-k warns once if it cannot reach the momentum of an optimizer like Adam."""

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

ADVICE = "top-k cannot reach the momentum of"


class OwnStep(torch.optim.AdamW):
    def step(self, closure=None):
        return super().step(closure)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make_optimizer", "rule", "node_of", "count"),
    [
        (torch.optim.AdamW, "auto", [0, 1], 0),
        (torch.optim.Adam, "auto", [0, 1], 0),
        (partial(torch.optim.SGD, momentum=0.9), "auto", [0, 1], 0),
        (torch.optim.NAdam, "auto", [0, 1], 1),
        (OwnStep, "auto", [0, 1], 1),
        (torch.optim.NAdam, "plain", [0, 1], 0),
        (torch.optim.NAdam, "auto", [0, 0], 0),
    ],
    ids=["adamw", "adam", "sgd", "relative", "subclass", "plain", "one node"],
)
def test_a_script_warns_once_if_topk_cannot_reach_the_momentum(
    make_optimizer, rule, node_of, count, capsys
):
    def program(comm):
        model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 9))
        optimizer = make_optimizer(model.parameters(), lr=0.1)
        with attach(model, optimizer, Topk(dense_below=0, rule=rule), comm):
            for _ in range(2):
                optimizer.zero_grad()
                model(torch.ones(2, 8)).sum().backward()
                optimizer.step()

    run_threads(2, program, node_of=node_of, only_waits=True)
    assert capsys.readouterr().err.count(ADVICE) == count


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "gives", "count"),
    [
        ("adamw", "gradient", 0),
        ("torch.optim:Adam", "gradient", 0),
        ("torch.optim:NAdam", "gradient", 1),
        ("adamw", "update", 0),
    ],
)
def test_a_configured_run_warns_once_if_topk_cannot_reach_the_momentum(
    optimizer, gives, count, tmp_path, capfd
):
    keys = [f'exchange={{kind="topk", dense_below=0, gives="{gives}"}}', "train.steps=1"]
    keys += [f'optimizer={{kind="{optimizer}"}}', 'model={kind="mlp", widths=[4]}']
    loaded = load_config(None, keys)
    options = TrainCommandOptions(out=tmp_path / "run")
    run_threads(
        2, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options), node_of=[0, 1]
    )
    assert " ".join("".join(capfd.readouterr()).split()).count(ADVICE) == count


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "decay", "node_of", "count"),
    [
        ("Adam", 0.1, [0, 1], 1),
        ("Adam", 0, [0, 1], 0),
        ("AdamW", 0.1, [0, 1], 0),
        ("Adam", 0.1, [0, 0], 0),
    ],
)
def test_coupled_weight_decay_gets_one_warning_that_names_adamw(name, decay, node_of, count, capfd):
    def script(comm):
        model = torch.nn.Linear(8, 8)
        optimizer = getattr(torch.optim, name)(model.parameters(), weight_decay=decay)
        attach(model, optimizer, Topk(dense_below=0), comm).join()

    def configured(comm):
        keys = ['exchange={kind="topk", dense_below=0, gives="gradient"}']
        keys += [f'optimizer={{kind="torch.optim:{name}", args={{weight_decay={decay}}}}}']
        options = TrainCommandOptions(dry_run=True)
        run_training(ProcessGroupInfo(comm), load_config(None, keys), options)

    for program in (script, configured):
        run_threads(2, program, node_of=node_of, only_waits=True)
        assert " ".join("".join(capfd.readouterr()).split()).count("zero. Use AdamW") == count
