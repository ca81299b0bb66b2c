"""Sparse collective "owner": reduce-scatter the top-k elements, then all-gather the top sums.

    sender m selects the k elements of acc_m of largest magnitude, and sends each to its owner
    owner: pending <- pending + the received elements, in sender order
           sent = the k / M elements of pending of largest magnitude;  pending <- pending - sent
    update = all owners' sent

There are two rounds, and k elements change. Ownership is block-cyclic, so the number of elements
per owner hardly varies. A message has space for k/M + 4 sqrt(k/M) elements, and those that do not
fit stay in the sender's residual. The sums that an owner does not forward stay in a second
residual, `pending`. Each sender sends about 2 k (M - 1) / M elements per step. Memory: 2 n / M for
pending, and O(k).

The two phases are those of SparCML's split all-gather (Renggli et al. 2019, arXiv 1802.08021) and
of Ok-Topk (Li, Hoefler 2022, arXiv 2201.07598, section 3). Differences: a residual at the owner
instead of a global threshold, block-cyclic instead of balanced regions, and constant message sizes.

Shapes: M senders, L parts that this rank sums, N elements of a part, K entries, B bytes.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np
import torch

from hpctrain.compress.kernel_threads import concatenate_parts
from hpctrain.compress.topk.select import mark_topk
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec import SparseEncoding
from hpctrain.compress.topk.sparse_codec_compact import make_ragged_codec
from hpctrain.compress.topk.sparse_codec_ragged import RaggedEntries, RaggedSparseCodec
from hpctrain.compress.topk.sparse_vector import SparseVector
from hpctrain.exchange.topk.partial_sums import BlockCyclicPartition, HoldsPartialSums
from hpctrain.exchange.topk.sparse_collective import ShardStep, SparseTask


class SparseReduceScatter(HoldsPartialSums):
    """Sums top-k gradients with a sparse reduce-scatter followed by an all-gather.

    Each index has an owner, the node or rank that sums its values. An owner forwards only its
    largest sums, and keeps the others in a residual for later steps.
    """

    _results_per_part = 1
    """The number of consecutive messages in the inbox for each of the M parts."""

    def _partition_among_senders(self) -> None:
        self._hold_parts([] if self._rank is None else [self._rank], torch.device("cpu"))

    @staticmethod
    def inbox_bytes(n: int, size: int, coding: SparseEncoding, k: int) -> int:
        part_length = BlockCyclicPartition(n, size).part_length(0)
        return size * coding.message_nbytes(part_length, math.ceil(k / size))

    @staticmethod
    def sent_bytes(size: int, coding: SparseEncoding, k: int) -> float:
        return 2 * k * (size - 1) / size * coding.bytes_per_element()

    def set_count(self, k: int) -> None:
        self._k = k
        n = self._part_length  # messages are sized for the longest part
        capacity = scatter_capacity(n, self._size, k)
        self._scatter = make_ragged_codec(n, capacity, self._coding, self._kernel)
        self._gather = make_ragged_codec(n, math.ceil(k / self._size), self._coding, self._kernel)

    def exchange(self, current: ShardStep) -> SparseTask:
        """Reduce-scatter the k largest gradient elements, then all-gather the largest sums.

        Each element goes to its owner, the node or rank that sums that index. Collective.
        """
        yield from current.feedback.prefetch_topk(self._k)
        messages_MB = self._encode_for_owners(current)
        received_MB = np.empty_like(messages_MB)
        yield current.phases[0].ialltoall(messages_MB.reshape(-1), received_MB.reshape(-1))

        self._begin_residual(current.feedback)
        self._add_messages(received_MB, self._scatter, slice(None), current)
        message_1B = self._encode_largest_sums(slice(None), current)
        inbox = self._inbox[: self._size * self._gather.nbytes]
        yield current.phases[1].iallgather(message_1B.reshape(-1), inbox)
        current.validate(inbox, self._gather.nbytes, self._gather.capacity)
        return current.combine(inbox.reshape(self._size, -1))

    def results(self, step: int, bucket: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        shape = (self._size, self._results_per_part, self._gather.nbytes)
        for messages_MB in self._inbox[: math.prod(shape)].reshape(shape).swapaxes(0, 1):
            by_part = self._gather.decode(messages_MB)
            indices_K, values_K = self._partition.join(by_part, self._kernel)
            self._unweigh(values_K, indices_K, self._value_weights)
            yield indices_K, values_K

    def _encode_for_owners(self, current: ShardStep) -> np.ndarray:
        """Return the top k as one message for each owner, and subtract what the messages hold."""
        feedback = current.feedback
        entries = self._entries_to_send(feedback.select_topk(current.selector, self._k))
        current.finite = entries.finite
        indices_K, by_part = self._partition.split(entries, self._kernel)
        if by_part.counts_M.max() > self._scatter.capacity:
            weights = None if self._value_weights else feedback.weights  # or already applied
            indices_K, by_part = self._trim_overfull_parts(indices_K, by_part, weights)
        messages_MB, sent_K = self._scatter.encode(by_part)
        self._unweigh(sent_K, indices_K, self._value_weights)
        feedback.subtract_sent_values(indices_K, sent_K)
        return current.seal(messages_MB)

    @np.errstate(over="ignore")
    def _trim_overfull_parts(
        self, indices_K: np.ndarray, by_part: RaggedEntries, weights: SelectionWeights | None
    ) -> tuple[np.ndarray, RaggedEntries]:
        """Keep only the largest entries of each part that has more than a message holds."""
        capacity = self._scatter.capacity
        edges = by_part.edges
        is_kept_K = np.ones(len(indices_K), np.bool_)
        for part in (by_part.counts_M > capacity).nonzero()[0]:
            own = slice(edges[part], edges[part + 1])
            magnitudes_K = np.abs(by_part.values_K[own])
            if weights:
                magnitudes_K *= weights.take(indices_K[own], self._kernel)
            is_kept_K[own] = mark_topk(magnitudes_K, capacity)
        counts_M = np.minimum(by_part.counts_M, capacity)
        trimmed = by_part.positions_K[is_kept_K], by_part.values_K[is_kept_K]
        return indices_K[is_kept_K], RaggedEntries(counts_M, *trimmed)

    def _add_messages(
        self, received: np.ndarray, codec: RaggedSparseCodec, rows: slice, current: ShardStep
    ) -> None:
        """Add messages to these rows of the (L, N) residual, equally many to each, in order."""
        current.validate(received, codec.nbytes, codec.capacity)
        summands = codec.decode(received)
        held = self._list_held(rows)
        edges = summands.edges[:: len(received) // len(held)]
        for row, start, stop in zip(held, edges[:-1], edges[1:], strict=True):
            self._add_to_part(*row, summands.positions_K[start:stop], summands.values_K[start:stop])

    def _encode_largest_sums(self, rows: slice, current: ShardStep) -> np.ndarray:
        """Move the largest sums of each of these rows of the residual to a message."""
        held = self._list_held(rows)
        selections = []
        for part, sums_N in held:
            weights = self._partition.part_weights(part, current.feedback.weights)
            largest = current.selector.select_topk(sums_N, self._gather.capacity, weights=weights)
            current.finite &= largest.finite
            entries = self._entries_to_send(largest)
            selections.append((entries.indices_K.astype(np.int64), entries.values_K))
        counts_L = np.array([len(positions_K) for positions_K, _ in selections])
        by_row = RaggedEntries(counts_L, *concatenate_parts(selections))
        messages_LB, sent_K = self._gather.encode(by_row)
        edges = by_row.edges
        for row, start, stop in zip(held, edges[:-1], edges[1:], strict=True):
            self._add_to_part(*row, by_row.positions_K[start:stop], -sent_K[start:stop])
        return current.seal(messages_LB)

    @np.errstate(all="ignore")  # the selection reports inf and NaN
    def _add_to_part(
        self, part: int, sums_N: np.ndarray, positions_K: np.ndarray, values_K: np.ndarray
    ) -> None:
        """Add the values of messages to a part's sums in their order. `values_K` is changed."""
        weights = self._partition.part_weights(part, self._value_weights)
        self._unweigh(values_K, positions_K, weights)
        SparseVector(len(sums_N), positions_K, values_K, self._kernel).add_to(sums_N)

    def _list_held(self, rows: slice) -> list[tuple[int, np.ndarray]]:
        """Return the number of the part in each of these rows, and its sums without padding."""
        residual_LN = self._residual_N.numpy().reshape(-1, self._part_length)
        held = zip(self._held_parts[rows], residual_LN[rows], strict=True)
        return [(part, sums_N[: self._partition.part_length(part)]) for part, sums_N in held]


def scatter_capacity(n: int, size: int, k: int) -> int:
    """Return how many of the top k fit in a message to one of `size` owners of `n` indices each."""
    mean = k / size
    margin = 4 * np.sqrt(mean)  # four standard deviations of a Poisson count
    return min(n, k, int(np.ceil(mean + margin)))
