"""The density of a tuned top-k exchange, also across warm-up and dense steps."""

from __future__ import annotations

import pytest
from contract.rig import Rig, Row, gradient

from hpctrain.exchange import Auto, Topk
from hpctrain.exchange.config import Tuned
from hpctrain.exchange.topk.dense_fallback import Switch
from hpctrain.transport.threads import run_threads


def densities(config, steps, ranks=3, whole=()):
    """Return each step's density, with one rank per node; `dense_steps` are forced dense."""

    def rank_program(comm):
        rig = Rig(comm, Row("tuned", config), [(300, 100)])
        history = []
        for step in range(steps):
            if whole:
                rig.exchange._choice._switch.whole = [step in whole]
            assert rig.step([gradient(comm.rank, step, rig.n)], 0.1)
            history.append(rig.exchange.tally()["density"])
        rig.exchange.close()
        return history

    return run_threads(ranks, rank_program, node_of=list(range(ranks)))[0]


@pytest.mark.parametrize("algorithm", ["gather", "exclusive", "owner"])
@pytest.mark.parametrize(("density", "highest"), [(0.01, 1.0), (1.0, 0.1), (1.0, 1.0)])
def test_every_density_is_tuned(algorithm, density, highest):
    tune = Tuned(cost="bits", highest=highest)
    config = Topk(density=density, dense_below=0, algorithm=algorithm, tune=tune)
    first, *others = densities(config, 4)
    assert first == density
    assert max(others) < 0.01


def test_sums_of_all_entries_in_between_leave_the_tuned_density(monkeypatch):
    monkeypatch.setattr(Switch, "learn", lambda *_: None)
    tune = Tuned(cost="bits", highest=0.5)
    history = densities(Auto(density=0.1, dense_below=0, tune=tune), 7, whole=(3, 4))
    assert (history[0], history[3:5]) == (0.1, [1.0, 1.0])
    assert max(history[1:3] + history[5:]) < 0.01


def test_after_a_warm_up_that_sums_all_entries_comes_the_density():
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


def test_auto_compares_the_forms_when_the_warm_up_is_over():
    history = densities(Auto(density=0.01, dense_below=0, warmup_steps=6), 12)
    assert max(history[:11]) < 1.0
    assert history[11] == 1.0
