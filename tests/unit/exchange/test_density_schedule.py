"""The density of a tuned top-k exchange, also across warm-up and dense steps."""

from __future__ import annotations

import pytest
from contract.rig import ExchangeCase, ExchangeRig, gradient

from hpctrain.exchange import Auto, Topk
from hpctrain.exchange.config import Tuned
from hpctrain.exchange.topk.dense_fallback import DenseAllreduceFallback
from hpctrain.transport.threads import run_threads


def densities(config, steps, ranks=3, dense_steps=()):
    """Return each step's density, with one rank per node; `dense_steps` are forced dense."""

    def rank_program(comm):
        rig = ExchangeRig(comm, ExchangeCase("tuned", config), [(300, 100)])
        history = []
        for step in range(steps):
            if dense_steps:
                rig.exchange._policy._fallback.is_dense = [step in dense_steps]
            assert rig.step([gradient(comm.rank, step, rig.n)], 0.1)
            history.append(rig.exchange.metrics_to_log()["density"])
        rig.exchange.close()
        return history

    return run_threads(ranks, rank_program, node_of=list(range(ranks)))[0]


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["gather", "exclusive", "owner"])
@pytest.mark.parametrize(("density", "highest"), [(0.01, 1.0), (1.0, 0.1), (1.0, 1.0)])
def test_tuning_lowers_any_initial_density_after_the_first_step(algorithm, density, highest):
    tune = Tuned(cost="bits", highest=highest)
    config = Topk(density=density, dense_below=0, algorithm=algorithm, tune=tune)
    first, *others = densities(config, 4)
    assert first == density
    assert max(others) < 0.01


def test_dense_steps_keep_the_tuned_density(monkeypatch):
    monkeypatch.setattr(DenseAllreduceFallback, "record_step_times", lambda *_: None)
    tune = Tuned(cost="bits", highest=0.5)
    history = densities(Auto(density=0.1, dense_below=0, tune=tune), 7, dense_steps=(3, 4))
    assert (history[0], history[3:5]) == (0.1, [1.0, 1.0])
    assert max(history[1:3] + history[5:]) < 0.01


def test_the_configured_density_follows_a_dense_warm_up():
    config = Topk(
        density=0.1,
        dense_below=0,
        warmup_steps=2,
        algorithm="gather",
        index="uint32",
        values="float32",
        tune=Tuned(cost="bits", highest=0.5),
    )
    history = densities(config, 5, ranks=4)
    assert history[:3] == [1.0, 1.0, 0.1]
    assert max(history[3:]) < 0.01


def test_auto_times_both_modes_after_the_warm_up():
    history = densities(Auto(density=0.01, dense_below=0, warmup_steps=6), 12)
    assert max(history[:11]) < 1.0
    assert history[11] == 1.0
