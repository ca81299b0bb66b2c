"""Top-k in multi-leader groups loses nothing, and sends little between the groups."""

from __future__ import annotations

import os
import random
from dataclasses import replace

import numpy as np
import pytest
from contract.rig import ExchangeCase, ExchangeRig, gradient
from contract.topk import TINY, full_density_is_dense

from hpctrain.config.checkpoint_size import estimate_bytes_per_parameter
from hpctrain.config.example_configs import EXAMPLES_DIR
from hpctrain.config.loader import load_config
from hpctrain.custom_loop.core.method_arguments import DdpMethods
from hpctrain.errors import ConfigError, UsageError
from hpctrain.exchange import Topk
from hpctrain.sync import Average
from hpctrain.transport.network_hierarchy import HardwareHierarchy, NetworkSwitchPaths
from hpctrain.transport.threads.communicator import ThreadCommunicator
from tests.support.exchange_checkpoints import on_nodes, resume, save

DRAWS = int(os.environ.get("SLICE_LEADER_DRAWS", 6))


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch):
    """Ranks as threads take turns, so one that sleeps between two polls holds up all others."""
    monkeypatch.setattr("hpctrain.exchange.bucket_pipeline.pause_after", lambda waited_s: 0.0)


def case(groups, **keys):
    return ExchangeCase("leaders", Topk(**TINY | keys), groups=groups)


def draw_nodes(draw):
    """Return the node of each rank. Nodes differ in size, and their ranks are not consecutive."""
    sizes = draw.choice([[1], [1, 2], [2, 3]])
    node_of = [node for node in range(draw.randint(3, 6)) for _ in range(draw.choice(sizes))]
    draw.shuffle(node_of)
    return node_of


def draw_groups(draw, node_of):
    n_groups = draw.randint(2, 4)
    group_of_node = [draw.randrange(n_groups) for _ in set(node_of)]
    ranks = range(len(node_of))
    return [[r for r in ranks if group_of_node[node_of[r]] == g] for g in set(group_of_node)]


def run_attempt(comm, row, folder, attempt, events):
    """Return the sums of the kept gradients, of what was applied, and of what is held."""
    rig = ExchangeRig(comm, row)
    if attempt:
        resume(rig, folder)
    given_P = np.zeros(rig.n)
    for step, event in enumerate(events, start=attempt * len(events)):
        grad_P = gradient(comm.rank, step, rig.n)
        if event == "overflow":
            if comm.rank == step % comm.size:
                grad_P[37 * step % rig.n] = np.inf
            assert not rig.step([grad_P])
        elif event == "skip":
            assert rig.step([grad_P], keep=False)
        elif event == "undo":
            applied_P = rig.total_applied()
            rig.exchange.take_residual_snapshot()
            assert rig.step([grad_P])
            rig.exchange.roll_back_residual()
            rig.output_P = applied_P
        else:
            assert rig.step([grad_P])
            given_P += grad_P
    save(rig, folder, attempt + 1)
    comm.allreduce(given_P)
    return given_P, rig.total_applied(), rig.total_residual()


@pytest.mark.ci_cases("0", "1")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(DRAWS))
def test_applied_updates_plus_residuals_equal_the_sum_of_the_gradients(seed, tmp_path):
    draw = random.Random(seed)
    keys = {
        "algorithm": draw.choice(["auto", "gather", "owner"]),
        "values": draw.choice(["float32", "float16", "bfloat16", "sign"]),
        "index": draw.choice(["uint32", "block16"]),
        "density": draw.choice([0.01, 0.2]),
        "warmup_steps": draw.choice([0, 3]),
        "hierarchy": draw.random() < 0.8,
        "dense_below": draw.choice([0, 20]),  # with 0, some slices are empty
    }
    missing_P = 0.0
    node_of = draw_nodes(draw)
    for attempt in range(3):
        if draw.random() < 0.5:
            node_of = draw_nodes(draw)
        row = case(draw_groups(draw, node_of), gives="gradient", **keys)
        events = draw.choices(["keep", "overflow", "skip", "undo"], [4, 1, 1, 1], k=4)
        arguments = {"row": row, "folder": tmp_path, "attempt": attempt, "events": events}
        results = on_nodes(node_of, run_attempt, **arguments)
        given_P, applied_P, held_P = results[0]
        assert all(np.array_equal(result[1], applied_P) for result in results)
        missing_P += given_P - applied_P
        np.testing.assert_allclose(held_P, missing_P, atol=1e-4)
    on_nodes(node_of, full_density_is_dense, row=case(row.groups, values="float32"))


@pytest.mark.parametrize("algorithm", ["gather", "owner"])
def test_sparse_messages_with_room_for_everything_give_the_dense_sum(algorithm):
    def program(comm):
        row = case("nodes:3", algorithm=algorithm, density=0.999, values="float32")
        rig = ExchangeRig(comm, row, shapes=[(8, 40)])
        grad_P = gradient(comm.rank, 0, rig.n)
        rig.step([grad_P])
        comm.allreduce(grad_P)
        np.testing.assert_allclose(rig.total_applied(), grad_P, atol=1e-5)

    on_nodes(range(5), program)


