"""OrthoLoCo's rule "scheduled", against a reference that is written from its formulas."""

from __future__ import annotations

import copy
import math

import numpy as np
import pytest
import torch
from contract.rules import Lossless
from torch import nn

from hpctrain.custom_loop.replicas.synchronizer import ReplicaSynchronizer
from hpctrain.params.flat import FlatModel
from hpctrain.sync import Orthogonal, OrthoLoCo, outer_schedule
from hpctrain.sync.config import expand_preset
from hpctrain.sync.hidden_matrices import find_hidden_matrices
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.threads import run_threads
from tests.support.orthogonal_reference import muon_orthogonal

pytestmark = pytest.mark.slow

N = 166
MATRICES = {35: (8, 5), 83: (4, 6), 107: (4, 6)}
"""The hidden matrix and the two experts of `Replica`, by their start."""
HEAD = slice(131, N)


def falling(step):
    return 0.1 * min(step / 10, 20 / step, 1.0)


def change(replica, step):
    """Return an update with a steady part, a part that the replicas share, and an own one."""
    seeds = [98, 0], [99, step], [replica, step]
    return 0.01 * sum(np.random.default_rng(seed).normal(size=N) for seed in seeds)


class Replica:
    """An embedding, a hidden layer and stacked experts, and an output layer in a second group."""

    def __init__(self, comm, replica_of, settings=(), **keys):
        experts = nn.ParameterList([torch.zeros(2, 4, 6)])
        model = nn.ModuleList(
            [nn.Embedding(7, 5), nn.Linear(5, 8), experts, nn.Linear(5, 7, False)]
        )
        self.flat, self.index = FlatModel(model), replica_of[comm.rank]
        self.flat.params_P.zero_()
        *body, head = self.flat.parameters
        groups = [{"params": body} | dict(settings), {"params": [head]}]
        self.optimizer = torch.optim.SGD(groups, lr=0.1)
        layout = ReplicaLayout.from_replica_indices(comm, replica_of)
        self.rules = [expand_preset(OrthoLoCo(**keys))]
        scopes = RankGroupResolver(comm, "node")
        self.sync = ReplicaSynchronizer(
            self.rules, model, self.optimizer, self.flat, comm, layout, scopes
        )
        self.rounds = {}
        """The metrics of each round, by its step."""
        self.sync.rules.after_outermost_round = self.note_round

    def note_round(self, members, step):
        metrics = self.sync.rules.collect_metrics()
        self.rounds[step] = {name.partition(".")[2]: value for name, value in metrics.items()}

    def train(self, until, lr=falling, head_lr=None):
        for step in range(self.sync.step + 1, until + 1):
            self.optimizer.param_groups[0]["lr"] = lr(step)
            self.optimizer.param_groups[1]["lr"] = (head_lr or lr)(step)
            self.sync.before_update(0.0, 1)
            self.step_to(self.flat.params_P + torch.from_numpy(change(self.index, step)))
            self.sync.after_update()
        return self

    def step_to(self, weights):
        self.sync.before_step(self.optimizer)
        self.flat.params_P.copy_(weights)
        self.sync.after_step(self.optimizer)

    def resume(self, other):
        self.step_to(other.flat.params_P)
        self.sync.load_state(copy.deepcopy(other.sync.state()))
        return self


def cosine(a, b):
    return np.vdot(a, b) / np.linalg.norm(a) / np.linalg.norm(b)


def reference(replicas, beta, until):
    """Return the weights after the last round, and each round's step and metrics."""

    def v(h):
        return h * (1 - beta**2) - 2 * beta * (1 - beta**h)

    x, u = np.zeros((2, N))
    t, h, previous, rounds = 0, 3, None, {}
    while t + h <= until:
        changes = [sum(change(r, t + i + 1) for i in range(h)) for r in range(replicas)]
        t += h
        d = np.mean(changes, 0)
        diversity = np.mean([c @ c for c in changes]) / (d @ d)
        e = 0.0
        if previous:
            d_before, h_before = previous
            n = beta * (1 - beta**h) * (1 - beta**h_before) / math.sqrt(v(h) * v(h_before))
            e = max(0.0, (cosine(d, d_before) - n) / (1 - n))
        u = (u + d) / 2
        m = (u + d) / 2
        gamma = 1 + math.sqrt(diversity) / 2
        update = gamma * m
        for start, shape in MATRICES.items():
            where = slice(start, start + math.prod(shape))
            even = muon_orthogonal(m[where].reshape(shape)).ravel()
            even *= np.linalg.norm(m[where]) / np.linalg.norm(even)
            update[where] = gamma * even / max(cosine(m[where], even), 0.1) + e * m[where]
        x += update
        rounds[t] = {"period": h, "outer_lr": gamma, "drift": e, "replica_diversity": diversity}
        previous = d, h
        peak = max(map(falling, range(1, t + 1)))
        h = round(np.clip(min(4 * peak / falling(t), t / 10), 3, 64))
    return x, rounds


