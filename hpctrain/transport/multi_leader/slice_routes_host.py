"""Moves messages in host memory along the routes of `slice_routes.py`, without blocking.

A message is a row of a matrix, and all rows for one peer travel together. A rank also sends to
itself, so that all summands arrive in one matrix.

Shapes: M ranks and slices, G groups, L slices that this rank leads, B elements of a row.

Rank s owns slice s of a vector. A slice's leader is the rank that sums it for a group of ranks, and
a hop is one phase of messages.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Sequence
from itertools import chain

import numpy as np

from hpctrain.transport.communicator import AsyncOpHandle, Communicator
from hpctrain.transport.communicator_base import join_handles
from hpctrain.transport.multi_leader.slice_routes import find_slice_leaders


class HostHop:
    """One rank's messages in one hop. Construction is local.

    Args:
        comm: The ranks.
        destinations: For each row, the ranks that get it.
        sources: For each slice that arrives, the ranks that send a row for it.
    """

    def __init__(
        self,
        comm: Communicator,
        destinations: Sequence[Sequence[int]],
        sources: Sequence[Sequence[int]],
    ) -> None:
        self._comm = comm
        self._n_received = sum(map(len, sources))
        self._rows_to: dict[int, list[int]] = defaultdict(list)
        for row, peers in enumerate(destinations):
            for peer in peers:
                self._rows_to[peer].append(row)
        self._rows_from: dict[int, list[int]] = defaultdict(list)
        for row, peer in enumerate(chain.from_iterable(sources)):
            self._rows_from[peer].append(row)

    def send(self, rows: np.ndarray, tag: int) -> Generator[AsyncOpHandle, None, np.ndarray]:
        """Send the rows, and return those that arrive, in the order of `sources`. Collective.

        It yields the handle to wait on. Transfers that overlap in time need different tags.
        """
        comm = self._comm
        width = rows.shape[1]
        handles = []
        parts = {comm.rank: rows[self._rows_to[comm.rank]]}
        for peer, places in self._rows_from.items():
            if peer != comm.rank:
                parts[peer] = np.empty((len(places), width), rows.dtype)
                handles.append(comm.irecv(parts[peer], peer, tag))
        for peer, places in self._rows_to.items():
            if peer != comm.rank:
                handles.append(comm.isend(rows[places], peer, tag))
        yield join_handles(handles)

        received = np.empty((self._n_received, width), rows.dtype)
        for peer, places in self._rows_from.items():
            received[places] = parts[peer]
        return received


class HostRoutes:
    """The hops of one rank in one level of groups. Construction is local.

    Args:
        comm: The M ranks, which send no other point-to-point messages on it.
        group_of: The group of each rank, numbered by first appearance.

    Attributes:
        led: The L slices that this rank leads in its group, ascending. It owns one of them.
        to_leaders: Takes M rows, and gives every member's row for each led slice.
        to_owners: Takes L rows, and gives every group's row for the owned slice.
        from_owners: Takes the row of the owned slice, and gives L rows.
        between_leaders: Takes L rows, and gives every group's row for each led slice.
        to_members: Takes L rows, and gives M rows.
    """

    def __init__(self, comm: Communicator, group_of: Sequence[int]) -> None:
        self.group_of = group_of
        group = group_of[comm.rank]
        leaders_MG = find_slice_leaders(group_of)
        self.led = [index for index in range(comm.size) if leaders_MG[index][group] == comm.rank]

        members = [rank for rank in range(comm.size) if group_of[rank] == group]
        members_by_slice = [members] * len(self.led)
        own_leaders_M1 = [[leaders_G[group]] for leaders_G in leaders_MG]
        self.to_leaders = HostHop(comm, own_leaders_M1, members_by_slice)
        self.to_members = HostHop(comm, members_by_slice, own_leaders_M1)

        owners_L1 = [[index] for index in self.led]  # rank s owns slice s
        leaders_1G = [leaders_MG[comm.rank]]
        self.to_owners = HostHop(comm, owners_L1, leaders_1G)
        self.from_owners = HostHop(comm, leaders_1G, owners_L1)

        leaders_LG = [leaders_MG[index] for index in self.led]
        self.between_leaders = HostHop(comm, leaders_LG, leaders_LG)

    def allreduce(self, vector_N: np.ndarray, tag: int) -> Generator[AsyncOpHandle, None, None]:
        """Sum a dense vector in place, and yield the handles to wait on. Collective.

        The groups together send each other 2 (G - 1) times the vector, whatever their sizes.
        """
        n_slices = len(self.group_of)
        padding = -len(vector_N) % n_slices  # up to the next multiple of n_slices
        slices_MB = np.pad(vector_N, (0, padding)).reshape(n_slices, -1)
        summands = yield from self.to_leaders.send(slices_MB, tag)
        summands = yield from self.to_owners.send(_sum_by_slice(summands, len(self.led)), tag)
        sums_LB = yield from self.from_owners.send(_sum_by_slice(summands, 1), tag)
        sums_MB = yield from self.to_members.send(sums_LB, tag)
        vector_N[:] = sums_MB.reshape(-1)[: len(vector_N)]


@np.errstate(all="ignore")  # the caller looks for inf and NaN in the result
def _sum_by_slice(rows: np.ndarray, n_slices: int) -> np.ndarray:
    """Return one row for each slice: the sum of its consecutive rows."""
    sums: np.ndarray = rows.reshape(n_slices, len(rows) // n_slices, -1).sum(axis=1)
    return sums
