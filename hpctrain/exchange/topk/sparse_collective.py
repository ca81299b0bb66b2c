"""Describes how top-k's messages travel between the senders, and how large they are.

"gather" (Alistarh et al. 2018, arXiv 1809.10505): every sender sends its k elements to all others.
Up to M k elements change. For two senders, no collective sends less.

"owner": a shard is cut into one part for each sender, its owner. The owner adds what it receives to
a second residual (`partial_sums.py`), and sends the k / M largest sums to all. So k elements
change, and each sender sends about 2 k (M - 1) / M. The two phases are those of SparCML's split
all-gather (Renggli et al. 2019, arXiv 1802.08021) and of Ok-Topk (Li, Hoefler 2022, arXiv
2201.07598, section 3). Differences: a residual at the owner instead of a global threshold,
block-cyclic instead of balanced regions, and constant message sizes.

With groups of nodes, one node of each group (the part's leader) first sums the group's elements and
selects k / M of them, so a group sends k elements however many nodes it has. "gather" or "owner"
then runs between the leaders. An owner leads its part in its own group, so one residual serves both
selections. SparDL (arXiv 2304.00737) also selects again from partial sums.

Shapes: M senders, G groups, R messages of B bytes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch

from hpctrain.compress.topk.message_format import MessageFormat
from hpctrain.compress.topk.partition import BlockCyclicPartition
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec import SparseEncoding
from hpctrain.transport.bundled_transfers import BundlingCommunicator
from hpctrain.transport.multi_leader.slice_routes_host import HostRoutes
from hpctrain.transport.routes import Messages, Route, plan_flat_route, plan_leader_route


@dataclass(frozen=True)
class SparseCollective:
    """The algorithm that all shards of an exchange use. All methods are local."""

    n_senders: int
    n_groups: int
    """Equal to `n_senders` if there are no leaders."""
    gathers: bool
    """True for "gather" between the groups, and False for "owner"."""
    leaders: HostRoutes | None = None
    """This rank's hops through the leaders; None without them, and on a rank without a shard."""

    own_rounds: ClassVar[Callable[..., Messages] | None] = None
    """Takes a `ShardStep` and the `Senders`, and replaces the loop over hops in a subclass."""

    @property
    def has_leaders(self) -> bool:
        """True if the messages pass through groups of nodes."""
        return self.n_groups < self.n_senders

    @property
    def n_parts(self) -> int:
        """The number of parts of a shard."""
        return 1 if self.gathers and not self.has_leaders else self.n_senders

    @property
    def n_summands(self) -> int:
        """The number of messages that every sender applies to a part."""
        return self.n_groups if self.gathers else 1

    def plan_route(self, phases: Sequence[BundlingCommunicator], *, gathers: bool) -> Route:
        """Return this rank's hops, with "gather" or "owner" between the groups."""
        if self.leaders:
            return plan_leader_route(self.leaders, gathers=gathers)
        return plan_flat_route(phases, gathers=gathers)

    def make_formats(
        self, n: int, k: int, coding: SparseEncoding, weights: SelectionWeights | None = None
    ) -> tuple[MessageFormat, MessageFormat]:
        """Return the formats of a sender's own messages and of all later ones, for n elements."""
        partition = BlockCyclicPartition(n, self.n_parts)
        mean = k / self.n_parts
        margin = 4 * math.sqrt(mean)  # four standard deviations of a Poisson count
        capacity = min(partition.longest, k, math.ceil(mean + margin))
        first = MessageFormat(partition, capacity, coding, weights)
        return first, MessageFormat(partition, math.ceil(mean), coding, weights)

    def inbox_bytes(self, n: int, k: int, coding: SparseEncoding) -> int:
        """Return the size of a shard's last messages."""
        return self.n_parts * self.n_summands * self.make_formats(n, k, coding)[1].nbytes

    def pick_one_of_each_sender(self, results_RB: np.ndarray) -> np.ndarray:
        """Return M of the last messages, so that each sender's header counts once."""
        if not (self.leaders and self.gathers):
            return results_RB
        owners_M = np.arange(self.n_senders)
        by_part_MGB = results_RB.reshape(self.n_senders, self.n_groups, -1)
        messages_MB: np.ndarray = by_part_MGB[owners_M, self.leaders.group_of]
        return messages_MB

    def sent_bytes(self, coding: SparseEncoding, k: int) -> float:
        """Return the mean bytes that a sender sends per step, without headers and padding."""
        # Inside a group, each other member sends a leader one message and gets all results.
        within_groups = (self.n_senders - self.n_groups) * (1 + self.n_summands)
        return k * (within_groups + self._crossings) / self.n_senders * coding.bytes_per_element()

    def bytes_between_groups(self, n: int, coding: SparseEncoding, k: int) -> int:
        """Return the bytes that all groups send each other for a shard; k = 0 if it is dense."""
        if not k:
            return 2 * (self.n_groups - 1) * n * torch.float32.itemsize
        return self._crossings * self.inbox_bytes(n, k, coding) // self.n_summands

    @property
    def _crossings(self) -> int:
        """The number of messages between groups for one of M parts."""
        # With "owner", one message goes to the owner and one comes back.
        per_other_group = self.n_groups if self.gathers else 2
        return per_other_group * (self.n_groups - 1)