@pytest.mark.parametrize(
    ("replica_of", "settings", "beta"),
    [
        ([0], {}, 0.0),
        ([0, 1, 2], {"betas": (0.7, 0.99)}, 0.7),
        ([0, 0, 1, 1], {"momentum": 0.5}, 0.5),
    ],
    ids=["plain SGD", "Adam", "momentum, as in SGD and Muon"],
)
def test_the_rule_equals_its_formulas(replica_of, settings, beta, monkeypatch):
    monkeypatch.setattr("hpctrain.sync.average.choose_int4_codec", lambda *_, **__: Lossless())
    expected, rounds = reference(max(replica_of) + 1, beta, until=65)
    assert rounds[max(rounds)]["drift"] > 0.2
    replicas = run_threads(
        len(replica_of),
        lambda comm: Replica(comm, replica_of, settings).train(max(rounds)),
        node_of=replica_of,
    )
    for replica in replicas:
        assert torch.equal(replica.flat.params_P, replicas[0].flat.params_P)
        assert list(replica.rounds) == list(rounds)
        for step, metrics in rounds.items():
            found = {name: replica.rounds[step][name] for name in metrics}
            assert found == pytest.approx(metrics, abs=1e-4)
    error = np.linalg.norm(replicas[0].flat.params_P.numpy() - expected)
    tolerance = 1e-3 if len(replicas) == 1 else 1e-2  # a split matrix travels in bfloat16
    assert error < tolerance * np.linalg.norm(expected)


@pytest.mark.parametrize(
    ("step", "lr", "period"),
    [(3, 1.0, 3), (40, 1.0, 4), (900, 0.25, 16), (90, 0.25, 9), (900, 1e-9, 64), (900, 0.0, 4)],
)
def test_the_period_grows_as_the_learning_rate_falls(step, lr, period):
    assert outer_schedule.next_period(step, lr, 1.0) == period


def periods(replica):
    return [metrics["period"] for metrics in replica.rounds.values()]


def test_a_rate_that_rises_again_shortens_the_next_round():
    def restarting(step):
        return 0.001 if 40 < step < 80 else 0.1

    (replica,) = run_threads(1, lambda comm: Replica(comm, [0]).train(92, restarting))
    assert periods(replica)[-4:] == [6, 7, 8, 4]


def test_the_rate_that_has_fallen_least_decides_for_all_groups_and_replicas():
    def program(comm):
        head_lr = (lambda step: 0.1) if comm.rank == 1 else falling
        return periods(Replica(comm, [0, 1]).train(60, falling, head_lr))

    assert run_threads(2, program) == 2 * [12 * [3] + 6 * [4]]


def test_parameters_with_a_rate_of_0_take_no_outer_step():
    (replica,) = run_threads(1, lambda comm: Replica(comm, [0]).train(6, head_lr=lambda step: 0.0))
    moved = sum(change(0, step) for step in range(1, 7))
    np.testing.assert_allclose(replica.flat.params_P[HEAD], moved[HEAD], atol=1e-6)


def test_a_resume_within_a_round_has_the_same_bits():
    def spike(step):  # only the checkpoint knows of this peak
        return 0.15 if step == 49 else 0.1

    def program(comm):
        first = Replica(comm, [0, 1]).train(50, spike)
        second = Replica(comm, [0, 1]).resume(first)
        for replica in (first, second):
            replica.train(64, spike)
        assert torch.equal(first.flat.params_P, second.flat.params_P)
        assert periods(second) == [4, 5, 6]

    run_threads(2, program)


@pytest.mark.parametrize(
    ("before", "after", "is_scheduled"),
    [
        ({}, {}, True),
        ({"rule": "fixed"}, {}, False),
        ({"rule": "fixed"}, {"rule": "scheduled"}, True),
        ({}, {"rule": "fixed"}, False),
        ({}, {"every": 5}, False),
        ({}, {"outer": Orthogonal(lr=2.0)}, False),
        ({}, {"adapt": "diversity"}, False),
        ({}, {"every": 5, "rule": "scheduled"}, True),
    ],
)
def test_a_run_keeps_its_rule_unless_its_settings_name_one(before, after, is_scheduled):
    def program(comm):
        replica = Replica(comm, [0], **after).resume(Replica(comm, [0], **before).train(4))
        (resolved,) = replica.sync.rules.resolve(replica.rules)
        assert ("scheduled" in resolved.describe()) == is_scheduled
        *_, last = replica.train(36).rounds.values()
        assert ("drift" in last) == is_scheduled

    run_threads(1, program)


@pytest.mark.parametrize(
    ("layers", "positions"),
    [
        (lambda: [nn.Embedding(9, 4), nn.Linear(4, 9, False), nn.Linear(4, 4, False)], [2]),
        (lambda: [nn.Embedding(9, 4), nn.Linear(4, 9, False), nn.Linear(4, 9, False)], [1]),
        (lambda: [nn.Embedding(4, 4), *(nn.Linear(4, n, False) for n in (4, 4, 2))], [1, 2, 3]),
        (
            lambda: [nn.Conv1d(3, 4, 3, bias=False), nn.ParameterList([torch.ones(2, 3, 3)])],
            [0, 1, 1],
        ),
    ],
    ids=["an early head", "a layer like the head", "layers like the positions", "three dimensions"],
)
def test_hidden_matrices_are_orthogonalized_but_embeddings_and_heads_are_not(layers, positions):
    matrices = find_hidden_matrices(FlatModel(nn.ModuleList(layers())), scheduled=True)
    assert [matrix.position for matrix in matrices] == positions
