"""Lets exiting ranks wait for each other with a timeout, which MPI_Finalize does not have."""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
import zlib

import numpy as np

from hpctrain.transport.mpi.load_library import MPI

_POLL_S = 0.001
"""The interval is short, since a ring over n ranks may need a poll for each of its 2 n steps."""
_PROBE_INTERVAL_S = 0.01
_NUM_PROBES = 5
"""MPI may need several calls before it sees a message that has arrived."""


class ExitChannel:
    """Tells a rank whether the others are exiting too. Collective to create.

    Args:
        comm: All ranks. It is duplicated, because the others may be in one of its collectives.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._error_comm = comm.Dup()
        self._end_comm = comm.Dup()
        self._pid = os.getpid()
        self._end_request: MPI.Request | None = None
        self._has_ended = False
        self._end_code = np.zeros(1, np.int64)
        neighbors = {(comm.rank + offset) % comm.size for offset in (-1, 1)} - {comm.rank}
        self._neighbor_codes = dict.fromkeys(neighbors, 0)
        self._sends: list[MPI.Request] = []
        self._end_lock = threading.Lock()
        """Delays MPI_Finalize in another thread while this rank is in `wait_for_end`."""
        # MPI_Finalize begins by deleting this attribute, so a rank whose script calls that
        # function itself still takes part in `wait_for_end`.
        key = MPI.Comm.Create_keyval(delete_fn=self._on_finalize)
        MPI.COMM_SELF.Set_attr(key, True)

    @property
    def is_open(self) -> bool:
        """False on a single rank, in a forked child, and after MPI_Finalize."""
        return bool(self._neighbor_codes) and os.getpid() == self._pid and not MPI.Is_finalized()

    @property
    def largest_code(self) -> int:
        """The largest exit code of all ranks, once `wait_for_end` has succeeded."""
        return int(self._end_code[0])

    def wait_for_same_error(self, text: str, timeout_s: float) -> bool:
        """Return True if all ranks call this in time, and with the same text. Collective."""
        checksum = zlib.crc32(text.encode())
        # One reduction finds the smallest checksum and, negated, the largest.
        minima = np.array([checksum, -checksum], np.int64)
        request = self._error_comm.Iallreduce(MPI.IN_PLACE, minima, MPI.MIN)
        return _wait(request, timeout_s) and bool(minima[0] == -minima[1])

    def wait_for_end(self, code: int, timeout_s: float = math.inf) -> bool:
        """Return True if the programs of all ranks end in time, with any code. Collective."""
        with self._end_lock:
            if self._has_ended:
                return True
            if self._end_request is None:
                self._end_code[0] = code % 256  # the operating system keeps only the lowest 8 bits
                self._end_request = self._end_comm.Iallreduce(MPI.IN_PLACE, self._end_code, MPI.MAX)
            if not _wait(self._end_request, timeout_s):
                return False
            # Some MPI libraries warn about messages that are left over.
            self._receive_codes()
            MPI.Request.Testall(self._sends)
            self._has_ended = True
            return True

    def announce_code(self, code: int) -> None:
        """Tell the two neighboring ranks this rank's exit code; 0 withdraws it. Local.

        In a ring, they are the first to miss this rank. Telling all ranks would not scale.
        """
        self._sends += [self._end_comm.isend(code, rank) for rank in self._neighbor_codes]

    def receive_neighbor_code(self) -> int:
        """Return the error code with which a neighboring rank is exiting, or 0. Local."""
        with contextlib.suppress(MPI.Exception):  # a killed neighbor has no code
            for _ in range(_NUM_PROBES):
                self._receive_codes()
                time.sleep(_PROBE_INTERVAL_S)
        return max(self._neighbor_codes.values(), key=abs)  # sys.exit(-1) has a negative code

    def _receive_codes(self) -> None:
        for rank in self._neighbor_codes:
            while message := self._end_comm.improbe(rank):
                self._neighbor_codes[rank] = message.recv()

    def _on_finalize(self, *_: object) -> None:
        # If Horovod has initialized MPI, its thread finalizes MPI on every rank as soon as the
        # first rank exits. The main thread of a slower rank may then still be in `wait_for_end`.
        if self.is_open:
            self.wait_for_end(0)


def _wait(request: MPI.Request, timeout_s: float) -> bool:
    """Wait for a request without keeping a core busy, and return False on a timeout."""
    deadline_s = time.monotonic() + timeout_s
    while not request.Test():
        if time.monotonic() > deadline_s:
            return False
        time.sleep(_POLL_S)
    return True
