"""Rounds in which each rank owns a shard: on CPUs and the simulated GPU, and in bfloat16."""

from __future__ import annotations

import tracemalloc
from contextlib import suppress
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from hpctrain.custom_loop.replicas import backup as replica_backup
from hpctrain.custom_loop.replicas.synchronizer import ReplicaSynchronizer
from hpctrain.optimizer import muon
from hpctrain.params.flat import FlatModel
from hpctrain.research.sync import sparse_messages
from hpctrain.research.sync.sparse_messages import BLOCK, SparseMessage, SparseRound
from hpctrain.sync import (
    Average,
    DiLoCo,
    Elastic,
    FedAware,
    Leader,
    OrthoLoCo,
    Qsparse,
    SparseLoCo,
    hierarchical_allreduce,
)
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.transport import tensor_collectives
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.threads import RankError, run_threads
from tests.support.fake_communicator import FakeCommunicator
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_nccl import with_nccl

pytestmark = pytest.mark.slow

PAIRS = [0, 0, 1, 1]
RULES = {
    "average": [Average(every=2, pull=0.5)],
    "diloco": [DiLoCo(every=2)],
    "leader": [Leader(every=2, drip=0.3)],
    "all elements": [Qsparse(every=2, density=1.0, value="float32", clip_to_median=True)],
    "nested": [DiLoCo(every=1, buffers="own"), Leader(every=3)],
    "whole vector": [Elastic(every=2)],
}
BY_SHARD = {
    "sparseloco": [SparseLoCo(every=2, chunk=16, density=0.2)],
    "qsparse": [Qsparse(every=2, density=0.2, value="bfloat16")],
    "int4": [DiLoCo(every=2, wire_dtype="int4")],
    "orthogonal": [OrthoLoCo(every=2)],
}
"""Rules whose compression depends on where the shards begin."""


class Replica:
    """A model with buffers, whose ranks all get their replica's random gradients."""

    def __init__(self, comm, rules, replica_of, device="cpu", dtype=torch.float32):
        conv = nn.Conv2d(3, 5, 3).to(dtype, memory_format=torch.channels_last)
        self.model = nn.Sequential(conv, nn.BatchNorm2d(5))
        self.random = torch.Generator().manual_seed(0)
        for parameter in self.model.parameters():
            parameter.data.copy_(torch.randn(parameter.shape, generator=self.random))
        self.random.manual_seed(1 + replica_of[comm.rank])
        flat = FlatModel(self.model.to(device), allows_bfloat16=True)
        self.optimizer = torch.optim.SGD(flat.parameters, lr=0.1)
        layout = ReplicaLayout.from_replica_indices(comm, replica_of)
        scopes = RankGroupResolver(comm, "node")
        self.sync = ReplicaSynchronizer(
            rules, self.model, self.optimizer, flat, comm, layout, scopes
        )

    @torch.no_grad()
    def train(self, steps, lr=0.1):
        self.optimizer.param_groups[0]["lr"] = lr
        for _ in range(steps):
            self.sync.before_update(float(torch.rand((), generator=self.random)), 1)
            self.sync.before_step(self.optimizer)
            for tensor in self.tensors():
                tensor.sub_(lr * torch.randn(tensor.shape, generator=self.random).to(tensor.device))
            self.sync.after_step(self.optimizer)
            self.sync.after_update()
        return self.weights()

    def tensors(self):
        return [*self.model.parameters(), self.model[1].running_mean]

    def weights(self):
        return torch.cat([t.detach().float().flatten() for t in self.tensors()]).cpu().numpy()


def train(rules, replica_of, node_of=None, **options):
    """Return each rank's own and averaged weights, (size, 2, N)."""

    def program(comm):
        replica = Replica(comm, rules, replica_of, **options)
        own = replica.train(5)
        with replica.sync.temporarily_averaged():
            mean = replica.weights()
        np.testing.assert_array_equal(replica.weights(), own)
        replica.sync.collectives.close()
        return own, mean

    return np.array(run_threads(len(replica_of), program, node_of=node_of or replica_of))


@pytest.mark.cross_product
@pytest.mark.parametrize("replica_of", [PAIRS, [0, 1, 1, 0, 1], [0, 1, 1]], ids=str)
@pytest.mark.parametrize("name", RULES)
def test_replicas_of_several_ranks_match_replicas_of_one_rank(name, replica_of):
    expected = train(RULES[name], [0, 1])
    np.testing.assert_allclose(expected[0, 1], expected[:, 0].mean(0), atol=1e-6)
    np.testing.assert_allclose(train(RULES[name], replica_of), expected[replica_of], atol=1e-6)


