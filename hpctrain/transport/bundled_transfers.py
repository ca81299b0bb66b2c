"""Lets several tasks share their messages, so that each peer gets one message in each hop.

A task is a generator. Instead of sending, it yields a `Transfer`: a matrix with one row for each
message. `run_together` waits until all tasks have done so, joins their matrices side by side, and
sends the result. So which rows travel together depends only on the tasks, and never on timing.

Shapes: M ranks, R rows, B elements of a row.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np
import torch

from hpctrain.transport.communicator import AsyncOpHandle, Communicator


class RowHop(Protocol):
    """One phase of messages, each of which is a row of a matrix."""

    def send(self, rows_RB: np.ndarray, tag: int) -> Generator[AsyncOpHandle, None, np.ndarray]:
        """Send the rows, and return those that arrive. It yields handles to wait on. Collective."""


class Transfer:
    """A task's rows for a hop. When `run_together` resumes the task, `received` is set.

    Args:
        hop: The hop.
        rows_RB: The rows to send, of any dtype.
        inbox: The contiguous array that receives the rows; by default a new one.
    """

    received: np.ndarray

    def __init__(self, hop: RowHop, rows_RB: np.ndarray, inbox: np.ndarray | None = None) -> None:
        self.hop = hop
        self.rows_RB = rows_RB
        self.inbox = inbox

    def test(self) -> bool:
        return hasattr(self, "received")

    def wait(self) -> None:
        assert self.test(), "a transfer is sent only if its task yields it to `run_together`"


def send_rows(hop: RowHop, rows_RB: np.ndarray) -> Generator[AsyncOpHandle, None, np.ndarray]:
    """Send rows from a task of `run_together`, and return those that arrive. Collective."""
    transfer = Transfer(hop, rows_RB)
    yield transfer
    return transfer.received


def run_together(tasks: Sequence[Iterator[AsyncOpHandle]], tag: int) -> Iterator[AsyncOpHandle]:
    """Run tasks in lockstep, and yield the handles to wait on. Collective.

    Calls that overlap in time need different tags.
    """
    while tasks:
        transfers: dict[Iterator[AsyncOpHandle], Transfer] = {}
        running = tasks
        while running:
            waiting = {}
            for task in running:
                handle = next(task, None)
                if isinstance(handle, Transfer):
                    transfers[task] = handle
                elif handle is not None:
                    waiting[task] = handle
            # A GPU has finished the earlier tasks' work when it has finished the last one's.
            yield from reversed(waiting.values())
            running = list(waiting)

        tasks = [task for task in tasks if task in transfers]
        by_hop: dict[RowHop, list[Transfer]] = {}
        for task in tasks:
            by_hop.setdefault(transfers[task].hop, []).append(transfers[task])
        for hop, bundle in by_hop.items():
            received_RB = yield from hop.send(_join_rows(bundle), tag)
            _deliver_rows(received_RB, bundle)


def _join_rows(bundle: Sequence[Transfer]) -> np.ndarray:
    """Return the bytes of all transfers' rows, side by side."""
    parts = [transfer.rows_RB.view(np.uint8) for transfer in bundle]
    return parts[0] if len(parts) == 1 else np.concatenate(parts, axis=1)


def _deliver_rows(received_RB: np.ndarray, bundle: Sequence[Transfer]) -> None:
    """Give each transfer its columns of the received bytes."""
    start = 0
    for transfer in bundle:
        sent_RB = transfer.rows_RB
        stop = start + sent_RB.shape[1] * sent_RB.itemsize
        own_RB = received_RB[:, start:stop]
        if transfer.inbox is None:
            transfer.received = np.ascontiguousarray(own_RB).view(sent_RB.dtype)
        else:
            transfer.inbox.view(np.uint8).reshape(own_RB.shape)[:] = own_RB
            transfer.received = transfer.inbox
        start = stop


class _CollectiveHop:
    """An all-gather of one row, or an all-to-all of M rows. Either gives M rows."""

    def __init__(self, comm: Communicator, *, gathers: bool) -> None:
        self._size = comm.size
        self._start = comm.iallgather if gathers else comm.ialltoall

    def send(self, rows_RB: np.ndarray, tag: int) -> Generator[AsyncOpHandle, None, np.ndarray]:
        received_MB = np.empty((self._size, rows_RB.shape[1]), rows_RB.dtype)
        yield self._start(rows_RB.reshape(-1), received_MB.reshape(-1))
        return received_MB


class BundlingCommunicator:
    """Offers a communicator's all-gather and all-to-all to the tasks of `run_together`."""

    def __init__(self, comm: Communicator) -> None:
        self._size = comm.size
        self.allgather_hop = _CollectiveHop(comm, gathers=True)
        self.alltoall_hop = _CollectiveHop(comm, gathers=False)

    def iallgather(self, send: np.ndarray, recv: np.ndarray) -> Transfer:
        return Transfer(self.allgather_hop, send.reshape(1, -1), recv)

    def ialltoall(self, send: np.ndarray, recv: np.ndarray) -> Transfer:
        return Transfer(self.alltoall_hop, send.reshape(self._size, -1), recv)


@dataclass(frozen=True)
class DenseRoute:
    """An all-reduce that consists of hops, and can therefore share them with other tasks."""

    n_slices: int
    """The number of rows into which the vector is cut for the first hop."""
    stages: Sequence[tuple[RowHop, int | None]]
    """Each hop, with the number of sums that its rows form; None if they are passed on."""

    def allreduce(
        self, vector_N: np.ndarray, *, in_bfloat16: bool = False
    ) -> Iterator[AsyncOpHandle]:
        """Sum a vector in place, as a task of `run_together`. Collective.

        With `in_bfloat16`, a float32 vector is rounded for each hop.
        """
        n = len(vector_N)
        width = -(-n // self.n_slices)  # rounded up
        rows_RB = np.zeros((self.n_slices, width), vector_N.dtype)
        rows_RB.reshape(-1)[:n] = vector_N
        for hop, n_sums in self.stages:
            if in_bfloat16:
                rows_RB = torch.from_numpy(rows_RB).bfloat16().view(torch.int16).numpy()
            rows_RB = yield from send_rows(hop, rows_RB)
            if in_bfloat16:
                rows_RB = torch.from_numpy(rows_RB).view(torch.bfloat16).float().numpy()
            if n_sums:
                with np.errstate(all="ignore"):  # the caller looks for inf and NaN in the result
                    rows_RB = rows_RB.reshape(n_sums, len(rows_RB) // n_sums, width).sum(axis=1)
        vector_N[:] = rows_RB.reshape(-1)[:n]
