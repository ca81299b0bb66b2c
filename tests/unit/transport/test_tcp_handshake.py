"""A greeting is read whole, however it arrives, and only a job's own ranks are accepted."""

import socket

import pytest

from hpctrain.transport.tcp_handshake import accept_peer, make_token, send_greeting

TOKEN = "0123456789abcdef" * 2
HANGS_S = 120.0


@pytest.fixture
def server():
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(HANGS_S)
        yield server


@pytest.fixture
def client(server):
    with socket.create_connection(server.getsockname(), HANGS_S) as client:
        yield client


def test_a_token_has_128_bits():
    assert len(bytes.fromhex(make_token())) == 16


@pytest.mark.parametrize("part_bytes", [1, 4096])
@pytest.mark.parametrize("identity", [None, 0, {"host": "nœud", "gpus": ["a", "b"]}])
def test_exactly_the_greeting_is_read(identity, part_bytes, server, client, monkeypatch):
    recv = socket.socket.recv
    monkeypatch.setattr(socket.socket, "recv", lambda peer, size: recv(peer, min(size, part_bytes)))
    send_greeting(client, TOKEN, identity)
    client.sendall(b"!")
    client.close()
    peer, received = accept_peer(server, TOKEN, HANGS_S)
    with peer:
        assert received == identity
        assert peer.gettimeout() is None
        assert peer.recv(1) == b"!"


def test_a_rank_of_another_job_is_refused(server, client):
    send_greeting(client, TOKEN[:-1] + "0")
    assert accept_peer(server, TOKEN, HANGS_S) is None


@pytest.mark.parametrize("text", ["", TOKEN[:5], TOKEN, TOKEN + "\0\0\0\x021", TOKEN + "\0\0\0\1{"])
def test_an_incomplete_or_damaged_greeting_is_refused(text, server, client):
    client.sendall(text.encode())
    client.close()
    assert accept_peer(server, TOKEN, HANGS_S) is None


def test_a_silent_client_is_disconnected(server, client):
    assert accept_peer(server, TOKEN, 0.0) is None
    assert client.recv(1) == b""
