"""The quantized all-reduce between nodes over NCCL, with multi-leader groups.

Each hop of `compress/slice_routes.py` is one all-to-all with unequal parts, so the groups need no
process groups of their own, and may differ in size.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from hpctrain.compress.int4_device import DeviceCodec
from hpctrain.compress.slice_routes import Hop
from hpctrain.transport.communicator import TwoLevelGpuCollectives


class GpuGroupRoutes:
    """Sums P quantized slices at their leaders and owners, and returns the sums to all nodes.

    Args:
        hops: This node's two hops: inside its group, and between the groups.
        links: The collectives between the nodes.
        device: The device of the gradients.

    Attributes:
        n_messages: The number of slices that this rank sends to other nodes for one bucket.
    """

    def __init__(
        self, hops: Sequence[Hop], links: TwoLevelGpuCollectives, device: torch.device
    ) -> None:
        inner, outer = hops
        self._links, node = links, links.group_index
        led = list(inner.sources)
        members = sorted([node, *inner.sources[node]])
        leaders = sorted([node, *outer.sources[node]])
        leader_of = [inner.destinations.get(index, node) for index in range(links.n_groups)]
        by_leader = sorted(range(links.n_groups), key=leader_of.__getitem__)
        # A node also sends to itself, so that all summands arrive in one tensor.
        self._inner_counts = self._count(leader_of), self._count(members * len(led))
        self._outer_counts = self._count(led), self._count(leaders)
        self._n_members, self._n_leaders = len(members), len(leaders)
        self._own_among_led, self._own_among_leaders = led.index(node), leaders.index(node)
        self._led_L = torch.tensor(led, device=device)
        self._by_leader_P = torch.tensor(by_leader, device=device)
        self._by_slice_P = self._by_leader_P.argsort()
        self.n_messages = sum(
            len(hop.destinations) + sum(map(len, hop.sources.values())) for hop in hops
        )

    def allreduce(self, codec: DeviceCodec, outgoing_PB: Tensor, error_PN: Tensor) -> Tensor:
        """Return the (P, B) quantized sums over all nodes. Collective.

        Args:
            codec: The format of the messages.
            outgoing_PB: The result of `codec.encode`; its own row is overwritten.
            error_PN: The errors that `codec.encode` has left, to which those of the sums are added.
        """
        exchange, own = self._links.exchange_rows, self._own_among_led
        outgoing_PB[self._links.group_index].zero_()  # that row of the errors holds it unrounded
        received_MB = exchange(outgoing_PB[self._by_leader_P], *self._inner_counts)
        earlier_LN = error_PN[self._led_L]
        summands_MLN = earlier_LN.new_empty(self._n_members, *earlier_LN.shape)
        codec.decode(received_MB, summands_MLN.view(-1))
        error_LN = torch.empty_like(earlier_LN)
        sums_LB = codec.encode(earlier_LN, summands_MLN.sum(0), 1.0, own, error_LN)
        received_GB = exchange(sums_LB, *self._outer_counts)
        total_1B = codec.encode_sum(received_GB, self._own_among_leaders, error_LN[own])
        error_PN.index_copy_(0, self._led_L, error_LN)
        totals_LB = exchange(total_1B.repeat(self._n_leaders, 1), *self._outer_counts[::-1])
        totals_PB = exchange(totals_LB.repeat(self._n_members, 1), *self._inner_counts[::-1])
        return totals_PB[self._by_slice_P]

    def _count(self, nodes: Sequence[int]) -> list[int]:
        """Return how often each node occurs in a list."""
        counts = [0] * self._links.n_groups
        for node in nodes:
            counts[node] += 1
        return counts
