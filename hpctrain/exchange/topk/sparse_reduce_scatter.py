"""Sparse collective "owner": reduce-scatter the top-k elements, then all-gather the top sums.

    sender m selects the k elements of acc_m of largest magnitude, and sends each to its owner
    owner: pending <- pending + the received elements, in sender order
           sent = the k / M elements of pending of largest magnitude;  pending <- pending - sent
    update = all owners' sent

There are two rounds, and k elements change. Ownership is block-cyclic, so the number of elements
per owner hardly varies. A message has space for k/M + 4 sqrt(k/M) elements, and those that do not
fit stay in the sender's residual. The sums that an owner does not forward stay in a second
residual, `pending`. Each sender sends about 2 k (M - 1) / M elements per step. Memory: n / M for
pending, and O(k).

The two phases are those of SparCML's split all-gather (Renggli et al. 2019, arXiv 1802.08021) and
of Ok-Topk (Li, Hoefler 2022, arXiv 2201.07598, section 3). Differences: a residual at the owner
instead of a global threshold, block-cyclic instead of balanced regions, and constant message sizes.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Iterator, Sequence
from dataclasses import replace

import numpy as np

from hpctrain.compress.topk.error_feedback_protocol import AnyErrorFeedback
from hpctrain.compress.topk.select import NO_ENTRIES, SparseEntries, TopkSelector, trim_to_topk
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec import (
    SparseEncoding,
    SparseMessageHeader,
    split_into_slots,
)
from hpctrain.exchange.topk.sparse_collective import CombinedHeader, SparseCollective
from hpctrain.state import StridedRange
from hpctrain.transport.communicator import AsyncOpHandle, Communicator


class SparseReduceScatter(SparseCollective):
    """Sums top-k gradients with a sparse reduce-scatter followed by an all-gather.

    Each index has an owner, the node or rank that sums its values. An owner forwards only its
    largest sums, and keeps the others in a residual for later steps.
    """

    def _partition_among_senders(self) -> None:
        self.partition = BlockCyclicPartition(self._n, self._size)
        # Messages are sized for the first part, which is the longest.
        self._n = self.partition.part_length(0)
        n_owned = 0 if self._rank is None else self.partition.part_length(self._rank)
        self.owner_residual_N = np.zeros(n_owned, np.float32)
        """The received sums that this owner has not forwarded, indexed within its partition."""
        self._undo_log: list[tuple[np.ndarray, np.ndarray]] = []
        """Indices and previous values of each change to the owner's residual, in this step or since
        `take_residual_snapshot`.
        """
        self._step_log_start = 0
        self._has_snapshot = False

    @staticmethod
    def inbox_bytes(n: int, size: int, coding: SparseEncoding, k: int) -> int:
        """Return the bytes of receive buffer needed to all-gather up to `k` summed elements."""
        part_length = BlockCyclicPartition(n, size).part_length(0)
        return size * coding.message_nbytes(part_length, math.ceil(k / size))

    @staticmethod
    def sent_bytes(size: int, coding: SparseEncoding, k: int) -> float:
        """Return the bytes that each node or rank sends per step for k top-k elements.

        Message headers and unused buffer capacity are not counted.
        """
        return 2 * k * (size - 1) / size * coding.bytes_per_element()

    def set_count(self, k: int) -> None:
        """Set k, the number of gradient elements sent per step, and lay out the message buffers."""
        size = self._size
        n = self._n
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
        self._mark_step_in_undo_log()
        yield from feedback.prefetch_topk(self._k)
        entries = feedback.select_topk(selector, self._k)
        self._encode_scatter_messages(step, bucket, feedback, entries, wanted)
        yield phases[0].ialltoall(self._to_owners, self._from_all)
        received = [slot.decode(step, bucket) for slot in self._recv_slots]
        all_finite = CombinedHeader.combine([header for header, _, _ in received]).finite
        sent = NO_ENTRIES
        if all_finite:
            self._decay_unforwarded_sums(feedback.decay)
            for _, positions, values in received:
                self._add_to_unforwarded_sums(positions, values)
            assert self._rank is not None
            weights = self.partition.part_weights(self._rank, feedback.weights)
            sent = selector.select_topk(self.owner_residual_N, self._k_out, weights=weights)
            all_finite = sent.finite
        header = SparseMessageHeader(all_finite, feedback.residual_norm_sq, wanted)
        written = self._out_slot.encode(step, bucket, sent if all_finite else NO_ENTRIES, header)
        if all_finite:
            self._add_to_unforwarded_sums(sent.indices_K, -written)
        yield phases[1].iallgather(self._outbox, self._received)
        return CombinedHeader.combine([slot.decode_header(step, bucket) for slot in self._results])

    def results(self, step: int, bucket: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yield the all-gathered gradient sums as one (indices, values) pair per sender. Local.

        The indices are int64 and count from the shard's start; the values are to be subtracted.
        """
        for part, slot in enumerate(self._results):
            _, positions, values = slot.decode(step, bucket)
            yield self.partition.local_to_global_indices(part, positions), values

    def unforwarded_sums(self, start: int) -> tuple[np.ndarray, tuple[StridedRange, ...]]:
        """Return the gradient sums that this rank has received but not yet forwarded. Local.

        They come with their ranges in the flat vector, for a checkpoint, and are as a rollback
        would leave them. The array aliases live memory unless there are changes to undo.
        """
        pending_N = self.owner_residual_N
        if self._rank is None or not len(pending_N):
            return pending_N, ()
        if self._has_snapshot and self._undo_log:
            pending_N = pending_N.copy()
            _revert_changes(pending_N, self._undo_log)
        return pending_N, (self.partition.part_range(self._rank, start),)

    def flush_unforwarded_sums(self, total_N: np.ndarray) -> None:
        """Move the gradient sums that were received but not yet forwarded into `total_N`. Local.

        It is called before a dense all-reduce, so that they are sent with it.
        """
        assert self._rank is not None
        self._mark_step_in_undo_log()
        positions = np.flatnonzero(self.owner_residual_N)
        values = self.owner_residual_N[positions]
        total_N[self.partition.local_to_global_indices(self._rank, positions)] += values
        self._add_to_unforwarded_sums(positions, -values)

    def revert_step(self, parts: Sequence[slice] | None = None) -> None:
        """Undo this step's changes to the gradient sums that are held for later forwarding. Local.

        This is for a skipped step, or, within the slices `parts`, for unused parameters.
        """
        changes = self._undo_log[self._step_log_start :]
        if parts is None:
            _revert_changes(self.owner_residual_N, changes)
            del self._undo_log[self._step_log_start :]
            return
        assert self._rank is not None
        for positions, values in reversed(changes):
            indices = self.partition.local_to_global_indices(self._rank, positions)
            for part in parts:
                chosen = (indices >= part.start) & (indices < part.stop)
                self.owner_residual_N[positions[chosen]] = values[chosen]

    def take_residual_snapshot(self) -> None:
        """Set a rollback point for the gradient sums that were received but not yet forwarded.

        Later changes to them are logged, so that a rollback can revert discarded steps. Local.
        """
        self._undo_log = []
        self._has_snapshot = True

    def roll_back_residual(self) -> None:
        """Roll the gradient sums that were received but not yet forwarded back to a saved point.

        All changes since `take_residual_snapshot` are reverted. Local.
        """
        _revert_changes(self.owner_residual_N, self._undo_log)
        self._undo_log = []

    def drop_residual_snapshot(self) -> None:
        """Drop the rollback point of the gradient sums that are held for later forwarding. Local.

        The changes since `take_residual_snapshot` become final.
        """
        self._has_snapshot = False

    def _mark_step_in_undo_log(self) -> None:
        if not self._has_snapshot:
            self._undo_log = []
        self._step_log_start = len(self._undo_log)

    def _decay_unforwarded_sums(self, decay: float) -> None:
        """Multiply the sums that this rank holds by `decay`, and log their old values."""
        if decay != 1.0:
            before_N = self.owner_residual_N
            self._undo_log.append((np.arange(len(before_N), dtype=np.uint32), before_N))
            self.owner_residual_N = before_N * np.float32(decay)

    def _add_to_unforwarded_sums(self, positions: np.ndarray, values: np.ndarray) -> None:
        """Add values to the gradient sums that this rank holds for later forwarding.

        The positions must be distinct. The old values are logged, so that they can be restored.
        """
        before = self.owner_residual_N[positions]
        self._undo_log.append((positions, before))
        self.owner_residual_N[positions] = before + values

    def _encode_scatter_messages(
        self, step: int, bucket: int, feedback: AnyErrorFeedback, picked: SparseEntries, next_k: int
    ) -> None:
        """Pack the top-k elements into one message for each node that sums a part of the indices.

        The elements that fit in the messages are subtracted from the error-feedback residual.
        """
        header = SparseMessageHeader(picked.finite, feedback.residual_norm_sq, next_k)
        if not picked.finite:
            picked = NO_ENTRIES
        for part, chosen in enumerate(self.partition.group_indices_by_part(picked.indices_K)):
            owned = trim_to_topk(picked.subset(chosen), self._capacity)
            positions_K = self.partition.to_local_indices(owned.indices_K)
            entries = SparseEntries(positions_K, owned.values_K)
            written = self._send_slots[part].encode(step, bucket, entries, header)
            feedback.subtract_sent_values(owned.indices_K, written)


