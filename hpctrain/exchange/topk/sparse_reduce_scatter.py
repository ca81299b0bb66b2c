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
"""

from __future__ import annotations

import math
from collections.abc import Generator, Iterator, Sequence

import numpy as np
import torch

from hpctrain.compress.topk.error_feedback_protocol import AnyErrorFeedback
from hpctrain.compress.topk.select import NO_ENTRIES, SparseEntries, TopkSelector, trim_to_topk
from hpctrain.compress.topk.sparse_codec import (
    SparseEncoding,
    SparseMessageHeader,
    split_into_slots,
)
from hpctrain.exchange.topk.partial_sums import BlockCyclicPartition, HoldsPartialSums
from hpctrain.exchange.topk.sparse_collective import CombinedHeader
from hpctrain.transport.communicator import AsyncOpHandle, Communicator


class SparseReduceScatter(HoldsPartialSums):
    """Sums top-k gradients with a sparse reduce-scatter followed by an all-gather.

    Each index has an owner, the node or rank that sums its values. An owner forwards only its
    largest sums, and keeps the others in a residual for later steps.
    """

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
        size = self._size
        n = self._part_length  # messages are sized for the longest part
        coding = self._coding
        self._k = k
        self._k_out = math.ceil(k / size)
        nbytes = coding.message_nbytes(n, self._k_out)
        self._received = self._inbox[: size * nbytes]
        self._results = split_into_slots(self._received, size, n, self._k_out, coding)
        self._outbox = np.zeros(nbytes, np.uint8)
        (self._out_slot,) = split_into_slots(self._outbox, 1, n, self._k_out, coding)
        self._capacity = scatter_capacity(n, size, k)
        if self._rank is not None:
            nbytes = size * coding.message_nbytes(n, self._capacity)
            self._to_owners, self._from_all = np.zeros((2, nbytes), np.uint8)
            self._send_slots = split_into_slots(self._to_owners, size, n, self._capacity, coding)
            self._recv_slots = split_into_slots(self._from_all, size, n, self._capacity, coding)

    def exchange(
        self,
        step: int,
        bucket: int,
        feedback: AnyErrorFeedback,
        selector: TopkSelector,
        wanted: int,
        phases: Sequence[Communicator],
    ) -> Generator[AsyncOpHandle, None, CombinedHeader]:
        """Reduce-scatter the k largest gradient elements, then all-gather the largest sums.

        Each element goes to its owner, the node or rank that sums that index. Collective.
        """
        assert self._rank is not None
        (padded_N,) = self._begin_residual(feedback.decay).numpy()
        pending_N = padded_N[: self._partition.part_length(self._rank)]
        yield from feedback.prefetch_topk(self._k)
        entries = feedback.select_topk(selector, self._k)
        self._encode_scatter_messages(step, bucket, feedback, entries, wanted)
        yield phases[0].ialltoall(self._to_owners, self._from_all)
        received = [slot.decode(step, bucket) for slot in self._recv_slots]
        all_finite = CombinedHeader.combine([header for header, _, _ in received]).finite
        sent = NO_ENTRIES
        if all_finite:
            for _, positions, values in received:
                pending_N[positions] += values
            weights = self._partition.part_weights(self._rank, feedback.weights)
            sent = selector.select_topk(pending_N, self._k_out, weights=weights)
            all_finite = sent.finite
        header = SparseMessageHeader(all_finite, feedback.residual_norm_sq, wanted)
        written = self._out_slot.encode(step, bucket, sent if all_finite else NO_ENTRIES, header)
        if all_finite:
            pending_N[sent.indices_K] -= written
        yield phases[1].iallgather(self._outbox, self._received)
        return CombinedHeader.combine([slot.decode_header(step, bucket) for slot in self._results])

    def results(self, step: int, bucket: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        for part, slot in enumerate(self._results):
            _, positions, values = slot.decode(step, bucket)
            yield self._partition.local_to_global_indices(part, positions), values

    def _encode_scatter_messages(
        self, step: int, bucket: int, feedback: AnyErrorFeedback, picked: SparseEntries, next_k: int
    ) -> None:
        """Pack the top-k elements into one message for each node that sums a part of the indices.

        The elements that fit in the messages are subtracted from the error-feedback residual.
        """
        header = SparseMessageHeader(picked.finite, feedback.residual_norm_sq, next_k)
        if not picked.finite:
            picked = NO_ENTRIES
        order_K, counts_M = self._partition.order_by_part(picked.indices_K)
        for part, chosen in enumerate(np.split(order_K, counts_M.cumsum()[:-1])):
            owned = trim_to_topk(picked.subset(chosen), self._capacity)
            positions_K = self._partition.to_local_indices(owned.indices_K)
            entries = SparseEntries(positions_K, owned.values_K)
            written = self._send_slots[part].encode(step, bucket, entries, header)
            feedback.subtract_sent_values(owned.indices_K, written)


def scatter_capacity(n: int, size: int, k: int) -> int:
    """Return how many of the top k fit in a message to one of `size` owners of `n` indices each."""
    mean = k / size
    margin = 4 * np.sqrt(mean)  # four standard deviations of a Poisson count
    return min(n, k, int(np.ceil(mean + margin)))