@pytest.mark.cross_product
@pytest.mark.parametrize("nccl", [True, False], ids=["nccl", "mpi"])
@pytest.mark.parametrize("name", ["diloco", "leader", "whole vector", *BY_SHARD])
def test_rounds_on_a_gpu_match_the_cpu(name, nccl, monkeypatch):
    """Two replicas share a node, and the third has a surplus rank."""
    layout = [0, 0, 1, 1, 2, 2, 2], [0, 0, 0, 0, 1, 1, 1]
    run = partial(train, (RULES | BY_SHARD)[name], *layout)
    monkeypatch.setattr(muon, "_COEFFICIENTS", muon._DAMPED_COEFFICIENTS)  # as on a GPU
    expected = run()
    monkeypatch.setattr(tensor_collectives, "_STAGED_ELEMENTS", 50)
    with_nccl(monkeypatch)
    monkeypatch.setenv(tensor_collectives.BACKEND_ENV, "auto" if nccl else "mpi")
    with one_gpu(monkeypatch):
        actual = run(device="cuda")
    if name == "orthogonal":  # in bfloat16, which moves some elements to another 4-bit level
        assert np.linalg.norm(actual - expected) < 0.04 * np.linalg.norm(expected)
    else:
        np.testing.assert_allclose(actual, expected, atol=2e-6)


def test_an_unknown_backend_is_refused(monkeypatch):
    monkeypatch.setenv(tensor_collectives.BACKEND_ENV, "gloo")
    with pytest.raises(RankError, match='is "gloo"; set it to "auto" or "mpi"'):
        run_threads(2, lambda comm: tensor_collectives.CollectivesPool(comm, torch.device("cuda")))


@pytest.mark.parametrize("name", ["diloco", "sparseloco", "leader"])
def test_the_rule_state_is_sharded_over_the_ranks_of_a_replica(name):
    def sizes(comm):
        state = Replica(comm, (RULES | BY_SHARD)[name], [0, 0, 0, 1, 1, 1]).sync.rules.state()
        return max(placed.tensor.numel() for placed in state.tensors.values())

    assert sum(run_threads(6, sizes)) == 2 * (160 if name == "leader" else 150)


def test_a_replica_with_nan_in_one_shard_copies_all_weights_of_the_leader():
    def program(comm):
        replica = Replica(comm, [Leader(every=1)], PAIRS)
        if comm.rank > 1:
            replica.model[0].weight.data[0] = torch.nan
        return replica.train(1).tobytes()

    assert len(set(run_threads(4, program))) == 1


@pytest.mark.parametrize(
    "rule",
    [
        DiLoCo(every=2),
        Average(every=2, wire_dtype="int4"),
        SparseLoCo(every=2, density=1.0, value="float32"),
        FedAware(every=2),
        OrthoLoCo(every=2),
    ],
    ids=lambda rule: rule.kind,
)
def test_bfloat16_rounding_does_not_move_the_center_at_a_zero_learning_rate(rule):
    def program(comm):
        replica = Replica(comm, [rule], PAIRS, dtype=torch.bfloat16)
        before = replica.train(4)
        tensors = replica.sync.rules.state().tensors
        center = next(p.tensor for n, p in tensors.items() if n.endswith(("centre", "start")))
        saved = center.clone()
        assert not saved[:50].equal(saved[:50].bfloat16().float())
        np.testing.assert_array_equal(replica.train(6, lr=0.0), before)
        assert center.equal(saved)

    run_threads(4, program, node_of=PAIRS)


@pytest.mark.parametrize("name", RULES)
def test_bfloat16_stays_near_float32(name):
    expected = train(RULES[name], PAIRS)
    np.testing.assert_allclose(train(RULES[name], PAIRS, dtype=torch.bfloat16), expected, atol=0.05)


@pytest.mark.parametrize("others_wait", [False, True])
def test_an_exception_on_one_rank_neither_blocks_nor_loses_the_replica(others_wait, monkeypatch):
    monkeypatch.setattr(replica_backup, "_WAIT_AFTER_ERROR_S", 0.0 if others_wait else 600.0)

    def program(comm):
        replica = Replica(comm, RULES["diloco"], PAIRS)
        own = replica.train(1)
        with suppress(OSError), replica.sync.temporarily_averaged():
            if comm.rank == 0:
                raise OSError("the disk is full")
            if others_wait:
                comm.barrier()
        if others_wait and comm.rank == 0:
            comm.barrier()
            replica.sync.finish_restore()
        np.testing.assert_array_equal(replica.weights(), own)

    run_threads(4, program)


