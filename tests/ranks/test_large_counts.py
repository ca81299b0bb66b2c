"""Buffers beyond MPI's 32-bit counts, with the limit lowered to a few elements."""

from __future__ import annotations

import numpy as np
import pytest

pytestmark = pytest.mark.ranks(1, 2, 3)

LIMIT = 16
LENGTHS = [0, 3, 4, LIMIT - 1, LIMIT, LIMIT + 1, 3 * LIMIT + 5]


class RefusingMpi:
    """Passes calls on to an mpi4py communicator, unless a buffer exceeds the limit."""

    def __init__(self, comm):
        self._comm = comm

    def Dup(self):
        return RefusingMpi(self._comm.Dup())

    def __getattr__(self, name):
        def call(*arguments, **keywords):
            for argument in arguments:
                is_typed = isinstance(argument, tuple | list) and len(argument)
                buffer = argument[0] if is_typed else argument
                if isinstance(buffer, np.ndarray):
                    assert buffer.size <= LIMIT, f"{name} got {buffer.size} elements"
            return getattr(self._comm, name)(*arguments, **keywords)

        return call


@pytest.fixture
def narrow(comm, monkeypatch):
    from hpctrain.transport.mpi import large_counts

    duplicate = comm.duplicate()
    monkeypatch.setattr(large_counts, "MAX_COUNT", LIMIT)
    monkeypatch.setattr(duplicate, "_comm", RefusingMpi(duplicate._comm))
    return duplicate


def vector(rank, n):
    return np.arange(n, dtype=np.float32) + 100 * rank


def test_reductions_are_correct_above_the_count_limit(narrow):
    for n in LENGTHS:
        expected = sum(vector(rank, n) for rank in range(narrow.size))
        blocking, started, sharded = (vector(narrow.rank, n) for _ in range(3))
        handle = narrow.iallreduce(started)
        narrow.allreduce(blocking)
        narrow.reduce_scatter(sharded)
        narrow.allgather(sharded)
        handle.wait()
        assert handle.test()
        np.testing.assert_array_equal([blocking, started, sharded], [expected] * 3)


def test_allgather_and_alltoall_are_correct_above_the_count_limit(narrow):
    ranks = range(narrow.size)
    for n in LENGTHS:
        gathered, exchanged = np.empty((2, narrow.size, n), np.float32)
        rows = np.array([vector(narrow.rank + 10 * dest, n) for dest in ranks])
        first = narrow.iallgather(vector(narrow.rank, n), gathered)
        narrow.ialltoall(rows, exchanged).wait()
        first.wait()
        np.testing.assert_array_equal(gathered, [vector(rank, n) for rank in ranks])
        np.testing.assert_array_equal(exchanged, gathered + 1000 * narrow.rank)
        texts = [vector(rank, n * rank).tobytes() for rank in ranks]
        assert narrow.allgather_bytes(texts[narrow.rank]) == texts


def test_sends_broadcasts_and_mailboxes_are_correct_above_the_count_limit(narrow):
    source, dest = ((narrow.rank + step) % narrow.size for step in (-1, 1))
    mailbox = narrow.mailbox()
    for n in LENGTHS:
        arrived, spread = np.empty(n, np.float32), vector(narrow.rank, n)
        sending = narrow.isend(vector(narrow.rank, n), dest)
        narrow.irecv(arrived, source).wait()
        sending.wait()
        narrow.broadcast(spread, 0)
        np.testing.assert_array_equal([arrived, spread], [vector(source, n), vector(0, n)])
        mailbox.post(dest, vector(narrow.rank, n))
    posts = [(sender, payload.tobytes()) for sender, payload in mailbox.drain()]
    assert posts == [(source, vector(source, n).tobytes()) for n in LENGTHS]


@pytest.mark.ranks(2)
def test_a_message_one_segment_longer_than_its_buffer_is_refused(narrow):
    peer = 1 - narrow.rank
    sending = narrow.isend(np.zeros(2 * LIMIT, np.uint8), peer)
    with pytest.raises(ValueError, match="must fill its buffer exactly"):
        narrow.irecv(np.empty(LIMIT, np.uint8), peer).wait()
    narrow.irecv(np.empty(0, np.uint8), peer).wait()
    sending.wait()
