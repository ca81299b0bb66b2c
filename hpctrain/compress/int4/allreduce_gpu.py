"""The 4-bit all-reduce of `int4/allreduce.py` over NCCL, without copies to the host.

Slices, chunks and routes are the same as in that CPU version, so only the order of the additions
differs. The P slices form the rows of a matrix, which is processed in blocks of columns. All work
is queued on the current stream, and the host does not wait for it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from hpctrain.compress.int4.device_codec import Int4DeviceCodec
from hpctrain.compress.int4.levels import CHUNK
from hpctrain.state import shard_bounds
from hpctrain.transport.multi_leader.slice_routes import Hop
from hpctrain.transport.multi_leader.slice_routes_gpu import GpuHop
from hpctrain.transport.tensor_collectives import TensorCollectives

_BLOCK_CHUNKS = 1 << 16
"""Chunks of all slices that are processed at a time. Their temporaries take about 0.6 GB."""


class GpuQuantizedCollectives:
    """The methods of `QuantizedCollectives` for vectors on a GPU. Construction is collective."""

    def __init__(self, links: TensorCollectives, hops: Sequence[Hop], device: torch.device) -> None:
        self._rank = rank = links.comm.rank
        self._size = size = links.comm.size
        self._codec = Int4DeviceCodec(device)
        self._hops = [GpuHop(hop, rank, size, links.exchange_rows, device) for hop in hops]
        # NCCL allocates a peer's buffers at their first use. Trigger that now, before torch's
        # caching allocator can take all GPU memory.
        self.allreduce(torch.zeros(size, dtype=torch.float32, device=device))

    def allreduce(self, vector_K: Tensor) -> None:
        """Sum a float32 vector in place, bitwise identically on all ranks. Collective."""
        self.reduce_scatter(vector_K)
        self.all_gather(vector_K)

    def reduce_scatter(self, vector_K: Tensor) -> None:
        """Overwrite this rank's slice of a vector with its sum over the ranks. Collective."""
        for width, own, parts in self._iter_blocks(vector_K):
            held_HN = vector_K.new_zeros(self._size, width)
            for rows, part in parts:
                held_HN[rows, : part.shape[1]].copy_(part)
            for hop in self._hops:
                held_HN = self._sum_at_leaders(hop, held_HN)
            # After the last hop, the only row left is this rank's slice.
            own.copy_(held_HN[0, : len(own)])

    def all_gather(self, vector_K: Tensor) -> None:
        """Overwrite every slice of a vector with its owner's quantized values. Collective."""
        for width, own, parts in self._iter_blocks(vector_K):
            padded_1N = vector_K.new_zeros(1, width)
            padded_1N[0, : len(own)].copy_(own)
            messages_HB = self._codec.quantize(padded_1N)
            for hop in reversed(self._hops):
                messages_HB = hop.send_back(messages_HB)
            values_PN = self._codec.dequantize(messages_HB)
            for rows, part in parts:
                part.copy_(values_PN[rows, : part.shape[1]])

    def _sum_at_leaders(self, hop: GpuHop, held_HN: Tensor) -> Tensor:
        """Return the (L, N) sums of the L slices that this rank reduces in a round. Collective."""
        received = hop.send_to_leaders(self._codec.quantize(held_HN))
        summands_LMN = self._codec.dequantize(received).view(len(hop.led_L), -1, held_HN.shape[1])
        # `quantize` has left the rounding errors in `held_HN`. Adding them restores this rank's own
        # contribution to full precision.
        return summands_LMN.sum(1).add_(held_HN[hop.led_L])

    def _iter_blocks(
        self, vector_K: Tensor
    ) -> Iterator[tuple[int, Tensor, list[tuple[slice, Tensor]]]]:
        """Yield (padded width, this rank's row, parts) for each block of columns.

        A part is a slice of rows and a view of their values. There are two parts, because the first
        slices may be longer by one element.
        """
        length, n_longer = divmod(len(vector_K), self._size)
        border = n_longer * (length + 1)
        parts = [
            (slice(0, n_longer), vector_K[:border].view(n_longer, length + 1)),
            (slice(n_longer, None), vector_K[border:].view(self._size - n_longer, length)),
        ]
        own = vector_K[slice(*shard_bounds(len(vector_K), self._rank, self._size))]
        padded = math.ceil(len(vector_K) / (self._size * CHUNK)) * CHUNK
        step = max(_BLOCK_CHUNKS // self._size, 1) * CHUNK
        for start in range(0, padded, step):
            width = min(step, padded - start)
            columns = slice(start, start + width)
            yield width, own[columns], [(rows, part[:, columns]) for rows, part in parts]
