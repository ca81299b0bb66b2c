"""Building blocks of sync rules: traffic, mixing matrices, minimum norms, groups and leaders."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from hpctrain.builders.sync import build_rule
from hpctrain.data.array_dataset import InMemoryArrayDataset
from hpctrain.data.replica_probe_set import hold_out_scoring_samples
from hpctrain.data.spec import CompactDataset
from hpctrain.params.flat import FlatModel
from hpctrain.research.sync.fedaware import min_norm_convex_weights
from hpctrain.research.sync.gossip_mixing import build_mixing_matrix
from hpctrain.sync import Average, FedAware, Leader
from hpctrain.sync.config import check_mixing_matrix
from hpctrain.sync.parameter_payload import FlatParameterPacker
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.replica_layout import check_replicas_connected
from hpctrain.sync.rule import RuleContext, TrainingStepInfo
from hpctrain.sync.sync_schedule import ElapsedStepsAndTime
from hpctrain.transport.threads import run_threads

D = 960
"""Entries, divisible by all sizes below; 8 bytes each."""


def inter_bytes(size, node_of, act, replica_of=None):
    """Sum over ranks of the bytes that `act(members, vector)` sends between nodes."""

    def body(comm):
        members = ReplicaGroup(comm, replica_of or range(size), [0] * size, D)
        before = comm.ledger.bytes_sent_inter
        act(members, np.full(D, float(comm.rank)))
        return comm.ledger.bytes_sent_inter - before

    return sum(run_threads(size, body, node_of=node_of))


@pytest.mark.parametrize("node_of", [[0, 1], [0, 1, 2, 3], [0, 0, 1, 1], [0, 1, 0, 1, 2, 2]])
class TestBytes:
    def test_averaging_sends_twice_the_bytes_of_a_leader_broadcast(self, node_of):
        size, nodes = len(node_of), max(node_of) + 1
        mean = inter_bytes(size, node_of, lambda members, x: members.mean(x))
        lead = inter_bytes(size, node_of, lambda members, x: members.broadcast(x, size - 1))
        assert mean == 2 * (nodes - 1) * D * 8
        assert lead == (nodes - 1) * D * 8

    def test_a_node_that_is_one_replica_sends_its_vector_once(self, node_of):
        nodes = max(node_of) + 1
        mean = inter_bytes(len(node_of), node_of, lambda m, x: m.mean(x), node_of)
        lead = inter_bytes(len(node_of), node_of, lambda m, x: m.broadcast(x, 0), node_of)
        assert mean == 2 * (nodes - 1) * D * 8
        assert lead == (nodes - 1) * D * 8


@pytest.mark.parametrize(
    "node_of", [[0], [0, 0, 0], [0, 1, 1], [0, 1, 0, 1, 1], [0, 0, 1, 1], [0, 1, 1, 0]]
)
@pytest.mark.parametrize("by_node", [False, True])
def test_replica_group_collectives_give_the_expected_results(node_of, by_node):
    size = len(node_of)
    replica_of = node_of if by_node else list(range(size))
    count = max(replica_of) + 1

    def body(comm):
        members = ReplicaGroup(comm, replica_of, [0] * size, 7)
        local = replica_of[comm.rank]
        x = np.arange(7.0) + 10.0 * local
        mean = x.copy()
        members.mean(mean)
        np.testing.assert_allclose(mean, np.arange(7.0) + 5.0 * (count - 1))
        led = x.copy()
        members.broadcast(led, count - 1)
        np.testing.assert_array_equal(led, np.arange(7.0) + 10.0 * (count - 1))
        gathered = members.gather([local, 2.0])
        np.testing.assert_array_equal(gathered[:, 0], np.arange(count))
        after, before = (local + 1) % count, (local - 1) % count
        if count > 1:
            (arrived,) = members.receive(x, [after], [before])
            np.testing.assert_array_equal(arrived, np.arange(7.0) + 10.0 * before)
        rows = members.exchange_pieces(x)
        joined = np.empty(7)
        members.join_pieces(rows.sum(0), joined)
        if members.across is not None:
            broadcast = members.gather_rows(np.array([local, 3]))
            np.testing.assert_array_equal(broadcast, [[number, 3] for number in range(count)])
        np.testing.assert_allclose(joined, mean * count)
        gram = rows @ rows.T
        members.sum_pieces(gram)
        vectors = np.arange(7.0) + 10.0 * np.arange(count)[:, None]
        np.testing.assert_allclose(gram, vectors @ vectors.T)
        members.close()

    run_threads(size, body, node_of=node_of)


def test_node_and_cross_scopes_connect_all_replicas():
    check_replicas_connected(range(4), [[0, 1, 0, 1], [0, 0, 1, 1]])


@pytest.mark.slow
@pytest.mark.parametrize("graph", ["ring", "grid", "exponential", "one_peer", "full"])
@pytest.mark.parametrize("size", range(1, 17))
def test_mixing_matrices_are_doubly_stochastic_and_connect_all(graph, size):
    product = np.eye(size)
    for step in range(3 * size):
        matrix = build_mixing_matrix(graph, size, step)
        check_mixing_matrix(matrix.tolist())
        product = matrix @ product
    assert (product > 0).all()


@pytest.mark.parametrize("size", [2, 4, 8, 16])
def test_one_peer_rounds_average_exactly(size):
    product = np.eye(size)
    for step in range(int(math.log2(size))):
        product = build_mixing_matrix("one_peer", size, step) @ product
    np.testing.assert_allclose(product, 1.0 / size)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.integers(1, 6), st.integers(1, 5), st.integers(0, 2**32 - 1))
def test_the_convex_weights_give_the_point_of_minimum_norm(count, dimension, seed):
    """At the point p of least norm <p, v_i> >= |p|^2 for all i."""
    v = np.random.default_rng(seed).normal(size=(count, dimension))
    w = min_norm_convex_weights(v @ v.T, tolerance=1e-9, max_iters=20_000)
    p = w @ v
    assert w.min() >= 0
    assert w.sum() == pytest.approx(1.0)
    assert (v @ p).min() >= p @ p - 1e-3 * max(1.0, p @ p)


def elect(losses, vectors, **keys):
    """Every rank's parameters after one election."""
    config = Leader(every=1, pull=0.25, window=1, **keys)

    def body(comm):
        module = nn.Linear(len(vectors[0]), 1, bias=False, dtype=torch.float64)
        module.weight.data[:] = torch.tensor(vectors[comm.rank], dtype=torch.float64)
        flat = FlatModel(module)
        payload = FlatParameterPacker(flat, {}, comm.split(comm.rank, 0))
        members = ReplicaGroup(comm, range(comm.size), [0] * comm.size, payload.size)
        rule = build_rule(config, RuleContext(members, payload, flat.grad_norm))
        at = TrainingStepInfo(ElapsedStepsAndTime(1, 0.0), 0.1, losses[comm.rank], 1)
        rule.observe(at)
        rule.run_sync_round(at, payload.pack())
        return flat.params_P.tolist(), rule.metrics_to_log()["leader"]

    return run_threads(len(losses), body)


