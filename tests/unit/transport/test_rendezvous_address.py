"""Finding an address at which each node reaches rank 0, even if its host name does not work."""

from __future__ import annotations

import socket
from dataclasses import replace

import pytest

from hpctrain.errors import BackendError
from hpctrain.host.interfaces import Interface
from hpctrain.transport import nccl_reducer, rendezvous_address
from hpctrain.transport.failure_detection.node_heartbeat import NodeFailureDetector
from hpctrain.transport.rendezvous_address import HOST_ENV, find_rank0_address, own_hostname_and_ips
from hpctrain.transport.threads import RankError, run_threads

NODES = (0, 1, 1)


@pytest.fixture
def network(monkeypatch):
    """Rank 0's name leads to an interface that nobody else is on."""
    answering = {"10.0.0.1"}
    monkeypatch.setattr(
        rendezvous_address, "own_hostname_and_ips", lambda: ["node0", "192.0.2.1", "10.0.0.1"]
    )
    monkeypatch.setattr(rendezvous_address, "_can_connect", lambda at, port: at in answering)
    return answering


def test_each_node_takes_the_first_address_that_answers(network):
    expected = [("127.0.0.1", ""), ("10.0.0.1", ""), ("10.0.0.1", "")]
    assert run_threads(3, find_rank0_address, node_of=NODES) == expected
    assert run_threads(2, find_rank0_address) == [("127.0.0.1", "")] * 2


def test_simulated_nodes_reach_the_store_of_nccl_on_their_own_machine():
    def rank_program(comm):
        simulated = comm.duplicate()
        simulated.topology = comm.topology.with_simulated_nodes(3)
        store = nccl_reducer.create_tcp_store(simulated, 60.0)
        store.set(f"rank {comm.rank}", "here")
        comm.barrier()
        answer = store.get("rank 3")
        comm.barrier()  # rank 0 serves the store until all have read
        return answer

    assert run_threads(4, rank_program) == [b"here"] * 4


def test_real_nodes_with_one_host_name_still_test_the_addresses(network, monkeypatch):
    monkeypatch.setattr(rendezvous_address, "is_single_node", lambda: False)

    def rank_program(comm):
        comm.topology = replace(comm.topology, hosts=("container",) * 3)
        return find_rank0_address(comm)

    assert run_threads(3, rank_program, node_of=NODES)[1] == ("10.0.0.1", "")


def test_all_ranks_fail_immediately_if_no_address_works(network):
    """The failure must not wait for the rendezvous timeout of half an hour."""
    network.clear()
    problem = "node1 cannot reach node0 or 192.0.2.1 or 10.0.0.1 by TCP"
    assert run_threads(3, find_rank0_address, node_of=NODES) == [
        ("127.0.0.1", problem),
        *[("", problem)] * 2,
    ]
    with pytest.raises(RankError, match=f"{problem}.*{HOST_ENV}=ib0") as refused:
        run_threads(3, lambda comm: nccl_reducer.create_tcp_store(comm, 1.0), node_of=NODES)
    assert isinstance(refused.value.__cause__, BackendError)
    watches = run_threads(3, lambda comm: NodeFailureDetector(comm, print), node_of=NODES)
    assert [watch.note for watch in watches] == [problem] * 3


def test_the_rendezvous_address_can_be_set_by_interface_or_host_name(monkeypatch):
    interfaces = [Interface("ib0", "10.0.0.1", "10.0.0.0/8")]
    monkeypatch.setattr(rendezvous_address, "list_interfaces", lambda: interfaces)
    monkeypatch.delenv(HOST_ENV, raising=False)
    assert own_hostname_and_ips() == [socket.gethostname(), "10.0.0.1"]
    monkeypatch.setenv(HOST_ENV, "ib0")
    assert own_hostname_and_ips() == ["10.0.0.1"]
    monkeypatch.setenv(HOST_ENV, "node0i")
    assert own_hostname_and_ips() == ["node0i"]


def test_an_address_of_this_node_itself_is_skipped():
    """Container bridges have the same address on every node."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert not rendezvous_address._can_connect("127.0.0.1", server.getsockname()[1])
