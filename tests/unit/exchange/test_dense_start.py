"""Top-k's dense start and compact formats lose nothing, with any collective, kernel or device."""

from __future__ import annotations

import random
from functools import partial

import numpy as np
import pytest
import torch
from contract.rig import (
    ExchangeCase,
    ExchangeRig,
    ShapedParameters,
    assert_close,
    assert_same_bits,
    gradient,
    summed_gradient,
)
from contract.topk import TINY

from hpctrain.builders.exchange import build_exchange
from hpctrain.compress.int4.fused import choose_int4_codec
from hpctrain.exchange import Auto, Topk
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.topk.adam_rule import RESIDUAL_DECAY, AdamRule
from hpctrain.optimizer import AdamW, Sgd
from hpctrain.params.flat import FlatModel
from hpctrain.transport.dense_reducer import make_dense_reducer
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_nccl import with_nccl
from tests.support.int4_training import run_dense_start

pytestmark = pytest.mark.slow

COMPACT = {"index": "elias_fano", "values": "log4"}
NEW = TINY | COMPACT | {"gives": "gradient", "dense_steps": 3}
SHAPES = ((30, 70), (6,), (7, 11))
"""The first matrix fills the 4-bit slices of some senders, and the second only that of one."""
FOUR = [0, 1, 2, 3]
PAIRS = [0, 0, 1, 1, 2, 2]


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch):
    """Ranks as threads take turns, so one that sleeps between two polls holds up all others."""
    monkeypatch.setattr("hpctrain.exchange.bucket_pipeline.pause_after", lambda waited_s: 0.0)


def on_nodes(node_of, program, *arguments):
    return run_threads(len(node_of), lambda comm: program(comm, *arguments), node_of=node_of)


def assert_nothing_is_lost(comm, config, groups=None, shapes=SHAPES):
    """Each step is tried with an overflow first, and then made with the rule for Adam, if any."""
    rig = ExchangeRig(comm, ExchangeCase("new", config, groups=groups), shapes)
    rig.exchange.enable_adam_rule(range(len(shapes)))
    densities = []
    for step in range(6):
        held_P, applied_P = rig.total_residual(), rig.total_applied()
        grad_P = gradient(comm.rank, step, rig.n)
        rig.exchange.take_residual_snapshot()
        spoiled_P = grad_P.copy()
        spoiled_P[0] = (np.inf, np.nan)[step % 2] if comm.rank == step % comm.size else 0.0
        assert not rig.step([spoiled_P])
        rig.exchange.roll_back_residual()
        assert rig.step([grad_P])
        densities.append(rig.exchange.metrics_to_log()["density"])
        if rig.exchange.adam_rule and step >= config.dense_steps:
            held_P *= RESIDUAL_DECAY
        found_P = rig.total_applied() - applied_P + rig.total_residual()
        assert_close(found_P, held_P + summed_gradient(comm, step, rig.n))
        assert_same_bits(comm, rig.total_applied().tobytes())
    assert densities[: config.dense_steps] == [1.0] * config.dense_steps
    rig.exchange.close()
    return densities


CASES = {
    "owners": (Topk(**NEW), FOUR),
    "numba": (Topk(**NEW, kernel="numba"), [0, 1, 2, 0, 1]),
    "gather": (Topk(**NEW, algorithm="gather"), PAIRS),
    "exclusive": (Topk(**NEW | {"values": "float16"}, algorithm="exclusive"), FOUR),
    "by rank": (Topk(**NEW, hierarchy=False), [0, 0, 0]),
    "plain": (Topk(**NEW, rule="plain"), FOUR),
    "update": (Topk(**NEW | {"gives": "update"}), PAIRS),
    "warm-up": (Topk(**NEW | {"dense_steps": 0}, warmup_steps=4), FOUR),
    "tuned": (Topk(**NEW, tune={"cost": "bits"}), FOUR),
    "xi": (Topk(**NEW, xi_every=1), FOUR),
    "auto": (Auto(**NEW, rule="plain"), FOUR),
    "only indices": (Topk(**NEW | {"values": "float32"}), FOUR),
    "only values": (Topk(**NEW | {"index": "block16", "density": 0.001}), FOUR),
    "most elements": (Topk(**NEW | {"density": 0.9}), FOUR),
}


