"""The dense steps with which top-k can begin: all elements are sent, rounded to 4 bits.

A shard's accumulator is cut into one slice for each of the M senders. The slices take the hops of
the collective "owner", also through slice leaders, and are rounded again after each sum. Every
rounding error stays in the accumulator of the rank that made it, and so becomes its residual. The
format is that of `compress/int4/codec.py`. On GPUs, each chunk is a message of that format.

Shapes: M senders and slices, L slices that a rank sums, G messages for each of them, W elements or
C chunks of a slice, K elements of a chunk, B bytes.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Sequence

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from hpctrain.compress.int4.codec import Int4Codec, make_int4_codec
from hpctrain.compress.int4.device_codec import Int4DeviceCodec
from hpctrain.compress.int4.levels import CHUNK, CODE_BYTES, SCALE_BYTES
from hpctrain.compress.numba_fallback import Kernel
from hpctrain.compress.topk.error_feedback_gpu import numpy_to_device
from hpctrain.exchange.senders import Senders
from hpctrain.exchange.topk.slice_leaders import SliceLeaders
from hpctrain.transport.bundled_transfers import BundlingCommunicator, RowHop, send_rows
from hpctrain.transport.communicator import AsyncOpHandle
from hpctrain.transport.pinned_memory import AsyncHostCopy

_CHUNK_BYTES = SCALE_BYTES + CODE_BYTES
_BLOCKS_PER_MODEL = 64
"""A GPU rounds one block at a time, since each element needs about 30 bytes of temporaries."""


class DenseStart:
    """All-reduces the shards of one rank in 4 bits. Construction is local.

    Args:
        senders: The nodes or ranks that select elements.
        leaders: The routes through multi-leader groups; None for a flat exchange.
        gradient_P: The flat gradient, which gives the device and the size.
        kernel: The configured implementation for a CPU.
    """

    def __init__(
        self, senders: Senders, leaders: SliceLeaders | None, gradient_P: Tensor, kernel: Kernel
    ) -> None:
        self._n_slices = senders.count
        every = range(senders.count)
        self._rounding_hops: list[tuple[Sequence[int], RowHop]]
        """Each hop that takes new messages, after the slices that this rank rounds for it."""
        self._forwarding_hops: list[RowHop] = []
        if leaders and leaders.routes:
            routes = leaders.routes
            self._rounding_hops = [
                (every, routes.to_leaders),
                (routes.led, routes.to_owners),
                (routes.led[routes.owned_row], routes.from_owners),
            ]
            self._forwarding_hops = [routes.to_members]
        else:
            scatter, gather = map(BundlingCommunicator, senders.phase_comms[:2])
            owned = [senders.inter_comm.rank]
            self._rounding_hops = [(every, scatter.alltoall_hop), (owned, gather.allgather_hop)]
        self._coder: _HostCoder | _DeviceCoder
        if gradient_P.device.type == "cpu":
            self._coder = _HostCoder(kernel, len(gradient_P))
        else:
            self._coder = _DeviceCoder(gradient_P, senders.count)

    def allreduce(self, acc_N: Tensor, sum_N: Tensor) -> Generator[AsyncOpHandle, None, bool]:
        """Sum `acc_N` over the senders into `sum_N`, as a task of `run_together`. Collective.

        `acc_N` is left with the rounding errors. The result is False if the sum has inf or NaN.
        """
        n_bytes = _CHUNK_BYTES * math.ceil(len(acc_N) / (CHUNK * self._n_slices))
        received = np.empty((0, n_bytes), np.uint8)
        for indices, hop in self._rounding_hops:
            received_LGB = received.reshape(len(indices), len(received) // len(indices), n_bytes)
            copy = AsyncHostCopy(self._coder.encode(acc_N, indices, received_LGB))
            yield copy  # all buckets wait here at once, so none may hold a temporary on the GPU
            received = yield from send_rows(hop, copy.wait_and_get_tensor().numpy())
        for hop in self._forwarding_hops:
            received = yield from send_rows(hop, received)
        return self._coder.decode(received, sum_N)


class _HostCoder:
    """Rounds the slices on a CPU, one at a time. The last ones may be short or empty."""

    def __init__(self, kernel: Kernel, n_params: int) -> None:
        self._codec = Int4Codec() if kernel == "numpy" else make_int4_codec(n_params)

    def encode(self, acc_N: Tensor, indices: Sequence[int], received_LGB: np.ndarray) -> Tensor:
        """Add messages to these slices, and encode them as (L, B), leaving the errors in them."""
        messages_LB = np.zeros((len(indices), received_LGB.shape[2]), np.uint8)
        width = messages_LB.shape[1] // _CHUNK_BYTES * CHUNK
        for index, summands_GB, message in zip(indices, received_LGB, messages_LB, strict=True):
            slice_W = acc_N[index * width : (index + 1) * width]
            n_bytes = self._codec.message_bytes(len(slice_W))
            for summand in summands_GB:
                self._codec.decode_and_add(summand[:n_bytes], slice_W)
            self._codec.encode(slice_W, message[:n_bytes])
        return torch.from_numpy(messages_LB)

    def decode(self, messages_MB: np.ndarray, sum_N: Tensor) -> bool:
        """Decode all slices' sums, and return True if they are finite."""
        width = messages_MB.shape[1] // _CHUNK_BYTES * CHUNK
        for message, slice_W in zip(messages_MB, sum_N.split(width), strict=False):
            n_bytes = self._codec.message_bytes(len(slice_W))
            self._codec.decode_and_add(message[:n_bytes], slice_W, overwrite=True)
        return bool(np.isfinite(sum_N.numpy()).all())


