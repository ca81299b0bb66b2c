"""All-gathers and applies the sparse messages of a round, in slices of bounded size.

A message has a header and entries. The header holds the message's norm and scale, and its number of
entries in each block of 65,536 elements. An entry is a 16-bit offset in its block, and the value in
its wire format. The headers travel first, and all replicas derive the same slices from them. Only
encoded entries reach the host; they are encoded, decoded and applied on the shard's device.

The automatic outer learning rate needs the number of distinct indices before anything is applied.
If all messages together are small beside the shard, they are kept after that count. Otherwise each
replica counts a share of the slices, at the cost of sending its message once more. So a rank's
memory does not grow with the number of replicas, apart from their headers.

A name's suffix gives its shape: K elements of the shard, B blocks, E entries, W 16-bit words of an
entry, M replicas, and F factors on a replica's values.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import cached_property
from itertools import pairwise
from typing import Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hpctrain.sync.replica_group import ReplicaGroup

ValueFormat = Literal["float32", "float16", "bfloat16"]

BLOCK = 1 << 16
_CPU_SLICE_LIMITS = 1 << 6, 1 << 19
"""Maximum (blocks, entries) per slice. A slice of one block may exceed the entry limit."""
_GPU_SLICE_LIMITS = 1 << 9, 1 << 22
_KEPT_ENTRIES_PER_ELEMENT = 1 / 4
"""`count_distinct` caches the messages if they have at most this many entries per element."""


class _SenderCounts(NamedTuple):
    """How much the replicas' selections overlap in one slice."""

    counts_E: Tensor
    """For each entry, the number of replicas that sent its index."""
    n_distinct: int
    """The number of different indices."""


class SparseMessage:
    """This rank's message, encoded and copied to the host. Local.

    Args:
        indices_E: (E,) int64, ascending.
        values_E: (E,) float32, finite.
        n: The length of the shard.
        value_format: float16 is scaled by a power of two, so that the values fill its range.

    Attributes:
        sent_E: (E,) the values as their receivers will decode them.
    """

    def __init__(
        self, indices_E: Tensor, values_E: Tensor, n: int, value_format: ValueFormat
    ) -> None:
        self.dtype: torch.dtype = getattr(torch, value_format)
        self.scale = 1.0
        if value_format == "float16" and len(values_E):
            _, largest_exponent = math.frexp(float(values_E.abs().max()))
            exponent = largest_exponent - 15  # 2^15 stays below float16's maximum, 65504
            # Both the scale and its inverse must fit into float32.
            self.scale = 2.0 ** min(max(exponent, -120), 120)
        wire_E = values_E.new_empty(len(values_E), dtype=self.dtype)
        wire_E.copy_(values_E * (1.0 / self.scale))
        self.sent_E = wire_E.float() * self.scale

        words_per_value = self.dtype.itemsize // 2
        entries_EW = values_E.new_empty(len(values_E), 1 + words_per_value, dtype=torch.int16)
        # An offset counts from the middle of its block, because int16 is signed.
        entries_EW[:, 0] = (indices_E & (BLOCK - 1)) - BLOCK // 2  # the mask is modulo BLOCK
        entries_EW[:, 1:] = wire_E.view(torch.int16).view(-1, words_per_value)

        block_edges = torch.arange(0, n + BLOCK, BLOCK, device=indices_E.device)
        entries_before_edge = torch.searchsorted(indices_E, block_edges)
        self.counts_B = entries_before_edge.diff().int().cpu().numpy()
        self.entries_EW = entries_EW.cpu().numpy()


