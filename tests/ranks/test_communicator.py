"""The MPI communicator satisfies the `Communicator` contract."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
from contract import communicators

from hpctrain.transport.communicator import Communicator, TrafficCounter
from hpctrain.transport.topology import Topology


@pytest.mark.ranks(1, 2, 3, 4)
@pytest.mark.parametrize("check", communicators.CHECKS, ids=lambda check: check.__name__)
def test_the_mpi_communicator_passes_the_contract_check(
    check: Callable[[Communicator], None], comm: Communicator
) -> None:
    check(comm)


@pytest.mark.ranks(4)
@pytest.mark.parametrize("check", communicators.CHECKS, ids=lambda check: check.__name__)
def test_a_sub_communicator_passes_the_contract_check(
    check: Callable[[Communicator], None], comm: Communicator
) -> None:
    part = comm.split(0 if comm.rank != 1 else None, key=-comm.rank)
    if part is not None:
        check(part)


@pytest.mark.ranks(2, 3, 4)
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("n", [(1 << 18) - 1, 1 << 18, 300_001, 2_500_003])
def test_ring_between_nodes_is_bitwise_identical_to_the_library(n, dtype, comm, monkeypatch):
    """Runs of earlier versions used MPI_Allreduce, and must resume with the same sums."""
    from hpctrain.transport.mpi import communicator as module

    if comm.mpich_ring or not comm.algorithm.startswith("ring from"):
        pytest.skip(f"this MPI keeps its own all-reduce: {comm.algorithm}")
    calls, ring = [], module.ring_allreduce
    monkeypatch.setattr(module, "ring_allreduce", lambda *args: calls.append(ring(*args)))
    nodes = Topology.from_node_labels(range(comm.size), [f"node{r}" for r in range(comm.size)])
    mpi_comm = module.MPI.COMM_WORLD.Dup()
    between_nodes = module.MpiCommunicator(mpi_comm, nodes, TrafficCounter(), "ring", own_ring=True)
    ours = np.random.default_rng(comm.rank).standard_cauchy(n).astype(dtype)
    ours[comm.rank], ours[-1] = np.inf, np.finfo(dtype).max
    library = ours.copy()
    comm.allreduce(library)
    assert not calls
    between_nodes.allreduce(ours)
    assert bool(calls) == (ours.nbytes >= 1 << 20)
    assert ours.tobytes() == library.tobytes()


@pytest.mark.ranks(2)
def test_too_long_a_message_is_refused_if_it_has_arrived_before_the_receive(comm):
    peer = 1 - comm.rank
    sending = comm.isend(np.zeros(16, np.uint8), peer)
    comm.barrier()
    with pytest.raises(ValueError, match="more bytes arrived for a buffer of 8"):
        comm.irecv(np.empty(8, np.uint8), peer).wait()
    sending.wait()