@pytest.mark.parametrize("form", ["direction", "projection"])
@pytest.mark.parametrize(
    ("moves", "common"),
    [
        # Of (3, 0) and (0, 4), units at right angles: d = (0.5, 0.5).
        ([[3.0, 0.0], [0.0, 0.0], [0.0, 4.0]], [0.5, 0.5]),
        ([[0.0, 0.0], [0.0, 0.0], [0.0, 0.0]], [0.0, 0.0]),
    ],
)
def test_fedaware_still_moves_when_a_replica_has_no_samples(form, moves, common):
    length = 7 / 3  # mean of |delta|, and as it happens <v, d> / <d, d> with v = (1, 4/3)

    def body(comm):
        flat = FlatModel(nn.Linear(2, 1, bias=False, dtype=torch.float64))
        start = flat.params_P.clone()
        members = ReplicaGroup(comm, range(3), [0] * 3, 2)
        payload = FlatParameterPacker(flat, {}, members.inside)
        rule = build_rule(FedAware(form=form), RuleContext(members, payload, flat.grad_norm))
        flat.params_P.sub_(torch.tensor(moves[comm.rank]))
        rule.run_sync_round(
            TrainingStepInfo(ElapsedStepsAndTime(16, 0.0), 0.1, 1.0, 1), payload.pack()
        )
        payload.unpack()
        return (start - flat.params_P).tolist()

    for moved in run_threads(3, body):
        assert moved == pytest.approx([length * share for share in common])


def test_the_leader_keeps_its_parameters_bit_by_bit():
    result = elect([3.0, 1.0, 2.0], [[0.1, 0.7], [0.3, 1e-9], [1e9, -2.0]])
    assert [leader for _, leader in result] == [1, 1, 1]
    assert result[1][0] == [0.3, 1e-9]
    assert result[0][0] == pytest.approx([0.15, 0.525])


@pytest.mark.parametrize(("lr", "pull"), [(0.05, 0.3), (0.1, 0.6), (0.4, 0.6)])
def test_the_pull_decays_with_the_learning_rate_and_never_exceeds_its_setting(lr, pull):
    """A scaled learning rate may exceed lr.base; a pull above 1 would overshoot the leader."""
    assert Leader(pull=0.6, pull_follows_lr=True).pull_at(lr, 0.1) == pytest.approx(pull)