@pytest.mark.parametrize("case", CASES)
def test_the_sum_plus_the_residuals_is_the_gradient(case):
    config, node_of = CASES[case]
    densities, *_ = on_nodes(node_of, assert_nothing_is_lost, config)
    assert densities[3] < 1.0


@pytest.mark.parametrize("keys", [{"density": 1.0}, {}], ids=["all elements", "one node"])
def test_an_exchange_that_selects_nothing_does_not_round(keys):
    def program(comm):
        rig = ExchangeRig(comm, ExchangeCase("new", Topk(**NEW | keys)), SHAPES)
        assert rig.step([gradient(comm.rank, 0, rig.n)])
        assert_close(rig.total_applied(), summed_gradient(comm, 0, rig.n))
        rig.exchange.close()

    on_nodes([0, 1, 2] if keys else [0, 0], program)


@pytest.mark.parametrize("kernel", ["numpy", "numba"])
@pytest.mark.parametrize("groups", [None, "nodes:2"])
def test_shards_may_be_tiny_or_empty(groups, kernel):
    config = Topk(**NEW | {"dense_below": 0, "bucket_mib": 1e-6}, kernel=kernel)
    on_nodes([*PAIRS, 3, 3], assert_nothing_is_lost, config, groups, ((1, 1), (1, 3)))


