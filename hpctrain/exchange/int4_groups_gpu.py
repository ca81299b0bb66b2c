"""The quantized all-reduce over NCCL between nodes that are divided into groups.

The gradient is cut into one slice per node. In each group, one node (the slice's leader) sums the
group's copies of a slice. One of these leaders (the slice's owner) then sums over the groups.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from hpctrain.compress.int4.device_codec import DeviceCodec
from hpctrain.transport.communicator import TwoLevelGpuCollectives
from hpctrain.transport.multi_leader.slice_routes import Hop
from hpctrain.transport.multi_leader.slice_routes_gpu import GpuHop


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
        self._node = node = links.group_index
        self._inner = GpuHop(inner, node, links.n_groups, links.exchange_rows, device)
        self._outer = GpuHop(outer, node, links.n_groups, links.exchange_rows, device)
        self._own_among_led = list(inner.sources).index(node)
        earlier_leaders = [leader for leader in outer.sources[node] if leader < node]
        self._own_among_leaders = len(earlier_leaders)
        # A slice goes to each destination, and a sum returns to each source.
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
        own = self._own_among_led
        led_L = self._inner.led_L
        # This node's own slice is already in `error_PN`, unrounded, and must not count twice.
        outgoing_PB[self._node].zero_()
        # Sum the L slices that this node leads over the M members of its group.
        received = self._inner.send_to_leaders(outgoing_PB)
        summands_LMN = error_PN.new_empty(
            len(led_L), len(received) // len(led_L), error_PN.shape[1]
        )
        codec.decode(received, summands_LMN.view(-1))
        earlier_LN = error_PN[led_L]
        error_LN = torch.empty_like(earlier_LN)
        # The factor is 1, because the summands have been divided already.
        sums_LB = codec.encode(earlier_LN, summands_LMN.sum(1), 1.0, own, error_LN)
        # Sum the slice that this node owns over the G groups, and send the sums back.
        received_GB = self._outer.send_to_leaders(sums_LB)
        total_1B = codec.encode_sum(received_GB, self._own_among_leaders, error_LN[own])
        error_PN.index_copy_(0, led_L, error_LN)
        return self._inner.send_back(self._outer.send_back(total_1B))