@pytest.mark.slow
@pytest.mark.parametrize(("groups", "is_same"), [("nodes:2", True), ("nodes:3", False)])
def test_a_resume_is_bitwise_identical_or_says_that_it_is_not(groups, is_same, tmp_path, capsys):
    def program(comm):
        whole = ExchangeRig(comm, case("nodes:2", gives="gradient"))
        whole.step([gradient(comm.rank, 0, whole.n)])
        save(whole, tmp_path, 1)
        resumed = ExchangeRig(comm, case(groups, gives="gradient"))
        resume(resumed, tmp_path)
        for rig in (whole, resumed):
            rig.step([gradient(comm.rank, 1, rig.n)])
        return whole.flat.grads_P.equal(resumed.flat.grads_P)

    assert on_nodes(range(5), program) == [is_same] * 5
    assert capsys.readouterr().err.count("resumes in other groups") == (not is_same)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["gather", "owner"])
@pytest.mark.parametrize(("nodes", "per_group"), [(4, 2), (8, 4), (7, 3)])
def test_traffic_between_groups_depends_only_on_the_number_of_groups(
    nodes, per_group, algorithm, monkeypatch
):
    crossing = []
    isend = ThreadCommunicator.isend

    def count(comm, buffer, dest, tag=0):
        if comm.rank // per_group != dest // per_group:
            crossing.append(buffer.nbytes)
        return isend(comm, buffer, dest, tag)

    def program(comm):
        row = case(f"nodes:{per_group}", algorithm=algorithm)
        rig = ExchangeRig(comm, row, shapes=[(200, 100), (560,)])
        rig.step([gradient(comm.rank, 0, rig.n)])
        return rig.exchange.metrics_to_log()["bytes_between_groups"]

    monkeypatch.setattr(ThreadCommunicator, "isend", count)
    assert set(on_nodes(range(nodes), program)) == {sum(crossing)}
    n_groups = -(-nodes // per_group)
    copies = n_groups if algorithm == "gather" else 2
    assert sum(crossing) == pytest.approx((n_groups - 1) * 4 * (copies * 2000 + 2 * 560), rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("groups", "keys", "reason"),
    [
        ("nodes:2", {"algorithm": "exclusive"}, '"exclusive" has no slice leaders'),
        ("nodes:2", {"feedback": False, "values": "float32"}, "need feedback"),
        ("world", {}, "save nothing in groups of 3 nodes"),
        ("nodes:1", {}, "save nothing in groups of 1+1+1 nodes"),
        ("switch", {}, "SLURM_TOPOLOGY_ADDR is not set"),
        ("node", {"hierarchy": False}, ""),
    ],
)
def test_an_exchange_without_leaders_stays_flat_and_says_why(groups, keys, reason):
    def program(comm, groups):
        rig = ExchangeRig(comm, case(groups, **keys))
        rig.step([gradient(comm.rank, 0, rig.n)])
        return rig.params(), rig.exchange.algorithm

    params_P, text = on_nodes([0, 0, 1, 2], program, groups=groups)[0]
    assert np.array_equal(params_P, on_nodes([0, 0, 1, 2], program, groups=None)[0][0])
    assert ("; flat: " in text) == bool(reason)
    assert reason in text


@pytest.mark.parametrize(
    ("nodes", "sizes"), [(1, [1]), (2, [2]), (4, [2, 2]), (10, [4, 3, 3]), (256, [16] * 16)]
)
def test_auto_forms_equal_groups_of_consecutive_nodes(nodes, sizes):
    groups = HardwareHierarchy.from_node_and_rank_counts(nodes, 2).group_ranks("auto")
    assert list(groups) == [group for group, size in enumerate(sizes) for _ in range(2 * size)]


@pytest.mark.parametrize(("leaves", "groups"), [("abaa", (0, 1, 0, 0)), ("aaaa", (0, 0, 0, 0))])
def test_auto_prefers_the_switches(leaves, groups):
    switches = NetworkSwitchPaths(tuple(("core", leaf) for leaf in leaves), "")
    hierarchy = replace(HardwareHierarchy.from_node_and_rank_counts(4, 1), switches=switches)
    assert hierarchy.group_ranks("auto") == groups


def test_auto_groups_are_refused_as_the_scope_of_replicas():
    with pytest.raises(ConfigError, match="only route"):
        load_config(EXAMPLES_DIR / "full.toml", ["exchange.scope=group", 'sync=[{kind="leader"}]'])
    with pytest.raises(UsageError, match="only route"):
        DdpMethods.from_arguments(sync=[Average(scope="group"), Average()], groups="auto")


def test_a_checkpoint_estimate_has_a_residual_for_each_group():
    run = load_config(EXAMPLES_DIR / "full.toml").run
    weights, nodes, groups = 1, 16, 4
    assert estimate_bytes_per_parameter(run, nodes, 2).exact == 4 * (weights + 2 * nodes + groups)
