"""`wire_dtype = "auto"` chooses between 16 and 4 bits from the measured step times."""

import numpy as np
import pytest
import torch
from contract.rig import ExchangeCase, ExchangeRig
from torch import nn

import hpctrain
from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import ConfigError
from hpctrain.exchange import Auto
from hpctrain.exchange.wire_autotune import WireDtypeTuner
from hpctrain.optimizer import AdamW
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads
from tests.support.golden_run import MLP

pytestmark = pytest.mark.slow

AUTO = {"kind": "auto"}


def simulate_bits(seconds, steps, begun_with=0, extra_s=lambda step: 0.0):
    """Return each step's bits on two ranks; `seconds` maps bits to the slower rank's time."""

    def program(comm):
        now, history = [0.0], []
        choice = WireDtypeTuner((16, 4, 2), comm, lambda: now[0])
        if begun_with:
            choice.restore_chosen_bits(begun_with)
        for step in range(steps):
            history.append(choice.next_bit_width())
            now[0] += seconds[history[-1]] * (1.0 if comm.rank else 0.5) + extra_s(step)
        return history, choice.chosen_bits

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
def test_the_most_bits_without_a_slowdown_are_chosen(seconds, chosen):
    history, expected_bits = simulate_bits(seconds, 100)
    assert expected_bits == chosen
    assert set(history[65:]) == {chosen}


def test_a_much_slower_format_is_rarely_retried():
    history, _ = simulate_bits({16: 9.0, 4: 1.0, 2: 1.0}, 1600)
    assert history.count(16) == 7  # five to settle
    history, _ = simulate_bits({16: 9.0, 4: 1.0, 2: 1.0}, 1700)
    assert history.count(16) == 9


@pytest.mark.parametrize("long", [*range(5, 12), *range(610, 618)])
def test_one_slow_trial_step_does_not_change_the_chosen_format(long):
    seconds = {16: 3.0, 4: 1.0, 2: 2.0}
    plain, _ = simulate_bits(seconds, 1300)
    assert 16 in plain[610:618]  # the second trial
    assert simulate_bits(seconds, 1300, extra_s=lambda step: 100.0 * (step == long)) == (plain, 4)


def test_a_format_that_is_a_sixth_faster_is_chosen_despite_timing_noise():
    def chosen(seed):
        noise = np.random.default_rng(seed).exponential(0.17, 70)
        return simulate_bits({16: 1.17, 4: 1.0, 2: 9.0}, 70, extra_s=noise.__getitem__)[1]

    assert {chosen(seed) for seed in range(40)} == {4}


def test_a_resumed_run_keeps_its_choice():
    history, _ = simulate_bits({16: 1.0, 4: 1.0, 2: 1.0}, 150, begun_with=2)
    assert set(history) == {2}


@pytest.mark.parametrize(("exchange", "suggested"), [({"kind": "dense"}, True), (AUTO, False)])
def test_a_network_bound_run_suggests_auto(tmp_path, exchange, suggested):
    tree = MLP | {"exchange": exchange, "optimiser": {"kind": "adamw"}, "train": {"steps": 105}}

    def program(comm):
        run_training(
            ProcessGroupInfo(comm),
            load_config_from_dict(tree),
            TrainCommandOptions(out=tmp_path / "run"),
        )

    run_threads(2, program, node_of=[0, 1], only_waits=True)
    log = (tmp_path / "run/logs/rank-00000.log").read_text()
    assert ('exchange.wire_dtype = "auto" sends' in log) == suggested


def test_auto_tunes_the_wire_format_with_adamw():
    row = ExchangeCase("auto", Auto(), optimiser=AdamW())
    history = run_threads(2, lambda comm: ExchangeRig(comm, row).exchange.algorithm)
    assert "16 (torch) or 4 (numpy) bits per element" in history[0]


def test_auto_refuses_topk_keys_with_adamw():
    tree = MLP | {"exchange": AUTO | {"density": 0.1}, "optimiser": {"kind": "adamw"}}
    with pytest.raises(ConfigError, match="exchange.density has no effect"):
        load_config_from_dict(tree | {"train": {"steps": 1}})


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.SGD])
def test_auto_adapts_to_the_optimizer_of_a_custom_loop(kind):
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


def test_auto_refuses_topk_keys_in_a_custom_adamw_loop():
    model = nn.Linear(8, 4)
    optimizer = torch.optim.AdamW(model.parameters())
    with pytest.raises(RankError, match="with AdamW .* exchange.density has no effect"):
        run_threads(1, lambda comm: hpctrain.attach(model, optimizer, Auto(density=0.1), comm))


def test_a_gpu_is_awaited_only_around_the_steps_of_a_trial():
    def program(comm):
        now, steps = [0.0], []
        tuner = WireDtypeTuner((16, 4), comm, lambda: now[0])
        for _ in range(12):
            now[0] += 1.0 if tuner.next_bit_width() == 4 else 9.0
            steps.append(tuner.is_timing)
        return steps

    assert run_threads(1, program) == [[False] * 4 + [True] * 5 + [False] * 3]
