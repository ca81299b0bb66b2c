"""The orthogonalized outer step, against its formula and in every layout of the ranks."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
from contract.rules import Lossless, int4_round_trip
from torch import nn

from hpctrain.config.loader import load_config
from hpctrain.config.toml_write import config_to_toml
from hpctrain.config.topology_warnings import job_layout_warnings
from hpctrain.custom_loop.replicas.synchronizer import ReplicaSynchronizer
from hpctrain.errors import ConfigError, NonFinite
from hpctrain.params.flat import FlatModel
from hpctrain.state import State, shard_bounds
from hpctrain.sync import Orthogonal, OrthoLoCo, orthogonal
from hpctrain.sync.config import expand_preset
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.threads import run_threads
from tests.support.orthogonal_reference import muon_orthogonal

pytestmark = pytest.mark.slow

RULE = expand_preset(OrthoLoCo(every=2, outer=Orthogonal(lr=1.7, momentum=0.6)))
MATRICES = {(20, 12): slice(35, 275), (4, 27): slice(295, 403)}
"""The hidden matrices of `Replica`, between an embedding, two biases and a single row."""
N = 416


def change(replica: int, step: int) -> np.ndarray:
    """Return a replica's update, most of which all replicas share."""
    shared, own = (np.random.default_rng([seed, step]).normal(size=N) for seed in (99, replica))
    return 0.01 * (shared + 0.5 * own).astype(np.float32)


class Replica:
    def __init__(self, comm, replica_of, groups="node"):
        layers = nn.Embedding(7, 5), nn.Linear(12, 20), nn.Conv2d(3, 4, 3), nn.Linear(8, 1)
        model = nn.ModuleList(layers)
        self.flat, self.index = FlatModel(model), replica_of[comm.rank]
        self.flat.params_P.zero_()
        self.optimizer = torch.optim.SGD(self.flat.parameters, lr=0.1)
        layout = ReplicaLayout.from_replica_indices(comm, replica_of)
        scopes = RankGroupResolver(comm, groups)
        self.sync = ReplicaSynchronizer(
            [RULE], model, self.optimizer, self.flat, comm, layout, scopes
        )

    def train(self, steps):
        for step in steps:
            self.sync.before_update(0.0, 1)
            self.sync.before_step(self.optimizer)
            self.flat.params_P.add_(torch.from_numpy(change(self.index, step)))
            self.sync.after_step(self.optimizer)
            self.sync.after_update()
        return self.flat.params_P.numpy().copy()


def formula(size, quantize=lambda x: x):
    """Return the parameters after three rounds."""
    x_N, momentum_N = np.zeros((2, N))
    slices = [slice(*shard_bounds(N, owner, size)) for owner in range(size)]
    for step in (0, 2, 4):
        changes = [change(r, step) + change(r, step + 1) for r in range(size)]
        mean_N = np.concatenate(
            [
                np.mean(
                    [c[part] if r == owner else quantize(c[part]) for r, c in enumerate(changes)], 0
                )
                for owner, part in enumerate(slices)
            ]
        )
        momentum_N = 0.6 * momentum_N + 0.4 * mean_N
        update_N = 1.7 * (0.6 * momentum_N + 0.4 * mean_N)
        for shape, where in MATRICES.items():
            result = muon_orthogonal(update_N[where].reshape(shape)).ravel()
            update_N[where] = result * np.linalg.norm(update_N[where]) / np.linalg.norm(result)
        x_N += np.concatenate([quantize(update_N[part]) for part in slices])
    return x_N


@pytest.mark.parametrize(
    ("replica_of", "node_of", "groups"),
    [
        ([0], [0], "node"),
        ([0, 0, 0], [0, 0, 0], "node"),
        ([0, 1, 1, 0, 1], [0, 1, 1, 0, 1], "node"),
        ([0, 1, 2, 3, 4, 5, 6], [0, 0, 1, 1, 2, 2, 3], "nodes:2"),
    ],
    ids=["alone", "one replica", "a surplus rank", "nodes and groups"],
)
def test_each_matrix_is_orthogonalized_once_as_the_formula_says(
    replica_of, node_of, groups, monkeypatch
):
    shapes, real = [], orthogonal.orthogonalize
    monkeypatch.setattr("hpctrain.sync.average.choose_int4_codec", lambda *_, **__: Lossless())
    monkeypatch.setattr(orthogonal, "orthogonalize", lambda m: shapes.append(m.shape) or real(m))
    results = run_threads(
        len(node_of),
        lambda comm: Replica(comm, replica_of, groups).train(range(6)),
        node_of=node_of,
    )
    assert len({result.tobytes() for result in results}) == 1
    assert sorted(shapes) == sorted(3 * list(MATRICES))
    expected = formula(max(replica_of) + 1)
    assert np.linalg.norm(results[0] - expected) < 0.02 * np.linalg.norm(expected)  # bfloat16


