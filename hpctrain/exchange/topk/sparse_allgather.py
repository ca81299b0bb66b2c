"""The simplest sparse collective for top-k, an all-gather.

In `SparseAllgather`, every sender (a node or a rank) sends its top k to all others:

    sent_m = the k elements of acc_m of largest magnitude
    update = sum over senders m of sent_m, in sender order

Up to M k elements change. Each sender sends k (M - 1) elements and M - 1 headers per step, which
for two senders is the least of all collectives. Memory: M message slots.

Source: Alistarh et al. 2018 (arXiv 1809.10505, Algorithm 1, TopK SGD), with error feedback.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from hpctrain.compress.topk.sparse_codec import SparseEncoding, validate_messages
from hpctrain.compress.topk.sparse_codec_compact import split_into_slots
from hpctrain.exchange.topk.sparse_collective import ShardStep, SparseCollective, SparseTask


class SparseAllgather(SparseCollective):
    """Sums top-k gradients by an all-gather: each node or rank sends its k elements to all."""

    @staticmethod
    def inbox_bytes(n: int, size: int, coding: SparseEncoding, k: int) -> int:
        return size * coding.message_nbytes(n, k)

    @staticmethod
    def sent_bytes(size: int, coding: SparseEncoding, k: int) -> float:
        return k * (size - 1) * coding.bytes_per_element()

    def set_count(self, k: int) -> None:
        self._k = k
        # All messages have room for k elements, so the senders need not exchange their sizes.
        nbytes = self._coding.message_nbytes(self._n, k)
        self._received = self._inbox[: self._size * nbytes]
        self._received_MB = self._received.reshape(self._size, nbytes)
        self._outbox = np.zeros(nbytes, np.uint8)
        layout = (self._n, k, self._coding, self._kernel)
        self._slots = split_into_slots(self._received, self._size, *layout)
        (self._out_slot,) = split_into_slots(self._outbox, 1, *layout)

    def exchange(self, current: ShardStep) -> SparseTask:
        """Select the k largest gradient elements, and all-gather them among the nodes. Collective.

        The sent values are subtracted from the error-feedback residual.
        """
        feedback = current.feedback
        # Algorithm 1: acc <- residual + lr * d, and TopK(acc), both in one pass over the shard.
        yield from feedback.prefetch_topk(self._k)
        entries = self._entries_to_send(feedback.select_topk(current.selector, self._k))

        # After inf or NaN the message is empty, and its header tells the other senders.
        current.finite = entries.finite
        sent_K = self._out_slot.encode(entries)
        current.seal(self._outbox[None])
        if entries.finite:
            # Algorithm 1: residual <- acc - TopK(acc). Subtracting the values as they were encoded
            # also keeps their rounding errors for a later step.
            self._unweigh(sent_K, entries.indices_K, self._value_weights)
            feedback.subtract_sent_values(entries.indices_K, sent_K)

        # MPI_Iallgather. The messages are summed later, when `TopkExchange.apply` reads `results`.
        yield current.phases[0].iallgather(self._outbox, self._received)
        current.validate(self._received, len(self._outbox), self._k)
        return current.combine(self._received_MB)

    def results(self, step: int, bucket: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        validate_messages(self._received_MB, step, bucket, self._k)
        for slot in self._slots:
            indices_K, values_K = slot.decode()
            self._unweigh(values_K, indices_K, self._value_weights)
            yield indices_K, values_K
