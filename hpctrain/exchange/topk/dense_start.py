"""The dense steps with which top-k can begin: all elements are sent, rounded to 4 bits.

A shard's accumulator is cut into one slice for each of the M senders. The slices take the hops of
the collective "owner", also through slice leaders, and are rounded again after each sum. Every
rounding error stays in the accumulator of the rank that made it, and so becomes its residual. The
format is that of `compress/int4/codec.py`.

Shapes: M senders and slices, L slices that a rank encodes, R messages of B bytes, C chunks.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.int4.codec import Codec
from hpctrain.compress.int4.levels import CHUNK_BYTES, LEVELS
from hpctrain.compress.int4.slices import Slices
from hpctrain.transport.communicator import AsyncOpHandle
from hpctrain.transport.pinned_memory import AsyncHostCopy, upload
from hpctrain.transport.routes import Messages, Route, reduce_along


def allreduce_in_4_bits(
    route: Route, codec: Codec, acc_N: Tensor, sum_N: Tensor
) -> Generator[AsyncOpHandle, None, bool]:
    """Sum `acc_N` over the senders into `sum_N`, as a task of `run_together`. Collective.

    `acc_N` is left with the rounding errors. The result is False if the sum has inf or NaN.
    """
    if not len(acc_N):
        return True
    all_parts, _ = route.summing[0]
    slices = Slices.of_whole_chunks(len(acc_N), len(all_parts))
    n_bytes = codec.message_bytes(slices.longest)

    def encode(parts: Sequence[int], received_RB: np.ndarray | None) -> Messages:
        messages_LB = acc_N.new_empty(len(parts), n_bytes, dtype=torch.uint8)
        summands_RB = messages_LB[:0] if received_RB is None else upload(received_RB, acc_N.device)
        codec.encode(acc_N, slices, parts, summands_RB, messages_LB)
        copy = AsyncHostCopy(messages_LB)
        del messages_LB, summands_RB  # all buckets wait at once, so none may hold GPU memory
        yield copy
        return copy.wait_and_get_tensor().numpy()

    sums_MB = yield from reduce_along(route, encode)
    codec.decode(upload(sums_MB, acc_N.device), slices, sum_N)
    # Any inf or NaN shows in its chunk's scale, which the host can read without waiting.
    scale_bits_C = sums_MB.reshape(-1, CHUNK_BYTES).view(np.int16)[:, 0]
    scales_C = torch.from_numpy(scale_bits_C).view(torch.bfloat16)
    return bool((scales_C.float() * LEVELS[-1]).isfinite().all())
