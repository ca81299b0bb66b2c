"""The sparse collectives on GPUs, with all messages of a round batched as the rows of a matrix.

The algorithms, message sizes and selected elements are those of `sparse_allgather.py`,
`sparse_reduce_scatter.py` and `disjoint_partition_topk.py`. Those modules loop over the senders
(the nodes or ranks that select elements). This module treats each sender as a row of a matrix, so
the host's work does not grow with the number of senders. Only encoded messages reach the host,
which passes them to MPI and waits for the GPU once per round.

Values with equal indices are summed by `index_put`, which sorts on a GPU. `index_add_` adds in a
nondeterministic order, so it is used only where the non-zero values have distinct indices.

Shapes: S shards, M senders, C elements of a message's capacity, B bytes of a message.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from hpctrain.compress.topk.error_feedback_gpu import GpuErrorFeedback, numpy_to_device
from hpctrain.compress.topk.select_gpu import (
    SparseRows,
    find_topk_indices,
    select_topk_in_rows,
    select_topk_row,
    take_nonzero_rows,
)
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec import SparseEncoding
from hpctrain.compress.topk.sparse_codec_batched import BatchedSparseCodec
from hpctrain.exchange.topk.disjoint_partition_topk import DisjointPartitionTopk
from hpctrain.exchange.topk.partial_sums import HoldsPartialSums
from hpctrain.exchange.topk.slice_leaders import SliceLeaders
from hpctrain.exchange.topk.sparse_allgather import SparseAllgather
from hpctrain.exchange.topk.sparse_collective import ShardStep, SparseCollective, SparseTask
from hpctrain.exchange.topk.sparse_reduce_scatter import SparseReduceScatter, scatter_capacity
from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import AsyncOpHandle
from hpctrain.transport.pinned_memory import AsyncHostCopy, empty_host_buffer, pinned_copy


class BatchedSparseCollective(SparseCollective):
    """Base class of the sparse collectives that select, encode and sum on `device`."""

    _results_overlap = False
    """True if several senders' results may have the same index."""
    _results_per_sender = 1
    """The number of consecutive messages in an inbox for each of the M senders."""

    def __init__(
        self,
        n: int,
        size: int,
        coding: SparseEncoding,
        inbox: np.ndarray,
        me: int | None,
        device: torch.device,
    ) -> None:
        self._device = device
        super().__init__(n, size, coding, inbox, me)

    def exchange(self, current: ShardStep) -> SparseTask:
        assert isinstance(current.feedback, GpuErrorFeedback)
        return self._run_rounds(current, current.feedback)

    def results(self, step: int, bucket: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        indices_SMC, values_SMC = self._decode_results([self._inbox], step)
        values_SMC = _unweigh(values_SMC, self._weights_at(indices_SMC))
        n_messages = self._size * self._results_per_sender
        indices_MC = indices_SMC.view(n_messages, -1).cpu().numpy()
        values_MC = values_SMC.view(n_messages, -1).cpu().numpy()
        for indices_C, values_C in zip(indices_MC, values_MC, strict=True):
            yield indices_C[values_C != 0.0], values_C[values_C != 0.0]

    def add_results(
        self, inboxes: Sequence[np.ndarray], step: int, vector_N: Tensor, sign: int
    ) -> None:
        """Add `sign` times the results of consecutive shards to the vector that they cover. Local.

        Args:
            inboxes: One for each shard; all have this shard's length and k.
            step: The step number.
            vector_N: The shards' part of the weights or the gradient.
            sign: 1 or -1.
        """
        indices_SMC, values_SMC = self._decode_results(inboxes, step)
        starts_S = torch.arange(0, len(vector_N), self._n, device=self._device)
        indices_K = (indices_SMC + starts_S.view(-1, 1, 1)).flatten()
        values_K = _unweigh(values_SMC.flatten(), self._weights_at(indices_K))
        if self._results_overlap:
            vector_N.index_put_((indices_K,), sign * values_K, accumulate=True)
        else:
            vector_N.index_add_(0, indices_K, values_K, alpha=sign)

    @abstractmethod
    def _run_rounds(self, current: ShardStep, feedback: GpuErrorFeedback) -> SparseTask:
        """Select and exchange the elements, and leave the results in the inbox. Collective."""

    @abstractmethod
    def _decode_results(self, inboxes: Sequence[np.ndarray], step: int) -> tuple[Tensor, Tensor]:
        """Return the (S, M, C) indices within each shard and the values, padded with zeros."""

    def _weights_at(self, indices: Tensor) -> Tensor | None:
        """Return the factors on the values at these indices in a message, if there are any."""
        return self._value_weights.take_on_device(indices) if self._value_weights else None

    def _messages_in(self, inbox: np.ndarray, codec: BatchedSparseCodec) -> np.ndarray:
        """Return the start of a byte buffer that holds the messages of all senders."""
        return inbox[: self._size * self._results_per_sender * codec.nbytes]

    def _decode(self, codec: BatchedSparseCodec, inboxes: Sequence[np.ndarray]) -> SparseRows:
        """Copy all senders' messages in each inbox to the device at once, and decode them."""
        shape = (len(inboxes) * self._size * self._results_per_sender, codec.nbytes)
        pinned_MB = empty_host_buffer(shape, torch.uint8, self._device)
        parts = [self._messages_in(inbox, codec) for inbox in inboxes]
        np.concatenate(parts, out=pinned_MB.numpy().reshape(-1))
        return codec.decode(pinned_MB.to(self._device, non_blocking=True))

    def _by_shard(self, rows_MC: Tensor) -> Tensor:
        """Reshape (S M, C) to (S, M, C). Several messages of one sender share a row."""
        return rows_MC.view(-1, self._size, self._results_per_sender * rows_MC.shape[1])

    def _sender_indices(self) -> Tensor:
        """Return 0, ..., M - 1 with shape (M, 1)."""
        return torch.arange(self._size, device=self._device).unsqueeze(1)


class GpuSparseAllgather(BatchedSparseCollective):
    """Runs the collective "gather" on a GPU."""

    inbox_bytes = staticmethod(SparseAllgather.inbox_bytes)
    sent_bytes = staticmethod(SparseAllgather.sent_bytes)
    _results_overlap = True

    def set_count(self, k: int) -> None:
        self._codec = BatchedSparseCodec(self._n, k, self._coding)

    def _run_rounds(self, current: ShardStep, feedback: GpuErrorFeedback) -> SparseTask:
        codec = self._codec
        acc_N = feedback.device_accumulator()
        largest = select_topk_row(acc_N, codec.capacity, feedback.device_scores())
        message_1B, sent_1C = _encode(codec, largest, self._weights_at(largest.indices_MC))
        feedback.subtract_sent_rows(largest, sent_1C)
        inbox = self._messages_in(self._inbox, codec)
        return (yield from _send(current, current.phases[0].iallgather, codec, message_1B, inbox))

    def _decode_results(self, inboxes: Sequence[np.ndarray], step: int) -> tuple[Tensor, Tensor]:
        rows = self._decode(self._codec, inboxes)
        return self._by_shard(rows.indices_MC), self._by_shard(rows.values_MC)


class BatchedSparseReduceScatter(BatchedSparseCollective, HoldsPartialSums):
    """Runs the collective "owner" on a GPU."""

    inbox_bytes = staticmethod(SparseReduceScatter.inbox_bytes)
    sent_bytes = staticmethod(SparseReduceScatter.sent_bytes)

    def _partition_among_senders(self) -> None:
        self._hold_parts([] if self._rank is None else [self._rank], self._device)

    def set_count(self, k: int) -> None:
        self._k = k
        n = self._partition.part_length(0)
        self._scatter = BatchedSparseCodec(n, scatter_capacity(n, self._size, k), self._coding)
        self._gather = BatchedSparseCodec(n, math.ceil(k / self._size), self._coding)

    def _run_rounds(self, current: ShardStep, feedback: GpuErrorFeedback) -> SparseTask:
        messages_MB = self._encode_for_owners(feedback)
        received = np.empty(messages_MB.numel(), np.uint8)
        first, second = current.phases[:2]
        yield from _send(current, first.ialltoall, self._scatter, messages_MB, received)
        message_1B = self._sum_and_encode_largest(received, feedback)
        inbox = self._messages_in(self._inbox, self._gather)
        return (yield from _send(current, second.iallgather, self._gather, message_1B, inbox))

    def _weigh_parts(
        self, sums: Tensor, parts: Sequence[int], weights: SelectionWeights | None
    ) -> Tensor:
        """Return the sums of some padded parts times their weights, in the shape of `sums`."""
        if weights is None:
            return sums
        block = self._partition.block
        padding = -self._n % (self._size * block)  # gives all parts equally many blocks
        padded_N = pad(weights.to_tensor(), (0, padding))
        by_part = padded_N.view(-1, self._size, block).transpose(0, 1)
        held_LN = by_part[numpy_to_device(np.array(parts), self._device)].flatten(1)
        return sums * held_LN[:, : self._partition.part_length(0)].view_as(sums)

    def _weights_in_parts(self, rows: SparseRows, parts: Sequence[int]) -> Tensor | None:
        """Return `_weights_at` for messages, equally many of which belong to each part in turn."""
        if not self._value_weights:
            return None
        owners_M = np.repeat(parts, len(rows.indices_MC) // len(parts))
        owners_M1 = numpy_to_device(owners_M, self._device).unsqueeze(1)
        indices_MC = self._to_indices(owners_M1, rows.indices_MC)
        return self._weights_at(indices_MC.clamp_(max=self._n - 1))  # padding may lie beyond

    def _encode_for_owners(self, feedback: GpuErrorFeedback) -> Tensor:
        """Return each owner's message, and subtract the sent values from the accumulator."""
        rows = self._select_by_owner(feedback.device_accumulator(), feedback.device_scores())
        block = self._partition.block
        # Messages hold positions within the owner's part; this inverts `_to_indices`.
        cycles_MC = rows.indices_MC // (block * self._size)
        offsets_MC = rows.indices_MC & (block - 1)  # the block's length is a power of two
        positions_MC = offsets_MC.add_(cycles_MC, alpha=block)
        by_owner = replace(rows, indices_MC=positions_MC)
        messages_MB, sent_MC = _encode(self._scatter, by_owner, self._weights_at(rows.indices_MC))
        feedback.subtract_sent_rows(rows, sent_MC)
        return messages_MB

    def _select_by_owner(self, acc_N: Tensor, scores_N: Tensor) -> SparseRows:
        """Return the top k in one row per owner; an overfull row keeps its largest elements."""
        indices_K = find_topk_indices(scores_N, self._k).sort().values
        owners_K = indices_K // self._partition.block % self._size
        # One sort orders by owner, and then by falling magnitude. Magnitudes are ordered as their
        # bits are, so the keys of owner m lie in (m - 1, m] * 2^32.
        magnitude_bits_K = scores_N[indices_K].view(torch.int32) & 0x7FFFFFFF  # without the sign
        keys_K = (owners_K << 32).sub_(magnitude_bits_K)
        keys_K, order_K = keys_K.sort(stable=True)
        edges = torch.arange(-1, self._size, device=self._device) << 32
        # Owner m's elements are at the sorted places firsts[m] to firsts[m + 1] - 1.
        firsts = torch.searchsorted(keys_K, edges, right=True).unsqueeze(1)
        places_MC = firsts[:-1] + torch.arange(self._scatter.capacity, device=self._device)
        is_owned_MC = places_MC < firsts[1:]
        indices_MC = indices_K[order_K[places_MC.clamp_(max=self._k - 1)]]
        return take_nonzero_rows(acc_N, indices_MC, is_owned_MC)

    def _sum_and_encode_largest(self, received: np.ndarray, feedback: GpuErrorFeedback) -> Tensor:
        """Add all senders' messages to the owner's residual, and move its top k to a message."""
        rows = self._decode(self._scatter, [received])
        self._before_step_N = self._residual_N
        held_N = self._residual_N
        if feedback.decay != 1.0:
            held_N = held_N * feedback.decay
        values_MC = _unweigh(rows.values_MC, self._weights_in_parts(rows, self._held_parts))
        sums_N = held_N.index_put((rows.indices_MC,), values_MC, accumulate=True)
        scores_N = self._weigh_parts(sums_N, self._held_parts, feedback.weights)
        largest = select_topk_row(sums_N, self._gather.capacity, scores_N)
        weights_1C = self._weights_in_parts(largest, self._held_parts)
        message_1B, sent_1C = _encode(self._gather, largest, weights_1C)
        self._residual_N = sums_N.index_add_(0, largest.indices_MC[0], sent_1C[0], alpha=-1)
        return message_1B

    def _decode_results(self, inboxes: Sequence[np.ndarray], step: int) -> tuple[Tensor, Tensor]:
        rows = self._decode(self._gather, inboxes)
        indices_SMC = self._to_indices(self._sender_indices(), self._by_shard(rows.indices_MC))
        # Padding may point beyond the shard. Its values are 0, so any valid index will do.
        return indices_SMC.clamp_(max=self._n - 1), self._by_shard(rows.values_MC)


class GpuSliceLeaders(BatchedSparseReduceScatter):
    """Runs `slice_leaders.py` on a GPU."""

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

    def _partition_among_senders(self) -> None:
        self._hold_parts(self._leaders.led_slices(self._rank), self._device)

    def _run_rounds(self, current: ShardStep, feedback: GpuErrorFeedback) -> SparseTask:
        residual_LN = self._begin_residual(feedback)

        def sum_and_select(
            received: np.ndarray, rows: slice, is_first: bool
        ) -> Generator[AsyncOpHandle, None, np.ndarray]:
            codec = self._scatter if is_first else self._gather
            current.validate(received, codec.nbytes, codec.capacity)
            pinned = pinned_copy(torch.from_numpy(received), self._device)
            summands = codec.decode(pinned.to(self._device, non_blocking=True))
            sums_LN = residual_LN if is_first else residual_LN[rows]
            parts = self._held_parts[rows]
            values_MC = _unweigh(summands.values_MC, self._weights_in_parts(summands, parts))
            _add_to_rows(sums_LN, summands.indices_MC, values_MC)
            scores_LN = self._weigh_parts(sums_LN, parts, feedback.weights)
            largest = select_topk_in_rows(sums_LN, self._gather.capacity, scores_LN)
            messages, sent = _encode(self._gather, largest, self._weights_in_parts(largest, parts))
            _add_to_rows(sums_LN, largest.indices_MC, -sent)
            return (yield from _seal_on_host(current, messages))

        messages_MB = yield from _seal_on_host(current, self._encode_for_owners(feedback))
        results = yield from self._leaders.run_hops(messages_MB, sum_and_select)
        return self._leaders.store_results(results, self._inbox, current, self._gather)


class GpuDisjointPartitionTopk(BatchedSparseCollective):
    """Runs the collective "exclusive" on a GPU."""

    inbox_bytes = staticmethod(DisjointPartitionTopk.inbox_bytes)
    sent_bytes = staticmethod(DisjointPartitionTopk.sent_bytes)

    def set_count(self, k: int) -> None:
        _, n = shard_bounds(self._n, 0, self._size)  # the length of the longest part
        k_part = math.ceil(k / self._size)
        self._index_codec = BatchedSparseCodec(n, k_part, replace(self._coding, value="none"))
        self._value_codec = BatchedSparseCodec(n, k_part, replace(self._coding, index="none"))
        self._sums_start = self._size * self._index_codec.nbytes

    def _run_rounds(self, current: ShardStep, feedback: GpuErrorFeedback) -> SparseTask:
        assert self._rank is not None
        acc_N = feedback.device_accumulator()
        message_1B = self._encode_selected_indices(feedback, current.step)
        inbox = self._messages_in(self._inbox, self._index_codec)
        first, second, third = current.phases[:3]
        yield from _send(current, first.iallgather, self._index_codec, message_1B, inbox)

        codec = self._value_codec
        chosen = self._decode(self._index_codec, [inbox])
        indices_MC = self._to_indices(chosen.indices_MC, current.step)
        values_MC = acc_N[indices_MC].where(chosen.valid_MC, 0.0)
        chosen = SparseRows(indices_MC, values_MC, chosen.valid_MC)
        messages_MB, sent_MC = codec.encode(chosen)
        feedback.subtract_sent_rows(chosen, sent_MC)
        received = np.empty(messages_MB.numel(), np.uint8)
        yield from _send(current, second.ialltoall, codec, messages_MB, received)

        own = slice(self._rank, self._rank + 1)
        total_1C = self._decode(codec, [received]).values_MC.sum(0, keepdim=True)
        sums = SparseRows(indices_MC[own], total_1C, chosen.valid_MC[own])
        message_1B, rounded_1C = codec.encode(sums)
        # This keeps the sum's rounding error in the residual.
        feedback.subtract_sent_rows(sums, rounded_1C - total_1C)
        inbox = self._messages_in(self._inbox[self._sums_start :], codec)
        return (yield from _send(current, third.iallgather, codec, message_1B, inbox))

    def _encode_selected_indices(self, feedback: GpuErrorFeedback, step: int) -> Tensor:
        """Return a message with the indices of the largest elements in this sender's partition."""
        assert self._rank is not None
        codec = self._index_codec
        start, stop = shard_bounds(self._n, (self._rank + step) % self._size, self._size)
        scores_N = pad(feedback.device_scores(start, stop), (0, codec.n - (stop - start)))
        row = select_topk_row(scores_N, codec.capacity)
        # This message carries no values; the codec reads them only to set its finite flag. Pass the
        # whole accumulator's largest magnitude, so that the flag covers all partitions.
        largest_11 = torch.linalg.vector_norm(feedback.device_accumulator(), torch.inf).view(1, 1)
        message_1B, _ = codec.encode(replace(row, values_MC=largest_11))
        return message_1B

    def _decode_results(self, inboxes: Sequence[np.ndarray], step: int) -> tuple[Tensor, Tensor]:
        positions_SMC = self._by_shard(self._decode(self._index_codec, inboxes).indices_MC)
        sums = self._decode(self._value_codec, [inbox[self._sums_start :] for inbox in inboxes])
        return self._to_indices(positions_SMC, step), self._by_shard(sums.values_MC)

    def _to_indices(self, positions_MC: Tensor, step: int) -> Tensor:
        """Convert positions within each sender's partition of this step to indices of the shard."""
        length, n_longer = divmod(self._n, self._size)
        parts_M1 = (self._sender_indices() + step) % self._size
        # As in `shard_bounds`, the first `n_longer` parts have one more element.
        starts_M1 = parts_M1.clamp(max=n_longer).add_(parts_M1, alpha=length)
        return (positions_MC + starts_M1).clamp_(max=self._n - 1)


def _send(
    current: ShardStep,
    collective: Callable[[np.ndarray, np.ndarray], AsyncOpHandle],
    codec: BatchedSparseCodec,
    messages_MB: Tensor,
    inbox: np.ndarray,
) -> SparseTask:
    """Copy messages to the host, exchange them, and validate the received ones. Collective."""
    outbox_MB = yield from _seal_on_host(current, messages_MB)
    yield collective(outbox_MB.reshape(-1), inbox)
    current.validate(inbox, codec.nbytes, codec.capacity)
    return current.combine(inbox.reshape(-1, codec.nbytes))


def _seal_on_host(
    current: ShardStep, messages_MB: Tensor
) -> Generator[AsyncOpHandle, None, np.ndarray]:
    """Return encoded messages on the host, with complete headers. Local."""
    copy = AsyncHostCopy(messages_MB)
    yield copy
    return current.seal(copy.wait_and_get_tensor().numpy())


def _add_to_rows(matrix_LN: Tensor, columns: Tensor, values: Tensor) -> None:
    """Add sparse vectors to a matrix; each row gets the same number of consecutive vectors."""
    n_rows, n = matrix_LN.shape
    starts_L1 = torch.arange(0, n_rows * n, n, device=matrix_LN.device).unsqueeze(1)
    indices = columns.reshape(n_rows, -1) + starts_L1
    matrix_LN.view(-1).index_put_((indices.flatten(),), values.flatten(), accumulate=True)


def _encode(
    codec: BatchedSparseCodec, rows: SparseRows, weights_MC: Tensor | None
) -> tuple[Tensor, Tensor]:
    """Return `codec.encode`, but send each value times its weight if there are weights."""
    if weights_MC is not None:
        rows = replace(rows, values_MC=rows.values_MC * weights_MC)
    messages_MB, sent_MC = codec.encode(rows)
    return messages_MB, _unweigh(sent_MC, weights_MC)


def _unweigh(values: Tensor, weights: Tensor | None) -> Tensor:
    return values if weights is None else values / weights


GPU_COLLECTIVES: dict[type[SparseCollective], type[BatchedSparseCollective]] = {
    SparseAllgather: GpuSparseAllgather,
    SparseReduceScatter: BatchedSparseReduceScatter,
    DisjointPartitionTopk: GpuDisjointPartitionTopk,
}
"""The GPU version of each sparse collective."""
