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
from collections.abc import Iterator

import numpy as np

from hpctrain.compress.topk.select import NO_ENTRIES, SparseEntries
from hpctrain.compress.topk.sparse_codec import SparseEncoding, validate_messages
from hpctrain.compress.topk.sparse_codec_compact import split_into_slots
from hpctrain.exchange.topk.sparse_collective import ShardStep, SparseCollective, SparseTask
from hpctrain.state import shard_bounds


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
        index_layout = (n, k_part, self._index_coding)
        value_layout = (n, k_part, self._value_coding)
        self._index_slots = split_into_slots(self._all_indices, size, *index_layout)
        self._sum_slots = split_into_slots(self._sums, size, *value_layout)
        if self._rank is not None:
            self._local_indices = np.zeros(index_bytes, np.uint8)
            self._local_sums = np.zeros(value_bytes, np.uint8)
            self._values, self._received = np.zeros((2, size * value_bytes), np.uint8)
            (self._own_index_slot,) = split_into_slots(self._local_indices, 1, *index_layout)
            (self._own_sum_slot,) = split_into_slots(self._local_sums, 1, *value_layout)
            self._value_slots = split_into_slots(self._values, size, *value_layout)
            self._received_slots = split_into_slots(self._received, size, *value_layout)

    def exchange(self, current: ShardStep) -> SparseTask:
        """All-gather each node's top-k indices, then sum all gradients at them. Collective."""
        assert self._rank is not None
        step = current.step
        feedback = current.feedback
        size = self._size
        k_part = self._k
        # Round 1: all-gather the indices that each sender selects in its partition.
        start, stop = self._bounds[(self._rank + step) % size]
        yield from feedback.prefetch_topk(k_part, start, stop)
        current.finite = feedback.compute_accumulator()
        picked = NO_ENTRIES
        if current.finite:
            picked = feedback.select_topk(current.selector, k_part, start, stop)
        self._own_index_slot.encode(picked)
        current.seal(self._local_indices[None])
        yield current.phases[0].iallgather(self._local_indices, self._all_indices)
        current.validate(self._all_indices, len(self._local_indices), k_part)
        outcome = current.combine(self._all_indices.reshape(size, -1))
        if not outcome.finite:
            return outcome
        # Round 2: send every sender the local values at the indices that the receiver selected.
        chosen = self._decode_chosen_indices(step)
        all_indices = np.concatenate(chosen)
        yield from feedback.prefetch_values_at_indices(all_indices)
        ends = np.cumsum([len(indices) for indices in chosen])
        values = np.split(feedback.accumulator_values_at(all_indices), ends[:-1])
        for slot, indices, values_K in zip(self._value_slots, chosen, values, strict=True):
            feedback.subtract_sent_values(indices, slot.encode(SparseEntries(indices, values_K)))
        current.seal(self._values.reshape(size, -1))
        yield current.phases[1].ialltoall(self._values, self._received)
        current.validate(self._received, len(self._local_sums), k_part)
        # Round 3: all-gather the sums, and keep their rounding error in the residual.
        total = np.zeros(len(chosen[self._rank]), np.float32)
        for slot in self._received_slots:
            _, summand = slot.decode()
            total += summand
        rounded = self._own_sum_slot.encode(SparseEntries(chosen[self._rank], total))
        current.seal(self._local_sums[None])
        feedback.subtract_sent_values(chosen[self._rank], rounded - total)
        yield current.phases[2].iallgather(self._local_sums, self._sums)
        return outcome

    def results(self, step: int, bucket: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        for messages in (self._all_indices, self._sums):
            validate_messages(messages.reshape(self._size, -1), step, bucket, self._k)
        for indices, slot in zip(self._decode_chosen_indices(step), self._sum_slots, strict=True):
            _, sums = slot.decode()
            yield indices, sums

    def _decode_chosen_indices(self, step: int) -> list[np.ndarray]:
        """Return the indices of the shard that each sender has selected at this step."""
        chosen = []
        for sender, slot in enumerate(self._index_slots):
            start, _ = self._bounds[(sender + step) % self._size]  # the parts rotate
            positions, _ = slot.decode()
            chosen.append(start + positions)
        return chosen