def test_each_rank_gets_its_own_weights_back_after_a_temporary_average():
    def program(comm):
        replica = Replica(comm, RULES["diloco"], PAIRS)
        replica.model[0].bias.data += comm.rank
        own = replica.weights()
        with replica.sync.temporarily_averaged():
            replica.model[0].weight.data.zero_()
        np.testing.assert_array_equal(replica.weights(), own)

    run_threads(4, program)


def apply_messages(comm, x_N, numba=False):
    """Return the mean over the senders of the non-zero elements, and their distinct indices."""
    members = ReplicaGroup(comm, range(comm.size), [0] * comm.size, len(x_N))
    indices_E = x_N.nonzero()[:, 0]
    messages = SparseRound(
        members, SparseMessage(indices_E, x_N[indices_E], len(x_N), "float16"), 0.0, numba=numba
    )
    n_distinct = messages.count_distinct()
    mean_N = torch.zeros_like(x_N)
    messages.subtract_mean(mean_N, np.ones(comm.size), -1.0, over_senders=True)
    return mean_N, n_distinct


@pytest.mark.parametrize("n", [0, 5, BLOCK, 5 * BLOCK + 7])
@pytest.mark.parametrize("densities", [[0.0, 0.0], [0.0, 0.02, 0.1], [1.0, 0.0, 0.3, 0.2]], ids=str)
def test_sparse_messages_give_the_mean_over_their_senders(n, densities, monkeypatch):
    """Every other rank uses the numba kernels."""
    monkeypatch.setattr(sparse_messages, "_CPU_SLICE_LIMITS", (2, 50_000))
    random = np.random.default_rng(n)
    sent_MN = random.random((len(densities), n)) < np.array(densities)[:, None]
    sent_MN[:, BLOCK : 2 * BLOCK] = False
    x_MN = (sent_MN * 6 * random.integers(1, 100, sent_MN.shape)).astype(np.float32)
    results = run_threads(
        len(x_MN), lambda comm: apply_messages(comm, torch.tensor(x_MN[comm.rank]), comm.rank % 2)
    )
    for mean_N, n_distinct in results:
        assert n_distinct == sent_MN.any(0).sum()
        np.testing.assert_array_equal(mean_N, x_MN.sum(0) / sent_MN.sum(0).clip(1))


def test_the_memory_for_sparse_messages_does_not_grow_with_the_replicas(monkeypatch):
    monkeypatch.setattr(sparse_messages, "_CPU_SLICE_LIMITS", (32, 1 << 17))
    x_N = torch.zeros(16 * BLOCK)
    x_N[::160] = 1.0

    def peak(replicas):
        comm = FakeCommunicator.for_simulated_cluster(replicas, 1)
        tracemalloc.start()
        mean_N, _ = apply_messages(comm, x_N)
        nbytes = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        torch.testing.assert_close(mean_N, x_N)
        return nbytes

    assert peak(260) < 1.5 * peak(60)


@pytest.mark.parametrize("node_of", [[0, 0, 0], [0, 0, 1, 1, 1]], ids=str)
def test_a_sum_larger_than_the_shared_memory_window_is_correct(node_of, monkeypatch):
    monkeypatch.setattr(hierarchical_allreduce, "_WINDOW_BYTES", 64)

    def program(comm):
        members = ReplicaGroup(comm, range(comm.size), [0] * comm.size, 101)
        for n, dtype in [(101, np.float32), (1, np.float64), (31, np.float64)]:
            vector_N = np.arange(1, n + 1, dtype=dtype) * 2**comm.rank
            members.sum(vector_N)
            np.testing.assert_array_equal(vector_N, np.arange(1, n + 1) * (2**comm.size - 1))

    run_threads(len(node_of), program, node_of=node_of)


def test_the_state_of_a_single_replica_is_recognized_without_its_layout():
    """A single replica leaves its center behind, so several replicas must not be pulled to it."""
    rules = [Elastic(every=2)]

    def save(comm):
        replica = Replica(comm, rules, [0])
        replica.train(4)
        return replica.model.state_dict(), replica.sync.rules.state()

    def resume(comm):
        replica = Replica(comm, rules, [0, 1, 2])
        replica.model.load_state_dict(weights)
        before = replica.weights()
        replica.sync.rules.load_state(state)
        np.testing.assert_allclose(replica.train(4, lr=0.0), before, atol=1e-6)

    ((weights, state),) = run_threads(1, save)
    del state.counters["0_elastic.layout"]
    run_threads(3, resume)
