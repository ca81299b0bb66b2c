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
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from hpctrain.compress.topk.message_format import MessageFormat
from hpctrain.compress.topk.partition import BlockCyclicPartition
from hpctrain.compress.topk.select_rows import SparseRows, select_topk_in_rows
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.compress.topk.sparse_codec import HEADER_BYTES, SparseEncoding
from hpctrain.compress.topk.sparse_codec_batched import BatchedSparseCodec
from hpctrain.exchange.senders import Senders
from hpctrain.exchange.topk.shard_step import ShardStep
from hpctrain.exchange.topk.sparse_collective import SparseCollective
from hpctrain.state import shard_bounds
from hpctrain.transport.bundled_transfers import RowHop, portable_sum, send_rows
from hpctrain.transport.pinned_memory import AsyncHostCopy, upload
from hpctrain.transport.routes import Messages


def _sum_exclusively(current: ShardStep, senders: Senders) -> Messages:
    """Run the three rounds, and return each sender's sums as a plain message. Collective."""
    shard, feedback, _ = current.own
    own, results = shard.formats
    index_codec = replace(own, coding=replace(own.coding, value="none")).codec
    value_codec = replace(own, coding=replace(own.coding, index="none")).codec
    feedback.compute_accumulator(current.kernels)
    acc_N, _, masked_N = feedback.accumulator()
    first, second, third = senders.bundling[:3]
    me = slice(first.rank, first.rank + 1)
    parts = [(sender + current.step) % senders.count for sender in range(senders.count)]
    bounds = [shard_bounds(len(acc_N), part, senders.count) for part in parts]

    def send(hop: RowHop, messages_RB: Tensor) -> Messages:
        received_MB = yield from send_rows(hop, (yield from current.seal(messages_RB)))
        current.validate(received_MB, own.capacity)
        return received_MB

    def decode(codec: BatchedSparseCodec, received_MB: np.ndarray) -> SparseRows:
        return codec.decode(upload(received_MB, acc_N.device))

    def subtract(rows: SparseRows, sent_MC: Tensor) -> None:
        acc_N.index_add_(0, rows.indices_MC.flatten(), sent_MC.flatten(), alpha=-1)

    # Round 1: all-gather the indices that each sender selects in its partition.
    start, stop = bounds[first.rank]
    scores_N = acc_N[start:stop]
    if current.weights:
        scores_N = scores_N * current.weights.narrow(start, stop).to_tensor()
    scores_1N = pad(scores_N, (0, index_codec.n - len(scores_N)))[None]
    picked = select_topk_in_rows(scores_1N, own.capacity)
    # The codec reads the values only to report inf and NaN, which must cover all partitions.
    largest_11 = torch.linalg.vector_norm(acc_N, math.inf).view(1, 1)
    message_1B, _ = index_codec.encode(replace(picked, values_MC=largest_11))
    chosen = decode(index_codec, (yield from send(first.allgather_hop, message_1B)))

    # Round 2: send every sender the local values at the indices that the receiver selected.
    starts_M1 = upload(np.array(bounds)[:, :1], acc_N.device)
    indices_MC = (chosen.indices_MC + starts_M1).clamp_(max=len(acc_N) - 1)
    indices_on_host = AsyncHostCopy(indices_MC.int())  # it arrives before this round's messages
    chosen = SparseRows(indices_MC, acc_N[indices_MC].where(chosen.valid_MC, 0.0), chosen.valid_MC)
    messages_MB, sent_MC = value_codec.encode(chosen)
    subtract(chosen, sent_MC)
    if masked_N is not None:
        masked_MC = masked_N[indices_MC] * chosen.valid_MC
        masked_N.index_add_(0, indices_MC.flatten(), masked_MC.flatten(), alpha=-1)
    summands = decode(value_codec, (yield from send(second.alltoall_hop, messages_MB)))

    # Round 3: all-gather the sums, and keep their rounding error in the residual.
    total_1C = portable_sum(summands.values_MC, 0)[None]
    sums = SparseRows(indices_MC[me], total_1C, chosen.valid_MC[me])
    message_1B, rounded_1C = value_codec.encode(sums)
    subtract(sums, rounded_1C - total_1C)
    received_MB = yield from send(third.allgather_hop, message_1B)

    # Inserting the indices into the last messages needs no further wait for a GPU.
    _, index_bytes, value_bytes = results.codec.sections
    results_MB = np.zeros((senders.count, results.nbytes), np.uint8)
    results_MB[:, :HEADER_BYTES] = received_MB[:, :HEADER_BYTES]
    results_MB[:, index_bytes] = indices_on_host.wait_and_get_tensor().numpy().view(np.uint8)
    results_MB[:, value_bytes] = received_MB[:, value_codec.sections[-1]]
    return results_MB


class ExclusivePartitions(SparseCollective):
    """The collective "exclusive". It uses the reference kernels on all devices."""

    own_rounds = staticmethod(_sum_exclusively)

    def make_formats(
        self, n: int, k: int, coding: SparseEncoding, weights: SelectionWeights | None = None
    ) -> tuple[MessageFormat, MessageFormat]:
        """Return the format of the rounds, and the one in which the node reads the sum."""
        _, longest = shard_bounds(n, 0, self.n_senders)
        capacity = math.ceil(k / self.n_senders)
        return (
            MessageFormat(BlockCyclicPartition(longest, 1), capacity, coding),
            MessageFormat(BlockCyclicPartition(n, 1), capacity, replace(coding, index="uint32")),
        )

    def sent_bytes(self, coding: SparseEncoding, k: int) -> float:
        """Return the bytes that a sender sends: an index once, and a value twice."""
        size = self.n_senders
        return k * (size - 1) / size * (coding.bytes_per_element() + coding.value_bits / 8)
