"""A node that is gone is noticed; ranks that leave are not.

That the kernel itself finds out needs a node that can be cut off: tests/cluster/test_slurm.py.
"""

from __future__ import annotations

import errno
import queue
import socket
import threading

import pytest

from hpctrain.transport.failure_detection.node_heartbeat import NodeFailureDetector
from hpctrain.transport.threads import run_threads

NODES = [0, 0, 1, 1, 2]


def watched(messages: queue.Queue[tuple[int, str]]) -> list[NodeFailureDetector]:
    return run_threads(
        len(NODES),
        lambda comm: NodeFailureDetector(
            comm, lambda text: messages.put((comm.rank, text)), host="127.0.0.1"
        ),
        node_of=NODES,
    )


@pytest.fixture(autouse=True)
def _no_thread_stays():
    yield
    for thread in threading.enumerate():
        if thread.name == "node watch":
            thread.join(timeout=5)
            assert not thread.is_alive()


def test_one_rank_per_node_connects_and_a_clean_close_is_no_failure():
    messages: queue.Queue[tuple[int, str]] = queue.Queue()
    watches = watched(messages)
    assert [watch.note for watch in watches] == [""] * 5
    assert [len(watch._peers) for watch in watches] == [2, 0, 1, 0, 1]
    for peer in [peer for watch in watches for peer in watch._peers]:
        assert peer.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
        assert peer.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT) == 3
    for watch in reversed(watches):
        watch.close()
    with pytest.raises(queue.Empty):
        messages.get(timeout=0.3)


def test_an_unresponsive_host_is_reported_once(monkeypatch):
    messages: queue.Queue[tuple[int, str]] = queue.Queue()
    watches = watched(messages)
    lost = next(peer for peer, host in watches[0]._peers.items() if host == "node2")

    class Silent:
        def fileno(self):
            return -1

        def recv(self, _):
            raise OSError(errno.ETIMEDOUT, "Connection timed out")

    silent = Silent()
    watches[0]._peers[silent] = watches[0]._peers[lost]
    assert not watches[0]._is_peer_alive(silent)
    assert not watches[0]._is_peer_alive(silent)
    assert messages.get_nowait() == (0, "node2 does not answer any more (Connection timed out)")
    assert messages.empty()
    del watches[0]._peers[silent]
    for watch in watches:
        watch.close()


def test_an_unreachable_rank_0_is_noted(monkeypatch):
    def refused(*_, **__):
        raise ConnectionRefusedError(111, "Connection refused")

    monkeypatch.setattr(socket, "create_connection", refused)
    watches = watched(queue.Queue())
    assert {watch.note.partition(":")[0] for watch in watches} == {"node1 cannot reach 127.0.0.1"}
