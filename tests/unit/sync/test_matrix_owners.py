"""The trips of matrices to their owners, when all ranks of a replica hold rows of them."""

from __future__ import annotations

from itertools import accumulate, pairwise

import pytest
import torch

from hpctrain.state import shard_bounds
from hpctrain.sync import matrix_owners
from hpctrain.sync.hidden_matrices import MatrixRange
from hpctrain.sync.owner_assignment import assign_owners
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.transport.tensor_collectives import CollectivesPool
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import GPU, one_gpu
from tests.support.fake_gpu_nccl import with_nccl

ROWS = [(2, 2), (3, 0), (3, 2), (1, 1), (9, 9), (0, 3), (2, 1), (2, 2), (1, 1)]
"""Each matrix's rows in the two shards. An expert of a stack may lie in only one."""


@pytest.mark.parametrize(("batch_elements", "owner"), [(1, None), (1000, (1, 0))])
@pytest.mark.parametrize("device", [torch.device("cpu"), GPU], ids=str)
def test_owners_transform_whole_matrices_and_return_the_shards_without_a_host_sync(
    device, batch_elements, owner, monkeypatch
):
    """As after balancing, a given owner also gets matrices of which it holds nothing."""
    wholes = torch.arange(3.0 * sum(map(sum, ROWS))).view(-1, 3).split(list(map(sum, ROWS)))

    def program(comm):
        replica, shard = divmod(comm.rank, 2)
        edges = [0, *accumulate(3 * rows[shard] for rows in ROWS)]
        ranges = [MatrixRange(0, slice(*e), sum(ROWS[i])) for i, e in enumerate(pairwise(edges))]
        slices = [slice(*shard_bounds(edges[-1], r, 2)) for r in range(2)]

        def take_slice(matrices):
            parts = [matrix.split(ROWS[i])[shard] for i, matrix in enumerate(matrices)]
            return torch.cat(parts).view(-1)[slices[replica]]

        peers, shards = comm.split_by([0, 1, 0, 1]), comm.split_by([0, 0, 1, 1])
        pool = CollectivesPool(comm, device)
        members = ReplicaGroup(peers, [0, 1], [0, 0], edges[-1], pool, shards)
        owners = matrix_owners.MatrixOwners(ranges, slices, members)
        slice_L = take_slice(wholes).to(device)
        waits = gpu.waits_here
        owners.transform(slice_L, lambda matrix: matrix.copy_(matrix.flip(0)), lambda _: True)
        assert gpu.waits_here == waits
        assert slice_L.cpu().equal(take_slice([matrix.flip(0) for matrix in wholes]))

    monkeypatch.setattr(matrix_owners, "_BATCH_ELEMENTS", batch_elements)
    if owner:
        monkeypatch.setattr(matrix_owners, "assign_owners", lambda *_, **__: [owner] * len(ROWS))
    with_nccl(monkeypatch)
    with one_gpu(monkeypatch) as gpu:
        run_threads(4, program, node_of=[0, 0, 1, 1])


@pytest.mark.parametrize(
    ("n", "balanced", "replicas"),
    [(10**7, True, [0, 1]), (10**7, False, [1, 1]), (9, True, [1, 1])],
)
def test_balancing_separates_two_large_matrices_of_one_replica(n, balanced, replicas):
    pieces = {0: n, 1: n, 2: n}
    owners = assign_owners([[pieces, {}], [{}, pieces]], 8, balanced=balanced)
    assert owners == list(zip(replicas, [0, 1], strict=True))
