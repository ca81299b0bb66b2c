"""Top-k between groups of nodes: a group sends k elements, however many nodes it has.

A gradient shard is cut into one slice per node, and that node is the slice's owner. In each group,
one node (the slice's leader) sums the group's elements of the slice.

    1. Each node selects its k elements, and sends each to its group's leader of that slice.
    2. The leader adds them to its residual, and takes the largest k / M out of each slice.
    3. "gather": the leaders of a slice send these to each other.
       "owner":  they send them to the slice's owner, which selects k / M again and returns them.
    4. The leaders pass the messages on to their groups unchanged, so all apply identical bytes.

The slices are the block-cyclic parts of `sparse_reduce_scatter.py`, and the routes are those of
`transport/multi_leader/`. An owner leads its slice in its own group, so one residual serves both
selections. The nodes of a group together hold one more vector of the shard's length.

SparDL (arXiv 2304.00737) and Ok-Topk (arXiv 2201.07598) also select again from partial sums.

Shapes: M nodes and slices, G groups, L led slices, K entries, B bytes of a message.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import torch

from hpctrain.compress.topk.sparse_codec import SparseEncoding
from hpctrain.compress.topk.sparse_codec_ragged import RaggedSparseCodec
from hpctrain.exchange.topk.sparse_collective import CombinedHeader, ShardStep, SparseTask
from hpctrain.exchange.topk.sparse_reduce_scatter import SparseReduceScatter
from hpctrain.transport.bundled_transfers import send_rows
from hpctrain.transport.communicator import AsyncOpHandle
from hpctrain.transport.multi_leader.slice_routes_host import HostRoutes

if TYPE_CHECKING:
    from hpctrain.compress.topk.sparse_codec_batched import BatchedSparseCodec

_Rows = Generator[AsyncOpHandle, None, np.ndarray]


@dataclass(frozen=True)
class SliceLeaders:
    """The routes that all shards of an exchange share, and their message sizes. Local."""

    n_groups: int
    gathers: bool
    """True for "gather" between the groups, and False for "owner"."""
    routes: HostRoutes | None
    """This rank's routes to the other nodes; None on a rank without a shard."""

    @property
    def results_per_slice(self) -> int:
        """The number of messages that every node applies to a slice."""
        return self.n_groups if self.gathers else 1

    def led_slices(self, rank: int | None) -> list[int]:
        """Return the slices that this rank leads; none for the shard of another rank (None)."""
        return [] if rank is None or self.routes is None else self.routes.led

    def run_hops(
        self, messages_MB: np.ndarray, sum_and_select: Callable[[np.ndarray, slice, bool], _Rows]
    ) -> _Rows:
        """Run the steps of the module's docstring, and return each slice's results. Collective.

        `sum_and_select(received, rows, is_first)` adds messages to these rows of the (L, N)
        residual, and moves each row's largest sums to a new message.
        """
        routes = self.routes
        assert routes is not None
        received = yield from send_rows(routes.to_leaders, messages_MB)
        sums_LB = yield from sum_and_select(received, slice(None), True)
        if self.gathers:
            results = yield from send_rows(routes.between_leaders, sums_LB)
        else:
            received = yield from send_rows(routes.to_owners, sums_LB)
            total_1B = yield from sum_and_select(received, routes.owned_row, False)
            results = yield from send_rows(routes.from_owners, total_1B)
        return (yield from send_rows(routes.to_members, results.reshape(len(routes.led), -1)))

    def store_results(
        self,
        results: np.ndarray,
        inbox: np.ndarray,
        current: ShardStep,
        codec: RaggedSparseCodec | BatchedSparseCodec,
    ) -> CombinedHeader:
        """Validate the result of `run_hops`, put it into the inbox, and sum its headers. Local."""
        assert self.routes is not None
        current.validate(results, codec.nbytes, codec.capacity)
        inbox[: results.size] = results.reshape(-1)
        if self.gathers:
            # Each node's statistics must count once, so they are read from the slice that it owns.
            results_MGB = results.reshape(len(results), self.n_groups, -1)
            results = results_MGB[np.arange(len(results)), self.routes.group_of]
        return current.combine(results)

    def inbox_bytes(self, n: int, size: int, coding: SparseEncoding, k: int) -> int:
        """Return the bytes of all results for a shard of n elements, on `size` nodes."""
        return self.results_per_slice * SparseReduceScatter.inbox_bytes(n, size, coding, k)

    def sent_bytes(self, size: int, coding: SparseEncoding, k: int) -> float:
        """Return the mean bytes that one of `size` nodes sends per step, without headers."""
        # Inside a group, each other member sends a leader one message and gets all results.
        within_groups = (size - self.n_groups) * (1 + self.results_per_slice)
        return (within_groups + self._crossings) / size * k * coding.bytes_per_element()

    def bytes_between_groups(self, n: int, size: int, coding: SparseEncoding, k: int) -> int:
        """Return the bytes that all groups send each other for a shard; k = 0 if it is dense."""
        if not k:
            return 2 * (self.n_groups - 1) * n * torch.float32.itemsize
        return self._crossings * SparseReduceScatter.inbox_bytes(n, size, coding, k)

    @property
    def _crossings(self) -> int:
        """The number of messages between groups for one slice."""
        # With "owner", one message goes to the owner and one comes back.
        per_other_group = self.n_groups if self.gathers else 2
        return per_other_group * (self.n_groups - 1)


class SliceLeaderCollective(SparseReduceScatter):
    """Sums one shard's top-k elements through the slice leaders, on a CPU."""

    def __init__(
        self,
        n: int,
        size: int,
        coding: SparseEncoding,
        inbox: np.ndarray,
        me: int | None,
        leaders: SliceLeaders,
    ) -> None:
        self._leaders = leaders
        self._results_per_part = leaders.results_per_slice
        super().__init__(n, size, coding, inbox, me)

    def _partition_among_senders(self) -> None:
        self._hold_parts(self._leaders.led_slices(self._rank), torch.device("cpu"))

    def exchange(self, current: ShardStep) -> SparseTask:
        def sum_and_select(received: np.ndarray, rows: slice, is_first: bool) -> _Rows:
            if is_first:
                self._begin_residual(current.feedback)
            self._add_messages(received, self._scatter if is_first else self._gather, rows, current)
            yield from ()  # only a GPU has to wait here
            return self._encode_largest_sums(rows, current)

        messages_MB = self._encode_for_owners(current)
        results = yield from self._leaders.run_hops(messages_MB, sum_and_select)
        return self._leaders.store_results(results, self._inbox, current, self._gather)
