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

Shapes: M nodes and slices, G groups, L led slices, C elements of a message's capacity, B bytes.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.topk.error_feedback_gpu import GpuErrorFeedback
from hpctrain.compress.topk.error_feedback_protocol import AnyErrorFeedback
from hpctrain.compress.topk.select import SparseEntries, TopkSelector, trim_to_topk
from hpctrain.compress.topk.select_gpu import SparseRows, select_topk_in_rows
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec import SparseEncoding
from hpctrain.compress.topk.sparse_codec_batched import BatchedSparseCodec
from hpctrain.exchange.topk.sparse_collective import CombinedHeader
from hpctrain.exchange.topk.sparse_collectives_batched import (
    BatchedSparseReduceScatter,
    MessageRounds,
    add_in_fixed_order,
)
from hpctrain.exchange.topk.sparse_reduce_scatter import SparseReduceScatter
from hpctrain.transport.communicator import AsyncOpHandle, Communicator
from hpctrain.transport.multi_leader.slice_routes_host import HostRoutes
from hpctrain.transport.pinned_memory import pinned_copy

_NOT_FINITE = SparseEntries(np.zeros(1, np.uint32), np.full(1, np.nan, np.float32))
"""Replaces the selection from a vector with inf or NaN, so its message is marked as non-finite."""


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