@pytest.mark.parametrize("odd", [math.nan, math.inf, -math.inf])
def test_a_diverged_replica_never_leads_and_is_recovered(odd):
    by_loss = elect([odd, 5.0], [[1.0], [2.0]])
    assert [leader for _, leader in by_loss] == [1, 1]
    by_parameters = elect([0.0, 5.0], [[odd], [2.0]])
    assert by_parameters[0] == ([2.0], 1)


def test_all_ranks_break_an_election_tie_alike_and_the_seed_decides_the_winner():
    leaders = set()
    for seed in range(20):
        config = Leader(every=1)

        def body(comm, seed=seed, config=config):
            flat = FlatModel(nn.Linear(1, 1, bias=False))
            members = ReplicaGroup(comm, range(3), [0] * 3, 1)
            payload = FlatParameterPacker(flat, {}, members.inside)
            rule = build_rule(config, RuleContext(members, payload, flat.grad_norm, seed=seed))
            at = TrainingStepInfo(ElapsedStepsAndTime(1, 0.0), 0.1, 1.0, 1)
            rule.observe(at)
            rule.run_sync_round(at, flat.params_P.detach())
            return rule.metrics_to_log()["leader"]

        chosen = set(run_threads(3, body))
        assert len(chosen) == 1
        leaders |= chosen
    assert leaders == {0, 1, 2}


class Numbers:
    nbytes = 0

    def __len__(self):
        return 50

    def batch(self, indices, epoch):
        return torch.from_numpy(indices), torch.from_numpy(indices)

    def labels(self):
        return np.arange(50) % 3


def test_probe_samples_are_excluded_from_training():
    rest, probe = hold_out_scoring_samples(Numbers(), 10, seed=3)
    trained = rest.batch(np.arange(len(rest)), 0)[0].tolist()
    probed = probe.batch(np.arange(len(probe)), 0)[0].tolist()
    assert len(trained) == 40
    assert sorted(trained + probed) == list(range(50))
    assert (rest.labels() == np.array(trained) % 3).all()


def test_images_are_still_sent_to_a_gpu_as_bytes_with_a_probe():
    pixels = np.arange(50, dtype=np.uint8).reshape(50, 1, 1, 1)
    rest, _ = hold_out_scoring_samples(InMemoryArrayDataset(pixels, np.arange(50)), 10, seed=3)
    assert isinstance(rest, CompactDataset)
    inputs, targets = rest.read_raw_batch(np.arange(40), 0)
    assert inputs.dtype == torch.uint8
    assert inputs.flatten().tolist() == targets.tolist()
    assert torch.equal(rest.to_model_inputs(inputs), rest.batch(np.arange(40), 0)[0])


def test_momentum_is_reset_in_sync_rounds_but_not_by_the_pull_between_them():
    def body(comm):
        flat = FlatModel(nn.Linear(2, 1, bias=False, dtype=torch.float64))
        flat.params_P.add_(comm.rank)
        memory_P = torch.ones(2, dtype=torch.float64)
        alone = comm.split(comm.rank, 0)
        payload = FlatParameterPacker(flat, {}, alone, reset_optimizer=memory_P.zero_)
        members = ReplicaGroup(comm, range(2), [0, 0], payload.size)
        rule = build_rule(Leader(every=2, drip=0.5), RuleContext(members, payload, flat.grad_norm))
        momentum = []
        for step in (1, 2, 3):
            memory_P.fill_(1.0)
            at = TrainingStepInfo(ElapsedStepsAndTime(step, 0.0), 0.1, float(comm.rank), 1)
            rule.observe(at)
            if rule.due(at):
                rule.run_sync_round(at, payload.pack())
                payload.unpack()
            momentum.append(float(memory_P.sum()))
        return momentum

    assert run_threads(2, body) == [[2.0, 0.0, 2.0]] * 2


def test_a_replica_without_a_gradient_has_no_weight():
    def body(comm):
        flat = FlatModel(nn.Linear(2, 1, bias=False, dtype=torch.float64))
        flat.params_P.fill_(comm.rank)
        payload = FlatParameterPacker(flat, {}, comm.split(comm.rank, 0))
        members = ReplicaGroup(comm, range(3), [0] * 3, payload.size)
        norm = [0.0, 1.0, 3.0][comm.rank]
        rule = build_rule(
            Average(every=1, weights="inverse_gradient_norm"),
            RuleContext(members, payload, lambda: norm),
        )
        rule.run_sync_round(
            TrainingStepInfo(ElapsedStepsAndTime(1, 0.0), 0.1, 1.0, 1), payload.pack()
        )
        return flat.params_P.tolist()

    assert run_threads(3, body) == [pytest.approx([1.25, 1.25])] * 3