def test_a_4_bit_round_matches_the_formula_with_quantization_in_both_directions():
    (result, *_) = run_threads(3, lambda comm: Replica(comm, range(3)).train(range(6)))
    errors = [np.abs(result - formula(3, q)) for q in (int4_round_trip, lambda x: x)]
    np.testing.assert_allclose(errors[0][275:295], 0.0, atol=1e-6)
    assert np.median(errors[0]) < 0.1 * np.median(errors[1])


def test_a_resume_is_bitwise_identical_and_the_momentum_is_sharded_without_copies():
    def program(comm):
        first, second = (Replica(comm, [0, 0, 1, 1, 2, 2]) for _ in range(2))
        first.train(range(3))
        second.train([7, 8, 9])
        state = first.sync.rules.state()
        copies = {name: replace(p, tensor=p.tensor.clone()) for name, p in state.tensors.items()}
        second.sync.before_step(second.optimizer)
        second.flat.params_P.copy_(first.flat.params_P)
        second.sync.after_step(second.optimizer)
        second.sync.rules.load_state(State(copies, state.counters))
        assert first.train(range(3, 6)).tobytes() == second.train(range(3, 6)).tobytes()
        return len(copies["0_average.momentum"].tensor)

    assert sum(run_threads(6, program, node_of=[0, 0, 1, 1, 2, 2])) == N


def test_nan_on_one_replica_stops_all():
    def program(comm):
        replica = Replica(comm, range(3))
        replica.train([0])
        replica.sync.before_step(replica.optimizer)
        replica.flat.params_P[40] *= float("nan") if comm.rank == 2 else 1.0
        replica.sync.after_step(replica.optimizer)
        with pytest.raises(NonFinite):
            replica.train([1])

    run_threads(3, program)


@pytest.mark.parametrize("scale", [0.0, 1e-12, 1e6])
def test_orthogonalization_keeps_the_norm_at_any_scale(scale):
    matrix = scale * torch.randn(9, 5, generator=torch.Generator().manual_seed(0))
    before = float(matrix.double().norm())
    orthogonal.orthogonalize(matrix)
    assert float(matrix.double().norm()) == pytest.approx(before, rel=1e-5, abs=0)


@pytest.mark.parametrize(
    ("replicas", "every", "lr"), [(1, 32, 1.5), (4, 20, 1.98), (32, 4, 3.0), (1024, 3, 3.45)]
)
def test_the_fixed_rule_sets_period_and_outer_rate_by_the_number_of_replicas(
    replicas, every, lr, tmp_path
):
    run = load_config(None, ['sync=[{kind="ortholoco", rule="fixed"}]']).run
    (tmp_path / "saved.toml").write_text(config_to_toml(run))
    assert load_config(tmp_path / "saved.toml").run == run
    rule = run.sync[0].for_replicas(replicas)
    assert (run.exchange.scope, rule.every, round(rule.outer.lr, 2)) == ("node", every, lr)
    assert RULE.for_replicas(replicas) == RULE


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ('kind="average", every="auto"', "needs an orthogonal outer step"),
        ('kind="ortholoco", unit="seconds"', "give a number"),
        ('kind="ortholoco", every=0', "every"),
        ('kind="diloco", rule="fixed"', "rule needs an orthogonal outer step"),
        ('kind="ortholoco", rule="scheduled", adapt="diversity"', "drop adapt"),
        ('kind="diloco", outer={kind="orthogonal"}', 'set wire_dtype = "int4"'),
    ],
)
def test_incompatible_settings_are_refused(keys, message):
    with pytest.raises(ConfigError, match=message):
        load_config(None, [f"sync=[{{{keys}}}]", "exchange.scope=node"])


def test_topk_rounds_that_send_more_than_4_bit_rounds_get_a_warning():
    run = load_config(None, ['sync=[{kind="sparseloco"}]']).run
    assert job_layout_warnings(run, nodes=16, ranks_per_node=2) == []
    (warning,) = job_layout_warnings(run, nodes=32, ranks_per_node=2)
    assert warning.startswith("on 32 nodes, top-k rounds send 2 times as much as 4-bit rounds")
