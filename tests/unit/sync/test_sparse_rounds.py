"""SparseLoCo's keys of `qsparse`: the outer learning rate, clipping, and sparse inner rules."""

import numpy as np
import pytest
import torch
from contract import rules

from hpctrain.errors import ConfigError
from hpctrain.research.sync.by_chunk import select_topk_by_chunk
from hpctrain.research.sync.qsparse import auto_outer_lr
from hpctrain.sync import Average, Downpour, Elastic, Gossip, Leader, Nesterov, Qsparse
from hpctrain.sync.rule_order import check_groups_nested, check_rule_order
from hpctrain.transport.threads import run_threads

pytestmark = pytest.mark.slow

SPARSE = rules.CASES["sparseloco"].rule
DILOCO = Average(every=2, outer=Nesterov(lr=0.7, momentum=0.9))
PAIRS = [0, 0, 1, 1]


def test_the_default_keys_give_an_outer_learning_rate_of_exactly_one():
    assert auto_outer_lr(1.0, Qsparse().density, Qsparse().residual_decay) == 1.0


@pytest.mark.parametrize(("density", "decay"), [(1 / 64, 0.95), (1 / 64, 0.85), (1 / 8, 0.8)])
def test_the_outer_learning_rate_compensates_for_the_residual_decay(density, decay):
    random, n = np.random.default_rng(0), 4096
    residual, sent, total = (np.zeros(n, np.float32) for _ in range(3))
    for _ in range(800):
        change = random.standard_normal(n, np.float32)
        total += change
        residual = np.float32(decay) * residual + change
        picked = select_topk_by_chunk(residual, n, density)
        sent[picked.indices_K] += picked.values_K
        residual[picked.indices_K] = 0.0
    gain = auto_outer_lr(1.0, density, decay) * (sent @ total) / (total @ total)
    assert gain == pytest.approx(1.0, abs=0.15)


@pytest.mark.parametrize("size", [2, 4])
def test_clipping_bounds_the_effect_of_a_replica_with_a_spike(size):
    def distance_moved(comm, clip):
        rule = Qsparse(every=1, density=0.5, clip_to_median=clip)
        replica = rules.Replica(comm, [rule], [[0] * size], torch.float32)
        replica.flat.params_P.add_(1000.0 * (comm.rank == 1))
        return np.abs(replica.step(1, comm.rank) - rules.start_N()).max()

    assert run_threads(size, lambda comm: distance_moved(comm, False))[0] > 200.0
    assert run_threads(size, lambda comm: distance_moved(comm, True))[0] < 1.0


def inner_round(inner, x_MN, memory):
    if inner is SPARSE:
        rules.sparse_round(x_MN, memory, inner)
        return
    centre, u = memory.setdefault("centre", rules.start_N()), memory.setdefault("u", 0 * x_MN[0])
    delta = centre - x_MN.mean(0)
    u[:] = 0.9 * u + delta
    centre -= 0.7 * (delta + 0.9 * u)
    x_MN[:] = centre


@pytest.mark.parametrize("every", [4, 5], ids=["aligned", "not aligned"])
@pytest.mark.parametrize("inner", [SPARSE, DILOCO], ids=["sparse", "diloco"])
def test_an_inner_rule_restarts_from_the_result_of_the_outer_rule(inner, every):
    memories, last_round = [{}, {}], [0]

    def recursion(x_MN, step, _):
        if step - last_round[0] == 2 or step % every == 0:
            last_round[0] = step
            for group, memory in enumerate(memories):
                inner_round(inner, x_MN[2 * group : 2 * group + 2], memory)
        if step % every == 0:
            x_MN += 0.5 * (x_MN.mean(0) - x_MN)
            for group, memory in enumerate(memories):
                memory["centre"][:] = x_MN[2 * group]

    chain = [inner, Average(every=every, pull=0.5)]
    histories = run_threads(
        4, lambda comm: rules.train(comm, chain, [PAIRS, [0] * 4], dtype=torch.float32)
    )
    expected = rules.run_textbook(rules.Case(inner, recursion), 4)
    np.testing.assert_allclose(np.stack(histories, 1), expected, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize(
    "outer", [Leader(every=5, pull=0.7), Qsparse(every=5, density=0.3), Average(every=5, pull=0.3)]
)
def test_the_replicas_of_an_inner_group_keep_one_centre(outer):
    def centre_at_the_end(comm):
        replica = rules.Replica(comm, [SPARSE, outer], [PAIRS, [0] * 4], torch.float32)
        for step in range(1, 13):  # the last step has an inner round
            x_N = replica.step(step, comm.rank)
        return x_N.tobytes()

    centres = run_threads(4, centre_at_the_end)
    assert centres[0] == centres[1] != centres[2] == centres[3]


@pytest.mark.parametrize("inner", [SPARSE, DILOCO], ids=["sparse", "diloco"])
@pytest.mark.parametrize(
    "outer", [Gossip(), Elastic(), Downpour(), Leader(drip=0.1), Leader(asynchronous=True)]
)
def test_outer_rules_that_move_replicas_between_rounds_are_refused(inner, outer):
    with pytest.raises(ValueError, match=f'"{outer.kind}" after it would move its replicas apart'):
        check_rule_order([inner, outer])


def test_an_outer_rule_must_not_split_the_groups_of_a_sparse_rule():
    check_groups_nested([SPARSE, Average()], [PAIRS, [0] * 4])
    check_groups_nested([Average(), SPARSE], [PAIRS, [0, 1, 0, 1]])
    with pytest.raises(ConfigError, match="splits the groups"):
        check_groups_nested([SPARSE, Average(scope="cross")], [PAIRS, [0, 1, 0, 1]])
