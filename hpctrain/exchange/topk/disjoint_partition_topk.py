"""Sparse collective "exclusive": each sender selects indices in its own part of the vector.

All M senders (nodes or ranks) then send their values at all selected indices. acc_m is the
accumulator of sender m: its residual plus this step's update.

    at step t, sender m selects the k / M largest elements of acc_m in partition (m + t) mod M
    I = all selected indices;  sent_m = acc_m[I];  update = sum over senders of sent_m
    residual_m = acc_m - sent_m, which is 0 on I

There are three rounds: an all-gather of the indices; an all-to-all of the values, each to the
sender that selected its index, which sums them in sender order; and an all-gather of the sums. The
same k elements change in every sender, so there is no gradient build-up. Each sender sends k (M -
1) / M indices and 2 k (M - 1) / M values per step. The rounding error of a sum stays in the
residual of the sender that computed it. Memory: O(k).

This needs the least computation of the three collectives, but only 1 / M of the sent values are
large, because the other senders send values at indices that they did not select. Even with twice
the bytes it trained more slowly than `gather` and `owner` (benchmarks/results/algorithms.json).

Exclusive rotating partitions come from MiCRO (Yoon, Oh 2023, arXiv 2310.00967) and ExDyna (Yoon, Oh
2024, arXiv 2402.13781). Differences: exactly k elements are selected instead of controlling a
threshold, and values may be sent in half precision.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Iterator, Sequence

import numpy as np

from hpctrain.compress.topk.error_feedback_protocol import AnyErrorFeedback
from hpctrain.compress.topk.select import NO_ENTRIES, SparseEntries, TopkSelector
from hpctrain.compress.topk.sparse_codec import (
    SparseEncoding,
    SparseMessageHeader,
)
from hpctrain.compress.topk.sparse_codec_compact import split_into_slots
from hpctrain.exchange.topk.sparse_collective import CombinedHeader, SparseCollective
from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import AsyncOpHandle, Communicator


class DisjointPartitionTopk(SparseCollective):
    """Top-k gradient sum in which each node selects indices in a different part of the vector.

    All nodes (or ranks, if each selects on its own) then sum their values at those indices.
    """

    def _partition_among_senders(self) -> None:
        self._bounds = [shard_bounds(self._n, part, self._size) for part in range(self._size)]
        _, self._n = self._bounds[0]  # messages are sized for the first part, the longest
        self._index_coding = SparseEncoding(self._coding.index, "none")
        self._value_coding = SparseEncoding("none", self._coding.value)

    @staticmethod
    def inbox_bytes(n: int, size: int, coding: SparseEncoding, k: int) -> int:
        _, part = shard_bounds(n, 0, size)  # the length of the longest part
        k_part = math.ceil(k / size)
        index_bytes = SparseEncoding(coding.index, "none").message_nbytes(part, k_part)
        value_bytes = SparseEncoding("none", coding.value).message_nbytes(part, k_part)
        return size * (index_bytes + value_bytes)

    @staticmethod
    def sent_bytes(size: int, coding: SparseEncoding, k: int) -> float:
        values = SparseEncoding("none", coding.value).bytes_per_element()
        # An index is sent once and a value twice: to be summed, and as the sum.
        return k * (size - 1) / size * (coding.bytes_per_element() + values)

    def set_count(self, k: int) -> None:
        self._k = math.ceil(k / self._size)
        size = self._size
        n = self._n
        k_part = self._k
        index_bytes = self._index_coding.message_nbytes(n, k_part)
        value_bytes = self._value_coding.message_nbytes(n, k_part)
        self._all_indices = self._inbox[: size * index_bytes]
        self._sums = self._inbox[size * index_bytes : size * (index_bytes + value_bytes)]
        self._index_slots = split_into_slots(self._all_indices, size, n, k_part, self._index_coding)
        self._sum_slots = split_into_slots(self._sums, size, n, k_part, self._value_coding)
        if self._rank is not None:
            self._local_indices = np.zeros(index_bytes, np.uint8)
            self._local_sums = np.zeros(value_bytes, np.uint8)
            self._values, self._received = np.zeros((2, size * value_bytes), np.uint8)

    def exchange(
        self,
        step: int,
        bucket: int,
        feedback: AnyErrorFeedback,
        selector: TopkSelector,
        wanted: int,
        phases: Sequence[Communicator],
    ) -> Generator[AsyncOpHandle, None, CombinedHeader]:
        """All-gather each node's top-k indices, then sum all gradients at them. Collective."""
        assert self._rank is not None
        size = self._size
        n = self._n
        k_part = self._k
        # Round 1: all-gather the indices that each sender selects in its partition.
        start, stop = self._bounds[(self._rank + step) % size]
        yield from feedback.prefetch_topk(k_part, start, stop)
        finite = feedback.compute_accumulator()
        picked = feedback.select_topk(selector, k_part, start, stop) if finite else NO_ENTRIES
        header = SparseMessageHeader(finite, feedback.residual_norm_sq, wanted)
        (out_slot,) = split_into_slots(self._local_indices, 1, n, k_part, self._index_coding)
        out_slot.encode(step, bucket, picked, header)
        yield phases[0].iallgather(self._local_indices, self._all_indices)
        decoded = [slot.decode(step, bucket) for slot in self._index_slots]
        outcome = CombinedHeader.combine([header for header, _, _ in decoded])
        if not outcome.finite:
            return outcome
        # Round 2: send every sender the local values at the indices that the receiver selected.
        starts = [self._selection_partition_offset(sender, step) for sender in range(size)]
        chosen = [first + indices for first, (_, indices, _) in zip(starts, decoded, strict=True)]
        all_indices = np.concatenate(chosen)
        yield from feedback.prefetch_values_at_indices(all_indices)
        ends = np.cumsum([len(indices) for indices in chosen])
        values = np.split(feedback.accumulator_values_at(all_indices), ends[:-1])
        slots = split_into_slots(self._values, size, n, k_part, self._value_coding)
        for slot, indices, values_K in zip(slots, chosen, values, strict=True):
            entries = SparseEntries(indices, values_K)
            feedback.subtract_sent_values(indices, slot.encode(step, bucket, entries, header))
        yield phases[1].ialltoall(self._values, self._received)
        # Round 3: all-gather the sums, and keep their rounding error in the residual.
        total = np.zeros(len(chosen[self._rank]), np.float32)
        for slot in split_into_slots(self._received, size, n, k_part, self._value_coding):
            _, _, summand = slot.decode(step, bucket)
            total += summand
        (out_slot,) = split_into_slots(self._local_sums, 1, n, k_part, self._value_coding)
        rounded = out_slot.encode(step, bucket, SparseEntries(chosen[self._rank], total), header)
        feedback.subtract_sent_values(chosen[self._rank], rounded - total)
        yield phases[2].iallgather(self._local_sums, self._sums)
        return outcome

    def results(self, step: int, bucket: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        for sender, slot in enumerate(self._index_slots):
            _, positions, _ = slot.decode(step, bucket)
            _, _, sums = self._sum_slots[sender].decode(step, bucket)
            yield self._selection_partition_offset(sender, step) + positions, sums

    def _selection_partition_offset(self, sender: int, step: int) -> int:
        """Return where the part of the vector begins in which a node selects top-k at this step.

        The parts rotate among the nodes (senders) from step to step.
        """
        start, _ = self._bounds[(sender + step) % self._size]
        return start
