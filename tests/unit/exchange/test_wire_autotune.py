"""`wire_dtype = "auto"` chooses between 16 and 4 bits from the measured step times."""

import numpy as np
import pytest
import torch
from contract.rig import Rig, Row
from torch import nn

import hpctrain
from hpctrain.config.loader import from_mapping
from hpctrain.errors import ConfigError
from hpctrain.exchange import Auto
from hpctrain.exchange.wire_autotune import WireChoice
from hpctrain.optimiser import AdamW
from hpctrain.trainer.builder import Options, World
from hpctrain.trainer.entrypoint import run_on
from hpctrain.transport.threads import RankError, run_threads
from tests.golden_run import MLP

AUTO = {"kind": "auto"}


def bits_of_steps(seconds, steps, begun_with=0, extra_s=lambda step: 0.0):
    """Return each step's bits on two ranks; `seconds` maps bits to the slower rank's time."""

    def program(comm):
        now, history = [0.0], []
        choice = WireChoice((16, 4, 2), comm, lambda: now[0])
        if begun_with:
            choice.go_on_with(begun_with)
        for step in range(steps):
            history.append(choice.next())
            now[0] += seconds[history[-1]] * (1.0 if comm.rank else 0.5) + extra_s(step)
        return history, choice.chosen

    first, other = run_threads(2, program)
    assert first == other
    return first


@pytest.mark.parametrize(
    ("seconds", "chosen"),
    [
        ({16: 1.0, 4: 1.0, 2: 1.0}, 16),  # nothing to gain
        ({16: 1.015, 4: 1.0, 2: 1.01}, 16),
        ({16: 1.04, 4: 1.0, 2: 1.01}, 4),
        ({16: 1.3, 4: 1.0, 2: 0.99}, 4),
        ({16: 9.0, 4: 3.0, 2: 1.0}, 2),
    ],
)
def test_most_bits_that_cost_no_time(seconds, chosen):
    history, kept = bits_of_steps(seconds, 100)
    assert kept == chosen
    assert set(history[65:]) == {chosen}


def test_what_is_twice_as_slow_is_tried_twice_and_seldom_again():
    history, _ = bits_of_steps({16: 9.0, 4: 1.0, 2: 1.0}, 1600)
    assert history.count(16) == 7  # five to settle
    history, _ = bits_of_steps({16: 9.0, 4: 1.0, 2: 1.0}, 1700)
    assert history.count(16) == 9


@pytest.mark.parametrize("long", [*range(5, 12), *range(610, 618)])
def test_an_evaluation_in_a_step_of_a_trial_changes_nothing(long):
    seconds = {16: 3.0, 4: 1.0, 2: 2.0}
    plain, _ = bits_of_steps(seconds, 1300)
    assert 16 in plain[610:618]  # the second trial
    assert bits_of_steps(seconds, 1300, extra_s=lambda step: 100.0 * (step == long)) == (plain, 4)


def test_a_sixth_is_told_from_noise_of_as_much():
    def chosen(seed):
        noise = np.random.default_rng(seed).exponential(0.17, 70)
        return bits_of_steps({16: 1.17, 4: 1.0, 2: 9.0}, 70, extra_s=noise.__getitem__)[1]

    assert {chosen(seed) for seed in range(40)} == {4}


def test_a_resumed_run_goes_on_with_its_own():
    history, _ = bits_of_steps({16: 1.0, 4: 1.0, 2: 1.0}, 150, begun_with=2)
    assert set(history) == {2}


@pytest.mark.parametrize(("exchange", "suggested"), [({"kind": "dense"}, True), (AUTO, False)])
def test_a_run_that_waits_long_names_it(tmp_path, exchange, suggested):
    tree = MLP | {"exchange": exchange, "optimiser": {"kind": "adamw"}, "train": {"steps": 105}}

    def program(comm):
        run_on(World(comm), from_mapping(tree), Options(out=tmp_path / "run"))

    run_threads(2, program, node_of=[0, 1], only_waits=True)
    log = (tmp_path / "run/logs/rank-00000.log").read_text()
    assert ('exchange.wire_dtype = "auto" sends' in log) == suggested


def test_auto_takes_it_with_adamw():
    row = Row("auto", Auto(), optimiser=AdamW())
    history = run_threads(2, lambda comm: Rig(comm, row).exchange.algorithm)
    assert "16 (torch) or 4 (numpy) an entry" in history[0]


def test_keys_of_top_k_have_no_part_in_it():
    tree = MLP | {"exchange": AUTO | {"density": 0.1}, "optimiser": {"kind": "adamw"}}
    with pytest.raises(ConfigError, match="exchange.density has no effect"):
        from_mapping(tree | {"train": {"steps": 1}})


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.SGD])
def test_in_a_loop_of_ones_own_auto_fits_its_optimizer(kind):
    def program(comm):
        model = nn.Linear(8, 4)
        optimizer, chosen = kind(model.parameters(), lr=0.1), torch.zeros(4, 8)
        with hpctrain.attach(model, optimizer, Auto(), comm):
            for _ in range(9):  # the first dense steps of top-k's trial send what has waited
                optimizer.zero_grad()
                model(torch.full((1, 8), float(comm.rank))).sum().backward()
                chosen += model.weight.grad
        return chosen

    history = run_threads(2, program)
    assert torch.equal(*history)
    assert 0.5 < history[0].min() <= history[0].max() < 5


def test_in_a_loop_of_ones_own_keys_of_top_k_have_no_part_in_it():
    model = nn.Linear(8, 4)
    optimizer = torch.optim.AdamW(model.parameters())
    with pytest.raises(RankError, match="with AdamW .* exchange.density has no effect"):
        run_threads(1, lambda comm: hpctrain.attach(model, optimizer, Auto(density=0.1), comm))