class _DeviceCoder:
    """Does the work of `_HostCoder` on a GPU, in blocks that have some chunks of every slice."""

    def __init__(self, gradient_P: Tensor, n_slices: int) -> None:
        self._codec = Int4DeviceCodec(gradient_P.device)
        self._n_slices = n_slices
        self._block_chunks = math.ceil(len(gradient_P) / (_BLOCKS_PER_MODEL * CHUNK))

    def encode(self, acc_N: Tensor, indices: Sequence[int], received_LGB: np.ndarray) -> Tensor:
        rows_L = numpy_to_device(np.array(indices), acc_N.device)
        received_LGCB = numpy_to_device(received_LGB, acc_N.device).unflatten(2, (-1, _CHUNK_BYTES))
        n_rows, n_summands, n_chunks, _ = received_LGCB.shape
        messages_LCB: Tensor = received_LGCB.new_empty(n_rows, n_chunks, _CHUNK_BYTES)
        padded_N = pad(acc_N, (0, -len(acc_N) % (self._n_slices * CHUNK)))
        slices_MCK = padded_N.view(self._n_slices, n_chunks, CHUNK)
        step = math.ceil(self._block_chunks / self._n_slices)
        for start in range(0, n_chunks, step):
            chunks = slice(start, start + step)
            block_LCK = slices_MCK[rows_L, chunks]
            if n_summands:
                summands = self._codec.dequantize(received_LGCB[:, :, chunks].flatten(0, 2))
                block_LCK += summands.view(n_rows, n_summands, -1, CHUNK).sum(1)
            encoded = self._codec.quantize(block_LCK.view(-1, CHUNK))
            messages_LCB[:, chunks] = encoded.view(n_rows, -1, _CHUNK_BYTES)
            slices_MCK[rows_L, chunks] = block_LCK
        acc_N.copy_(padded_N[: len(acc_N)])
        return messages_LCB.flatten(1)

    def decode(self, messages_MB: np.ndarray, sum_N: Tensor) -> bool:
        chunks_CB = messages_MB.reshape(-1, _CHUNK_BYTES)
        for start in range(0, len(chunks_CB), self._block_chunks):
            stop = start + self._block_chunks
            block_CB = numpy_to_device(chunks_CB[start:stop], sum_N.device)
            self._codec.decode(block_CB, sum_N[start * CHUNK : stop * CHUNK])
        # Any inf or NaN shows in its chunk's scale, which the host can read without waiting.
        scales_C = torch.from_numpy(chunks_CB.view(np.int16)[:, 0]).view(torch.bfloat16)
        return bool(scales_C.isfinite().all())
