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
from torch import Tensor
from torch.nn.functional import pad

from hpctrain.transport.communicator import AsyncOpHandle, Communicator
from hpctrain.transport.pinned_memory import download, upload


class RowHop(Protocol):
    """One phase of messages, each of which is a row of a matrix."""

    def send(self, rows_RB: np.ndarray, tag: int) -> Generator[AsyncOpHandle, None, np.ndarray]:
        """Send the rows, and return those that arrive. It yields handles to wait on. Collective."""


class Transfer:
    """A task's rows for a hop. When `run_together` resumes the task, `received` is set.

    Args:
        hop: The hop.
        rows_RB: The rows to send, of any dtype.
    """

    received: np.ndarray

    def __init__(self, hop: RowHop, rows_RB: np.ndarray) -> None:
        self.hop = hop
        self.rows_RB = rows_RB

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
        transfer.received = np.ascontiguousarray(received_RB[:, start:stop]).view(sent_RB.dtype)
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
        self.rank = comm.rank
        self.size = comm.size
        self.allgather_hop = _CollectiveHop(comm, gathers=True)
        self.alltoall_hop = _CollectiveHop(comm, gathers=False)


@dataclass(frozen=True)
class DenseRoute:
    """An all-reduce that consists of hops, and can therefore share them with other tasks."""

    n_slices: int
    """The number of rows into which the vector is cut for the first hop."""
    stages: Sequence[tuple[RowHop, int | None]]
    """Each hop, with the number of sums that its rows form; None if they are passed on."""

    def allreduce(
        self, vector_N: Tensor, *, in_bfloat16: bool = False
    ) -> Generator[AsyncOpHandle, None, np.ndarray]:
        """Sum a float32 vector in place, as a task of `run_together`. Collective.

        It is added on its own device. With `in_bfloat16`, it is rounded for each hop.

        Returns:
            The bytes of the last hop, in which the host can look for inf and NaN without waiting.
        """
        n = len(vector_N)
        received_RB = np.empty(0, np.uint8)
        if not n:  # a shard has this length on all senders
            return received_RB
        wire = torch.bfloat16 if in_bfloat16 else torch.float32
        padding = -n % self.n_slices
        rows_RB = (pad(vector_N, (0, padding)) if padding else vector_N).view(self.n_slices, -1)
        is_forwarded = False
        for hop, n_sums in self.stages:
            if not is_forwarded:
                received_RB = yield from download(rows_RB.to(wire).view(torch.uint8))
            received_RB = yield from send_rows(hop, received_RB)
            is_forwarded = not n_sums
            if n_sums:
                summands_RB = upload(received_RB, vector_N.device).view(wire).float()
                rows_RB = portable_sum(summands_RB.unflatten(0, (n_sums, -1)), 1)
        if is_forwarded:
            rows_RB = upload(received_RB, vector_N.device).view(wire)
        vector_N.copy_(rows_RB.view(-1)[:n])
        return received_RB


@np.errstate(all="ignore")  # callers look for inf and NaN in the result
def portable_sum(values: Tensor, dim: int) -> Tensor:
    """Sum over a dimension. The order of torch's sums would depend on a CPU's vector width."""
    return torch.from_numpy(values.numpy().sum(dim)) if values.is_cpu else values.sum(dim)
