"""Moves the messages of a dense all-reduce along the routes of `slice_routes.py`.

A rank sends each slice only once, and never to itself. So the summands of a slice may arrive in
several hops. They wait in a mailbox, a matrix with a row for each message: first the M sums, and
then the summands, in the order in which they are needed.

Shapes: M ranks and slices, R rows of B bytes.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from hpctrain.transport.communicator import AsyncOpHandle, Communicator, TwoLevelGpuCollectives
from hpctrain.transport.communicator_base import join_handles
from hpctrain.transport.multi_leader.slice_routes import Hop
from hpctrain.transport.routes import RouteOf

TensorTask = Generator[AsyncOpHandle, None, Tensor]
"""A task that yields the handles to wait on, and returns (R, B) messages."""
ExchangeRows = Callable[[Tensor, list[int], list[int]], Tensor]
"""An all-to-all of a tensor's rows, given how many go to each rank and come from each."""


@dataclass
class MailboxHop:
    """One rank's messages in one hop, by ascending slice."""

    number: int
    sends: list[tuple[int, int]]
    """Each destination, with a row of the messages that the hop is given."""
    receives: list[tuple[int, int]] = field(default_factory=list)
    """Each source, with a row of the mailbox."""
    result: slice = field(default_factory=lambda: slice(0))
    """The rows of the mailbox that the next step needs."""


class Router(ABC):
    """Plans one rank's hops, given the result of `plan_hops`. Construction is local.

    Attributes:
        reduce_scatter, all_gather, allreduce: The routes.
        n_rows: The number of rows in a mailbox.
        n_messages: The number of messages that this rank sends in an all-reduce.
    """

    def __init__(self, hops: Sequence[Hop], rank: int, size: int) -> None:
        self.rank = rank
        self.size = size
        self.n_rows = size
        parts_by_hop = [list(hop.destinations) for hop in hops] + [[rank]]
        self._hops: list[MailboxHop] = []
        for number, hop in enumerate(hops):
            sends = [(leader, row) for row, leader in enumerate(hop.destinations.values())]
            self._hops.append(MailboxHop(number, sends))
        rows_of_summands: dict[tuple[int, int], int] = {}
        for number, parts in enumerate(parts_by_hop[1:]):
            first_row = self.n_rows
            for part in parts:
                for hop in hops[: number + 1]:
                    for source in hop.sources[part]:
                        rows_of_summands[part, source] = self.n_rows
                        self.n_rows += 1
            self._hops[number].result = slice(first_row, self.n_rows)
        for planned, hop in zip(self._hops, hops, strict=True):
            planned.receives = [(peer, rows_of_summands[i, peer]) for i, peer in _list_sources(hop)]

        # The sums take the same ways back. The first of these hops is given only this rank's sum.
        for hop in reversed(hops):
            sends = [(peer, 0 if hop is hops[-1] else i) for i, peer in _list_sources(hop)]
            receives = [(leader, part) for part, leader in hop.destinations.items()]
            self._hops.append(MailboxHop(len(self._hops), sends, receives, slice(size)))
        summing = list(zip(parts_by_hop, self._hops, strict=False))
        forwarding = self._hops[len(summing) :]
        self.reduce_scatter = RouteOf(summing[:-1])
        self.all_gather = RouteOf(summing[-1:], forwarding)
        self.allreduce = RouteOf(summing, forwarding)
        self.n_messages = sum(len(hop.sends) for hop in self._hops)

    @abstractmethod
    def send(self, mailbox_RB: Tensor, hop: MailboxHop, messages_RB: Tensor) -> TensorTask:
        """Send a hop's messages, and return those that the next step needs. Collective."""


def _list_sources(hop: Hop) -> list[tuple[int, int]]:
    """Return (slice, source) for each message that arrives in a hop."""
    return [(part, source) for part, sources in hop.sources.items() for source in sources]


class HostRouter(Router):
    """Sends each row over MPI, without copying it."""

    def __init__(self, comm: Communicator, hops: Sequence[Hop]) -> None:
        super().__init__(hops, comm.rank, comm.size)
        self._comm = comm
        for hop in self._hops:
            # Each rank begins with the rank after it, so that not all send to one rank at once.
            hop.sends.sort(key=lambda send: (send[0] - comm.rank) % comm.size)

    def send(self, mailbox_RB: Tensor, hop: MailboxHop, messages_RB: Tensor) -> TensorTask:
        inbox = mailbox_RB.numpy()
        outbox = messages_RB.numpy()
        handles = [self._comm.irecv(inbox[row], peer, hop.number) for peer, row in hop.receives]
        handles += [self._comm.isend(outbox[row], peer, hop.number) for peer, row in hop.sends]
        yield join_handles(handles)
        return mailbox_RB[hop.result]


class GpuRouter(Router):
    """Makes each hop one all-to-all with unequal parts, so that groups need no process groups."""

    def __init__(
        self,
        hops: Sequence[Hop],
        rank: int,
        size: int,
        exchange: ExchangeRows,
        device: torch.device,
    ) -> None:
        super().__init__(hops, rank, size)
        self._exchange = exchange
        self._sends = [_sort_by_peer(hop.sends, size, device) for hop in self._hops]
        self._receives = [_sort_by_peer(hop.receives, size, device) for hop in self._hops]

    def send(self, mailbox_RB: Tensor, hop: MailboxHop, messages_RB: Tensor) -> TensorTask:
        sent_R, send_counts = self._sends[hop.number]
        received_R, receive_counts = self._receives[hop.number]
        mailbox_RB[received_R] = self._exchange(messages_RB[sent_R], send_counts, receive_counts)
        yield from ()
        return mailbox_RB[hop.result]


def _sort_by_peer(
    pairs: list[tuple[int, int]], size: int, device: torch.device
) -> tuple[Tensor, list[int]]:
    """Return the rows of (peer, row) pairs by peer, and the number of rows for each peer."""
    by_peer = sorted(pairs, key=lambda pair: pair[0])
    peers_R, rows_R = np.array(by_peer, np.int64).reshape(-1, 2).T
    return torch.tensor(rows_R, device=device), np.bincount(peers_R, minlength=size).tolist()


class PausingGpuRouter(Router):
    """Runs an all-to-all and an all-gather over NCCL, for ranks without groups.

    A hop pauses before and after it starts its transfer, so that another task can queue kernels.
    """

    def __init__(self, hops: Sequence[Hop], links: TwoLevelGpuCollectives) -> None:
        super().__init__(hops, links.group_index, links.n_groups)
        self.n_rows = self.size  # the collectives return new tensors
        self._links = links
        self._counts = [int(peer != self.rank) for peer in range(self.size)]

    def send(self, mailbox_RB: Tensor, hop: MailboxHop, messages_RB: Tensor) -> TensorTask:
        pause = join_handles([])
        yield pause
        if hop.number == 0:
            wait_for_rows = self._links.start_all_to_all(messages_RB, self._counts, self._counts)
        else:
            wait_for_rows = self._links.start_all_gather(messages_RB)
        yield pause
        return wait_for_rows()