class SliceLeaderCollective(BatchedSparseReduceScatter):
    """Sums one shard's top-k elements through the slice leaders, on a CPU or a GPU.

    Both devices treat the messages as the rows of a matrix, and only select differently.
    """

    def __init__(
        self,
        n: int,
        size: int,
        coding: SparseEncoding,
        inbox: np.ndarray,
        me: int | None,
        device: torch.device,
        leaders: SliceLeaders,
    ) -> None:
        self._leaders = leaders
        self._results_overlap = leaders.gathers
        self._results_per_sender = leaders.results_per_slice
        super().__init__(n, size, coding, inbox, me, device)

    def exchange(
        self,
        step: int,
        bucket: int,
        feedback: AnyErrorFeedback,
        selector: TopkSelector,
        wanted: int,
        phases: Sequence[Communicator],
    ) -> Generator[AsyncOpHandle, None, CombinedHeader]:
        """Run the four steps of the module's docstring, on the routes' communicator. Collective."""
        routes = self._leaders.routes
        assert routes is not None
        assert self._rank is not None
        rounds = MessageRounds(step, bucket, feedback, wanted)
        self._before_step_N = self._residual_N
        self._residual_N = self._residual_N * feedback.decay
        residual_LN = self._residual_N.view(len(routes.led), -1)

        def sum_and_select(
            residual: Tensor, slices: Sequence[int], received: np.ndarray, codec: BatchedSparseCodec
        ) -> Generator[AsyncOpHandle, None, np.ndarray]:
            """Add messages to the residual's rows, and move each row's top k to a new message."""
            rounds.validate(received, codec)
            pinned = pinned_copy(torch.from_numpy(received), self._device)
            summands = codec.decode(pinned.to(self._device, non_blocking=True))
            _add_to_rows(residual, summands.indices_MC, summands.values_MC)
            largest = self._select_in_rows(residual, slices, feedback.weights, selector)
            messages, sent = self._gather.encode(largest)
            _add_to_rows(residual, largest.indices_MC, -sent)
            return rounds.seal(messages)

        messages_MB = yield from rounds.seal(self._encode_for_leaders(feedback, selector))
        received = yield from routes.to_leaders.send(messages_MB, bucket)
        sums_LB = yield from sum_and_select(residual_LN, routes.led, received, self._scatter)

        if self._leaders.gathers:
            results = yield from routes.between_leaders.send(sums_LB, bucket)
        else:
            received = yield from routes.to_owners.send(sums_LB, bucket)
            owned_1N = residual_LN.narrow(0, routes.led.index(self._rank), 1)
            total_1B = yield from sum_and_select(owned_1N, [self._rank], received, self._gather)
            results = yield from routes.from_owners.send(total_1B, bucket)

        results = yield from routes.to_members.send(results.reshape(len(routes.led), -1), bucket)
        self._inbox[: results.size] = results.reshape(-1)
        header = rounds.validate(results, self._gather)
        if not self._leaders.gathers:
            return header
        # Each node's statistics must count once, so they are read from the slice that it owns.
        results_MGB = results.reshape(self._size, self._leaders.n_groups, -1)
        from_owners_MB = results_MGB[range(self._size), routes.group_of]
        return replace(rounds.validate(from_owners_MB, self._gather), finite=header.finite)

    def _list_held_parts(self, rank: int) -> list[int]:
        assert self._leaders.routes is not None
        return self._leaders.routes.led

    def _select_in_rows(
        self,
        sums_LN: Tensor,
        slices: Sequence[int],
        weights: SelectionWeights | None,
        selector: TopkSelector,
    ) -> SparseRows:
        """Return the largest non-zero sums of each of these slices, as many as a message holds."""
        k = self._gather.capacity
        if sums_LN.is_cuda:
            return select_topk_in_rows(sums_LN, k, self._weigh_parts(sums_LN, slices, weights))
        selections = []
        for part, padded_N in zip(slices, sums_LN.numpy(), strict=True):
            sums_N = padded_N[: self._partition.part_length(part)]
            part_weights = self._partition.part_weights(part, weights)
            selections.append(selector.select_topk(sums_N, k, weights=part_weights))
        return _pad_to_rows(selections, k)

    def _encode_for_leaders(self, feedback: AnyErrorFeedback, selector: TopkSelector) -> Tensor:
        """Return a message for each slice, and subtract the sent values from the accumulator."""
        if isinstance(feedback, GpuErrorFeedback):
            return self._encode_for_owners(feedback)
        entries = feedback.select_topk(selector, self._k)
        if not entries.finite:
            entries = _NOT_FINITE
        by_slice = self._partition.group_indices_by_part(entries.indices_K)
        rows = _pad_to_rows([entries.subset(places) for places in by_slice], self._scatter.capacity)

        indices_MC = rows.indices_MC.numpy()
        positions_MC = torch.from_numpy(self._partition.to_local_indices(indices_MC))
        messages_MB, sent_MC = self._scatter.encode(replace(rows, indices_MC=positions_MC))
        valid_MC = rows.valid_MC.numpy()
        feedback.subtract_sent_values(indices_MC[valid_MC], sent_MC.numpy()[valid_MC])
        return messages_MB


def _add_to_rows(matrix_LN: Tensor, columns: Tensor, values: Tensor) -> None:
    """Add sparse vectors to a matrix; each row gets the same number of consecutive vectors."""
    n_rows, n = matrix_LN.shape
    starts_L1 = torch.arange(0, n_rows * n, n, device=matrix_LN.device).unsqueeze(1)
    indices = columns.reshape(n_rows, -1) + starts_L1
    add_in_fixed_order(matrix_LN.view(-1), indices.flatten(), values.flatten())


def _pad_to_rows(selections: Sequence[SparseEntries], capacity: int) -> SparseRows:
    """Return one padded row per selection on the host, with its `capacity` largest elements."""
    indices_MC = np.zeros((len(selections), capacity), np.int64)
    values_MC = np.zeros_like(indices_MC, np.float32)
    for row, entries in enumerate(selections):
        kept = trim_to_topk(entries, capacity) if entries.finite else _NOT_FINITE
        count = len(kept.indices_K)
        indices_MC[row, :count] = kept.indices_K
        values_MC[row, :count] = kept.values_K
    values = torch.from_numpy(values_MC)
    # Top-k never selects a zero, so every zero is padding.
    return SparseRows(torch.from_numpy(indices_MC), values, values != 0.0)
