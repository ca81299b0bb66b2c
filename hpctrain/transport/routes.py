"""The one loop of every compressed all-reduce: encode, send, add and encode again, hop by hop.

A vector is cut into parts. An algorithm is a list of hops, and a format is an `encode` function.

    algorithm                 parts   summing hops                              forwarding hop
    gather                    1       all-gather
    owner                     M       all-to-all, all-gather
    gather, with leaders      M       to the leaders, between the leaders       to the members
    owner, with leaders       M       to the leaders, to the owners, and back   to the members

Sender s owns part s. `multi_leader/slice_routes.py` says who leads it in each group. The last
messages are passed on unchanged, so all senders decode identical bytes.

Shapes: M senders, G groups, R messages of B bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import numpy as np
from torch import Tensor

from hpctrain.transport.bundled_transfers import BundlingCommunicator, RowHop, send_rows
from hpctrain.transport.communicator import AsyncOpHandle
from hpctrain.transport.multi_leader.slice_routes_host import HostRoutes

Messages = Generator[AsyncOpHandle, None, np.ndarray]
"""A task that yields the handles to wait on, and returns (R, B) messages on the host."""
_Hop = TypeVar("_Hop")
_Rows = TypeVar("_Rows", np.ndarray, Tensor)


@dataclass(frozen=True)
class RouteOf(Generic[_Hop]):
    """One sender's hops."""

    summing: Sequence[tuple[Sequence[int], _Hop]]
    """The parts that the sender encodes, each time with the hop that takes their messages."""
    forwarding: Sequence[_Hop] = ()
    messages_per_sum: int = 1
    """The number of messages that form a part's sum. They are forwarded as one row."""

    @property
    def summed_parts(self) -> Sequence[int]:
        """The ascending parts for which this sender adds up the messages of others."""
        return self.summing[1][0] if len(self.summing) > 1 else ()


Route = RouteOf[RowHop]
"""Hops that move arrays on the host, and that the tasks of `run_together` share."""


def plan_flat_route(phases: Sequence[BundlingCommunicator], *, gathers: bool) -> Route:
    """Return the hops of "gather" or "owner", given a communicator for each of them. Local."""
    first, second = phases[:2]
    if gathers:
        return Route([([0], first.allgather_hop)])
    everyone = range(phases[0].size)
    return Route([(everyone, first.alltoall_hop), ([phases[0].rank], second.allgather_hop)])


def plan_leader_route(hops: HostRoutes, *, gathers: bool) -> Route:
    """Return the hops through slice leaders, with "gather" or "owner" between the groups. Local."""
    summing: list[tuple[Sequence[int], RowHop]] = [(range(len(hops.group_of)), hops.to_leaders)]
    if gathers:
        summing.append((hops.led, hops.between_leaders))
        return Route(summing, [hops.to_members], messages_per_sum=max(hops.group_of) + 1)
    summing.append((hops.led, hops.to_owners))
    summing.append((hops.led[hops.owned_row], hops.from_owners))
    return Route(summing, [hops.to_members])


def reduce_along(
    route: RouteOf[_Hop],
    encode: Callable[[Sequence[int], _Rows | None], Generator[AsyncOpHandle, None, _Rows]],
    send: Callable[[Any, Any], Generator[AsyncOpHandle, None, Any]] = send_rows,
) -> Generator[AsyncOpHandle, None, _Rows]:
    """Sum a vector over the senders, yielding the handles to wait on. Collective.

    Args:
        route: The hops.
        encode: Adds the received messages to some parts, equally many to each and in their order,
            and encodes one message for each of these parts. What the messages do not hold stays
            in the parts.
        send: Takes a hop and its messages, and returns those that arrive. With the default, this
            is a task of `run_together`.

    Returns:
        The messages whose sum is the result: equally many for each part, in the parts' order.
    """
    received_RB: _Rows | None = None
    for parts, hop in route.summing:
        messages_RB = yield from encode(parts, received_RB)
        received_RB = yield from send(hop, messages_RB)
    assert received_RB is not None
    n_bytes = received_RB.shape[1]
    for hop in route.forwarding:
        sums = received_RB.reshape(-1, route.messages_per_sum * n_bytes)
        received_RB = yield from send(hop, sums)
    return received_RB.reshape(-1, n_bytes)