@pytest.mark.parametrize("seed", range(4))
def test_slice_leaders_lose_nothing_in_drawn_groups(seed):
    draw = random.Random(seed)
    node_of = [node for node in range(draw.randint(4, 6)) for _ in range(1 + seed % 2)]
    group_of = [0, 1, 1, *(draw.randrange(3) for _ in range(3))]
    groups = [[r for r, node in enumerate(node_of) if group_of[node] == g] for g in range(3)]
    config = Topk(**NEW, algorithm=("owner", "gather")[seed // 2], kernel="numba")
    on_nodes(node_of, assert_nothing_is_lost, config, [group for group in groups if group])


@pytest.mark.parametrize(
    ("keys", "optimizer"),
    [({"gives": "update"}, AdamW()), ({"feedback": False, "values": "float32"}, Sgd())],
    ids=["update", "no feedback"],
)
def test_a_start_that_cannot_keep_rounding_errors_sends_float32(keys, optimizer):
    def program(comm):
        rig = ExchangeRig(
            comm, ExchangeCase("new", Topk(**NEW | keys), optimiser=optimizer), SHAPES
        )
        assert "after 3 dense steps in float32" in rig.exchange.algorithm
        for step in range(4):
            assert not rig.total_residual().any()
            assert rig.step([gradient(comm.rank, step, rig.n)], 0.01)
            assert (rig.exchange.metrics_to_log()["density"] == 1.0) == (step < 3)
        assert_same_bits(comm, rig.total_applied().tobytes())
        rig.exchange.close()

    on_nodes([0, 1, 2], program)


def test_a_dense_step_sends_about_four_bits_and_is_close_to_the_sum():
    def program(comm):
        rig = ExchangeRig(comm, ExchangeCase("new", Topk(**NEW)), [(64, 256)])
        before = comm.ledger.bytes_sent_inter
        assert rig.step([gradient(comm.rank, 0, rig.n)])
        sent = comm.ledger.bytes_sent_inter - before
        assert sent == rig.exchange.metrics_to_log()["bytes_formula"] < 2 * 0.75 * rig.n * 4.5 / 8
        exact_P = summed_gradient(comm, 0, rig.n)
        assert 0 < np.linalg.norm(rig.total_applied() - exact_P) < 0.4 * np.linalg.norm(exact_P)
        rig.exchange.close()

    on_nodes(FOUR, program)


def run_on_device(comm, device, config, groups, scales=(1.0,)):
    """Return the summed gradients and the state. Step 1 overflows, and 2 misses a parameter."""
    flat = FlatModel(ShapedParameters(SHAPES).to(device), config.comes_last)
    reducers = partial(make_dense_reducer, comm=comm, device=flat.grads_P.device, stall_check_s=60)
    scopes = RankGroupResolver(comm, groups)
    exchange = build_exchange(config, ExchangeContext(flat, comm, reducers, AdamW(), scopes=scopes))
    exchange.enable_adam_rule(range(len(SHAPES)))
    results = {}
    for step in range(6):
        flat.zero_grad()
        exchange.arm()
        grad_P = torch.from_numpy(gradient(comm.rank, step, flat.n_params))
        flat.views(grad_P)[0].mul_(torch.tensor(scales).repeat(30 // len(scales))[:, None])
        if (step, comm.rank) == (1, 1):
            grad_P[5] = torch.inf
        unreached = [0] if step == 2 else []
        pairs = list(zip(flat.parameters, flat.views(grad_P.to(device)), strict=True))
        sum((p * part).sum() for p, part in pairs[len(unreached) :]).backward()
        assert exchange.finish() == (step != 1)
        exchange.apply(keep=step != 1, unreached=unreached)
        if step != 1:
            results[step] = flat.grads_P[flat.slices[len(unreached)].start :].cpu().clone()
            assert_same_bits(comm, results[step].numpy().tobytes())
    results |= {name: p.tensor.cpu().clone() for name, p in exchange.state().tensors.items()}
    exchange.close()
    return results


@pytest.mark.ci_cases("owners", "gather", "exclusive", "leaders without NCCL")
@pytest.mark.parametrize(
    ("keys", "node_of", "groups"),
    [
        ({}, PAIRS, "node"),
        ({"algorithm": "gather"}, [0, 0, 1, 1], "node"),
        ({"algorithm": "exclusive", "values": "float16"}, [0, 1, 2], "node"),
        ({}, [0, 1, 2, 3, 4], "nodes:2"),
        ({"dense_backend": "mpi"}, FOUR, "nodes:2"),
        ({"dense_backend": "mpi"}, [0, 1, 2], "node"),
    ],
    ids=["owners", "gather", "exclusive", "leaders", "leaders without NCCL", "without NCCL"],
)
def test_numba_numpy_and_the_gpu_give_the_same_results(keys, node_of, groups, monkeypatch):
    """An owner's sums of "log4" values have many ties, which the weights' last bits decide. So
    with owners the GPU, which rounds the running means differently, gets prescribed ones.
    """

    def prescribe_squares(rule, read_sum, densities, step, **_):
        squares_F = (torch.arange(len(rule.squares_F)) * (step + 1)) % 7 + 1.0
        rule.set_squares(squares_F.to(rule.squares_F.device))

    def run(device, kernel):
        return on_nodes(node_of, run_on_device, device, Topk(**NEW | keys, kernel=kernel), groups)

    expected = run("cpu", "numba")
    torch.testing.assert_close(run("cpu", "numpy"), expected, rtol=0, atol=0)
    if "algorithm" not in keys:
        monkeypatch.setattr(AdamRule, "record_sum", prescribe_squares)
        expected = run("cpu", "numba")
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        found = run("cuda", "auto")
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("length", [0, 1, 769, 5000])
def test_a_gpu_rounds_a_shard_of_any_length_in_blocks_as_a_cpu_does(length, monkeypatch):
    """The model is so large that a block has two of the longest slice's seven chunks."""

    make_codec = partial(choose_int4_codec, n=90_000, kernel="numpy")
    expected = run_dense_start(length, "cpu", make_codec)
    with one_gpu(monkeypatch):
        found = run_dense_start(length, "cuda", make_codec)
    torch.testing.assert_close(found, expected)


def test_values_are_relative_to_the_weights_of_the_selection():
    """Unweighted, eight magnitudes could not span these rows, and would lose the small ones."""
    config = Topk(**NEW | {"dense_steps": 1})

    def small_rows(values):
        arguments = "cpu", config.model_copy(update={"values": values}), "node", (1.0,) * 5 + (1e6,)
        summed_P = on_nodes(FOUR, run_on_device, *arguments)[0][3]
        return summed_P[:2100].view(5, 6, 70)[:, 2:4]

    exact, rounded = small_rows("float32"), small_rows("log4")
    is_in_both = (exact != 0) & (rounded != 0)
    assert is_in_both.sum() > 10
    assert (rounded / exact - 1)[is_in_both].abs().median() < 0.25
