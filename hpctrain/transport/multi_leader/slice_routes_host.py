"""Moves messages in host memory along the routes of `slice_routes.py`, without blocking.

A message is a row of a matrix, and all rows for one peer travel together. A rank also sends to
itself, so that all summands arrive in one matrix.

Shapes: M ranks and slices, G groups, L slices that this rank leads, B elements of a row.

Rank s owns slice s of a vector. A slice's leader is the rank that sums it for a group of ranks, and
a hop is one phase of messages.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from itertools import chain

import numpy as np

from hpctrain.transport.bundled_transfers import DenseRoute
from hpctrain.transport.communicator import AsyncOpHandle, Communicator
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
        sent = [(peer, row) for row, peers in enumerate(destinations) for peer in peers]
        received = [(peer, row) for row, peer in enumerate(chain.from_iterable(sources))]
        self._sent_rows, self._sends = _sort_by_peer(sent)
        received_rows, self._receives = _sort_by_peer(received)
        self._received_places = received_rows.argsort()
        self._own_sent = self._sends.pop(comm.rank, slice(0))
        self._own_received = self._receives.pop(comm.rank, slice(0))

    def send(self, rows_RB: np.ndarray, tag: int) -> Generator[AsyncOpHandle, None, np.ndarray]:
        """Send the rows, and return those that arrive, in the order of `sources`. Collective.

        It yields the handle to wait on. Transfers that overlap in time need different tags.
        """
        outbox = rows_RB[self._sent_rows]
        inbox = np.empty((len(self._received_places), rows_RB.shape[1]), rows_RB.dtype)
        inbox[self._own_received] = outbox[self._own_sent]
        sends = {peer: outbox[rows] for peer, rows in self._sends.items()}
        receives = {peer: inbox[rows] for peer, rows in self._receives.items()}
        yield self._comm.isend_irecv(sends, receives, tag)
        received_RB: np.ndarray = inbox[self._received_places]
        return received_RB


def _sort_by_peer(pairs: list[tuple[int, int]]) -> tuple[np.ndarray, dict[int, slice]]:
    """Sort (peer, row) pairs, and return their rows and the range of each peer among them."""
    peers, rows = np.array(sorted(pairs)).T
    ranges = {
        peer: slice(*peers.searchsorted((peer, peer + 1)).tolist()) for peer in set(peers.tolist())
    }
    return rows.copy(), ranges


class HostRoutes:
    """The hops of one rank in one level of groups. Construction is local.

    Args:
        comm: The M ranks, which send no other point-to-point messages on it.
        group_of: The group of each rank, numbered by first appearance.

    Attributes:
        led: The L slices that this rank leads in its group, ascending. It owns one of them.
        owned_row: The place of that slice among them.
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
        place = self.led.index(comm.rank)
        self.owned_row = slice(place, place + 1)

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

    def dense_route(self, *, gathers: bool) -> DenseRoute:
        """Return an all-reduce in the hops of "gather" if that costs no more, else of "owner".

        The groups together send each other 2 (G - 1) times the vector, whatever their sizes.
        """
        n_led = len(self.led)
        between_groups: list[tuple[HostHop, int | None]]
        if gathers and max(self.group_of) == 1:
            between_groups = [(self.between_leaders, n_led)]
        else:
            between_groups = [(self.to_owners, 1), (self.from_owners, None)]
        stages = [(self.to_leaders, n_led), *between_groups, (self.to_members, None)]
        return DenseRoute(len(self.group_of), stages)