def scatter_capacity(n: int, size: int, k: int) -> int:
    """Return how many of the top k fit in a message to one of `size` owners of `n` indices each."""
    mean = k / size
    margin = 4 * np.sqrt(mean)  # four standard deviations of a Poisson count
    return min(n, k, int(np.ceil(mean + margin)))


def _revert_changes(pending_N: np.ndarray, changes: list[tuple[np.ndarray, np.ndarray]]) -> None:
    for positions, values in reversed(changes):
        pending_N[positions] = values


class BlockCyclicPartition:
    """Block-cyclic partition of a vector: block b belongs to part b modulo `parts`. Local.

    Large elements cluster in some layers, so contiguous parts would get very different numbers of
    them. The block length is a power of two, because shifts are much faster than divisions.

    Args:
        n: Length of the vector.
        parts: Number of parts.
    """

    def __init__(self, n: int, parts: int) -> None:
        # Aim at 16 or more blocks per partition, of at most 1024 elements each.
        ideal_block = n // (16 * parts)
        log2_block = ideal_block.bit_length() - 1
        self._bits = max(0, min(10, log2_block))
        self.n = n
        self.parts = parts
        self.block = 1 << self._bits

    def part_length(self, part: int) -> int:
        """Return how many of the vector's elements belong to the given part of the partition."""
        rounds, rest = divmod(self.n, self.block * self.parts)
        return rounds * self.block + min(max(rest - part * self.block, 0), self.block)

    def part_range(self, part: int, start: int) -> StridedRange:
        """Return the indices of one part, for a vector that begins at index `start`."""
        stride = self.block * self.parts
        return StridedRange(start + part * self.block, start + self.n, self.block, stride)

    def part_weights(self, part: int, weights: SelectionWeights | None) -> SelectionWeights | None:
        """Return the selection's weights of one part, given those of the vector."""
        if weights is None:
            return None
        return replace(weights, span=self.part_range(part, weights.span.start))

    def group_indices_by_part(self, indices_K: np.ndarray) -> list[np.ndarray]:
        """Sort vector indices by the part of the partition that they belong to.

        Returns one array per part, with the positions of its indices in `indices_K`.

        The indices must ascend. Those of one block are then adjacent, so only blocks are reordered.
        """
        rounds = math.ceil(self.n / (self.block * self.parts))
        # Count the indices in each block, as a matrix of R rounds by P parts.
        counts_RP = np.bincount(indices_K >> self._bits, minlength=rounds * self.parts)
        counts_RP = counts_RP.reshape(rounds, self.parts)
        first_RP = np.cumsum(counts_RP).reshape(counts_RP.shape) - counts_RP
        # Transposing lists the blocks part by part. Each then expands to its run of positions.
        counts = counts_RP.T.ravel()
        first = first_RP.T.ravel()
        first_when_sorted = np.cumsum(counts) - counts
        places = np.repeat(first - first_when_sorted, counts)
        places += np.arange(len(indices_K))
        return np.split(places, np.cumsum(counts_RP.sum(axis=0))[:-1])

    def to_local_indices(self, indices_K: np.ndarray) -> np.ndarray:
        """Convert vector indices to positions within their parts, preserving their order."""
        local_blocks_K = (indices_K >> self._bits) // self.parts
        positions: np.ndarray = local_blocks_K << self._bits
        positions |= indices_K & (self.block - 1)
        return positions

    def local_to_global_indices(self, part: int, positions_K: np.ndarray) -> np.ndarray:
        """Convert positions within one part to indices of the full vector."""
        blocks_K = (positions_K >> self._bits) * self.parts + part
        indices: np.ndarray = blocks_K << self._bits
        indices |= positions_K & (self.block - 1)
        return indices