class _ReceivedSlice:
    """The entries of all M replicas in B consecutive blocks, in replica order. Local."""

    def __init__(
        self, blocks: slice, counts_MB: np.ndarray, entries_EW: np.ndarray, device: torch.device
    ) -> None:
        self.where = slice(blocks.start * BLOCK, blocks.stop * BLOCK)
        self.lengths: list[int] = counts_MB.sum(1).tolist()
        self._counts_MB = torch.from_numpy(counts_MB.astype(np.int64)).to(device)
        self._entries_EW = torch.from_numpy(entries_EW).to(device)

    def indices(self) -> Tensor:
        """Return the (E,) int64 indices, counted from the start of the slice."""
        replicas, blocks = self._counts_MB.shape
        middles_B = torch.arange(BLOCK // 2, blocks * BLOCK, BLOCK, device=self._counts_MB.device)
        middles_E = self._repeat(middles_B.repeat(replicas), self._counts_MB.reshape(-1))
        return middles_E.add_(self._entries_EW[:, 0])

    def values(self, dtype: torch.dtype, factors_FM: Tensor) -> Tensor:
        """Return the (E,) float32 values, each multiplied by its replica's F factors in turn."""
        words = self._entries_EW[:, 1:]
        # The words lie between the offsets, and must be contiguous to be viewed as floats.
        values_E = words.new_empty(words.shape).copy_(words)
        values_E = values_E.view(-1).view(dtype).float()
        for factors_M in factors_FM:
            values_E *= self._repeat(factors_M, self._counts_MB.sum(1))
        return values_E

    @cached_property
    def senders(self) -> _SenderCounts:
        """The number of senders of each entry's index, and the number of distinct indices."""
        indices_E = self.indices()
        counters = self._entries_EW.new_zeros(self.where.stop - self.where.start)
        counters.scatter_add_(0, indices_E, counters.new_ones(len(indices_E)))
        senders_E = counters.gather(0, indices_E)
        # An index with s senders occurs s times, so its terms 1 / s add up to one.
        n_distinct = round(float(senders_E.double().reciprocal_().sum()))
        return _SenderCounts(senders_E, n_distinct)

    def add(self, values_E: Tensor, shard_K: Tensor) -> None:
        """Add the values to the shard in replica order, so that all replicas round alike."""
        target = shard_K[self.where]
        indices_by_replica = self.indices().split(self.lengths)
        values_by_replica = values_E.split(self.lengths)
        for indices, values in zip(indices_by_replica, values_by_replica, strict=True):
            target.scatter_add_(0, indices, values)

    def _repeat(self, values: Tensor, counts: Tensor) -> Tensor:
        if values.is_cpu:  # NumPy needs no vector of indices for this
            return torch.from_numpy(values.numpy().repeat(counts.numpy()))
        return values.repeat_interleave(counts, output_size=len(self._entries_EW))


class _NumbaSlice(_ReceivedSlice):
    """A `_ReceivedSlice` for CPUs, whose Numba kernels avoid building an index vector."""

    @cached_property
    def senders(self) -> _SenderCounts:
        from hpctrain.research.sync.sparse_rounds_numba import count_senders

        senders_E = np.empty(len(self._entries_EW), np.int16)
        n_distinct = count_senders(self._counts_MB.numpy(), self._entries_EW.numpy(), senders_E)
        return _SenderCounts(torch.from_numpy(senders_E), n_distinct)

    def add(self, values_E: Tensor, shard_K: Tensor) -> None:
        from hpctrain.research.sync.sparse_rounds_numba import add_entries

        target = shard_K[self.where]
        add_entries(
            self._counts_MB.numpy(), self._entries_EW.numpy(), values_E.numpy(), target.numpy()
        )


class SparseRound:
    """The messages of all M replicas for one shard. Every call is collective over the group.

    Args:
        members: The replicas.
        message: This rank's message.
        residual_sq: The squared norm of its residual, or inf if that is not finite.
        numba: Use the CPU kernels, which give the same bits as torch's operations.

    Attributes:
        squares_2M: The squared norms of this shard of each message, and of each residual.
        n_entries: The number of entries in all messages.
    """

    def __init__(
        self, members: ReplicaGroup, message: SparseMessage, residual_sq: float, *, numba: bool
    ) -> None:
        self._slice_type = _NumbaSlice if numba else _ReceivedSlice
        self._members = members
        self._message = message
        self._device = message.sent_E.device

        # Three float64 numbers travel as int32 words, so that one all-gather carries the header.
        sent_sq = float(message.sent_E.double().square_().sum())
        float_words = np.array([sent_sq, residual_sq, message.scale]).view(np.int32)
        header = np.concatenate([float_words, message.counts_B])
        headers = np.zeros((members.size, len(header)), np.int32)
        if members.across is not None:  # a rank without a shard has nobody to exchange with
            headers = members.gather_rows(header)
        floats_3M = headers[:, : len(float_words)].copy().view(np.float64).T
        self.squares_2M = floats_3M[:2].copy()
        self._scales_M = floats_3M[2]
        self._counts_MB = headers[:, len(float_words) :]

        self._offsets = np.concatenate([[0], message.counts_B.cumsum()])
        """Where each block's entries begin in this rank's message."""
        self.n_entries = int(self._counts_MB.sum())
        limits = _CPU_SLICE_LIMITS if message.sent_E.is_cpu else _GPU_SLICE_LIMITS
        self._slices = list(_cut_slices(self._counts_MB.sum(0), *limits))
        self._kept: list[_ReceivedSlice] = []
        """The slices that `count_distinct` has already gathered: all of them, or none."""

    def count_distinct(self) -> int:
        """Return the number of the shard's elements that any replica has sent."""
        n_blocks = self._counts_MB.shape[1]
        max_kept_entries = _KEPT_ENTRIES_PER_ELEMENT * n_blocks * BLOCK
        if len(self._slices) <= 1 or self.n_entries <= max_kept_entries:
            self._kept = list(map(self._all_gather, self._slices))
            return sum(received.senders.n_distinct for received in self._kept)

        # All messages together would take too much memory, so each replica counts every M-th slice.
        across = self._members.across
        assert across is not None
        count = np.zeros(1, np.int64)
        for first in range(0, len(self._slices), across.size):
            count += self._count_own_slice(self._slices[first : first + across.size])
        across.allreduce(count)
        return int(count[0])

    def subtract_mean(
        self, center_K: Tensor, weights_M: np.ndarray, lr: float, *, over_senders: bool
    ) -> None:
        """Subtract `lr` times the mean of the weighted messages from a (K,) shard, in place."""
        factors = np.array([self._scales_M, weights_M], np.float32)
        factors_FM = torch.from_numpy(factors).to(self._device)
        # `map` is lazy: it gathers a slice only after the previous one has been applied.
        received_slices = self._kept or map(self._all_gather, self._slices)
        for received in received_slices:
            values_E = received.values(self._message.dtype, factors_FM)
            if over_senders:
                values_E.div_(received.senders.counts_E)
            else:
                values_E.div_(self._members.size)
            values_E.mul_(-lr)
            received.add(values_E, center_K)

    def _own_entries(self, blocks: slice) -> np.ndarray:
        start = self._offsets[blocks.start]
        stop = self._offsets[blocks.stop]
        return self._message.entries_EW[start:stop]

    def _allocate(self, blocks: slice) -> tuple[np.ndarray, list[np.ndarray]]:
        """Return a slice's buffer with this rank's entries in it, and each replica's part."""
        lengths_M = self._counts_MB[:, blocks].sum(1)
        edges = [0, *lengths_M.cumsum()]
        words_per_entry = self._message.entries_EW.shape[1]
        entries_EW = np.empty((edges[-1], words_per_entry), np.int16)
        parts = [entries_EW[start:stop] for start, stop in pairwise(edges)]
        parts[self._members.rank][:] = self._own_entries(blocks)
        return entries_EW, parts

    def _all_gather(self, blocks: slice) -> _ReceivedSlice:
        """Gather the entries of all replicas in a range of blocks, on every replica."""
        entries_EW, parts = self._allocate(blocks)
        self._members.pass_around_ring(parts)
        return self._slice_type(blocks, self._counts_MB[:, blocks], entries_EW, self._device)

    def _count_own_slice(self, slices: list[slice]) -> int:
        """Gather the i-th of up to M slices at replica i, and count its distinct indices there."""
        across = self._members.across
        assert across is not None
        peers = [peer for peer in range(across.size) if peer != across.rank]
        sends = []
        for peer in peers:
            if peer < len(slices):  # the last call may have fewer slices than replicas
                sends.append(across.isend(self._own_entries(slices[peer]), peer))
        received = None
        if across.rank < len(slices):
            blocks = slices[across.rank]
            entries_EW, parts = self._allocate(blocks)
            receives = [across.irecv(parts[peer], peer) for peer in peers]
            for handle in receives:
                handle.wait()
            received = self._slice_type(
                blocks, self._counts_MB[:, blocks], entries_EW, self._device
            )
        for handle in sends:
            handle.wait()
        return received.senders.n_distinct if received else 0


def _cut_slices(counts_B: np.ndarray, max_blocks: int, max_entries: int) -> Iterator[slice]:
    """Yield ranges of blocks within both limits, leaving out those without entries."""
    start = 0
    while start < len(counts_B):
        totals = counts_B[start : start + max_blocks].cumsum()
        n_fitting = int(totals.searchsorted(max_entries, "right"))
        length = max(n_fitting, 1)  # a block is never split
        if totals[length - 1]:
            yield slice(start, start + length)
        start += length
