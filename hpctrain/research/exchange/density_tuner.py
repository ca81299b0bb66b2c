"""Tunes top-k's density: a bucket's k is argmax descent(k) / cost(k), between two bounds.

Source: Khirirat et al. 2021 (arXiv 2003.06377). Each rank tunes on its own gradient, and may
propose another k.
"""

from __future__ import annotations

import math
import statistics
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from hpctrain.compress.topk.sparse_codec import SparseEncoding
from hpctrain.exchange.topk.gradient_shards import GradientShards
from hpctrain.exchange.topk.sparse_collective import SparseCollective
from hpctrain.research.exchange.density_cost_model import (
    BitsCostModel,
    Compressor,
    MessageCostModel,
    PacketCostModel,
    StepTimeCostModel,
    best_topk_count,
)
from hpctrain.transport.communicator import Communicator

if TYPE_CHECKING:
    from hpctrain.exchange.config import TopkSettings, Tuned

_PROBE_REPEATS = 5
_PROBE_BYTES = 1 << 17


@dataclass(frozen=True)
class DensityTuner:
    """Proposes how many elements of a gradient bucket top-k should send. It is stateless.

    It weighs the loss decrease that this rank's gradient promises against the cost of sending.

    Args:
        cost: The cost model, from `build_cost_model`.
        lowest: Minimum density.
        highest: Maximum density.
        compressor: The compression scheme of the sent values.
        index_bits: Bits per index on the wire; ceil(log2 n) by default.
        value_bits: Bits per value on the wire.
    """

    cost: MessageCostModel
    lowest: float
    highest: float
    compressor: Compressor = "top"
    index_bits: int | None = None
    value_bits: int = 32

    def propose_topk_count(self, sample_magnitudes: NDArray[Any], n: int) -> int:
        """Return the number of gradient elements to send for the best loss decrease per cost.

        It lies between the minimum and the maximum density times n, both rounded up.

        Args:
            sample_magnitudes: All n magnitudes, or an evenly spaced sample of them.
            n: Number of elements in the bucket.
        """
        low = math.ceil(self.lowest * n)
        high = math.ceil(self.highest * n)
        return best_topk_count(
            sample_magnitudes,
            n,
            self.compressor,
            self.cost,
            lowest=low,
            highest=high,
            index_bits=self.index_bits,
            value_bits=self.value_bits,
        )


def build_density_tuner(
    config: TopkSettings, shards: GradientShards, compute_s: float
) -> DensityTuner:
    """Create the tuner that `config.tune` describes.

    Collective if its cost is "seconds", because the network is then measured.
    """
    coding = config.coding
    tune = config.tune
    assert tune is not None
    if tune.cost == "seconds":
        comm = shards.senders.phase_comms[0]
        step_time = measure_network_cost_model(comm, shards.collective, coding, compute_s)
    else:
        step_time = StepTimeCostModel(0.0, 0.0)  # the costs "bits" and "packets" ignore it

    compressor: Compressor
    if config.values == "sign":
        compressor = "sign"
        value_bits = 32  # the size of the single magnitude that all signs share
    else:
        compressor = "top"
        value_bits = coding.value_bits
    index_bits = round(8 * coding.index_bytes)
    cost = build_cost_model(tune, step_time)
    return DensityTuner(cost, tune.lowest, tune.highest, compressor, index_bits, value_bits)


def build_cost_model(tune: Tuned, seconds: StepTimeCostModel) -> MessageCostModel:
    """Return the model of a message's cost that is used to tune the top-k density. Local.

    The key `cost` selects bits, packets, or the measured time model passed as `seconds`.
    """
    header_bits = 8.0 * tune.header_bytes
    if tune.cost == "bits":
        return BitsCostModel(c1=1.0, c0=header_bits)
    if tune.cost == "packets":
        packet_bits = 8 * tune.packet_bytes
        return PacketCostModel(
            c1=packet_bits + header_bits, c0=header_bits, packet_bits=packet_bits
        )
    return seconds


def measure_network_cost_model(
    comm: Communicator, sizes: SparseCollective, coding: SparseEncoding, compute_s: float = 0.0
) -> StepTimeCostModel:
    """Measure the network's latency and bandwidth, to predict step time from message size.

    The returned cost model is used to tune the top-k density. Collective.

    The result is identical on all ranks.

    Args:
        comm: One rank per sender; it runs a few all-gathers of 128 KiB per rank.
        sizes: The sparse collective's message sizes, which say how often each payload bit is sent.
        coding: The wire format of the elements.
        compute_s: Step time that communication does not overlap; the maximum over ranks is used.
    """
    if comm.size == 1:
        return StepTimeCostModel(latency_s=0.0, seconds_per_bit=0.0, compute_s=compute_s)
    # A tiny message measures the latency. The extra time of a large message is transfer time.
    tiny_s = _time_allgather(comm, 8)
    large_s = _time_allgather(comm, _PROBE_BYTES)
    timings = np.array([tiny_s, max(large_s - tiny_s, 0.0), compute_s])
    comm.allreduce(timings, "max")
    latency_s, transfer_s, compute_s = timings.tolist()
    per_byte_s = transfer_s / (_PROBE_BYTES * (comm.size - 1))

    k = 1000  # any count will do, because it cancels out
    payload_bytes = k * coding.bytes_per_element()
    times_sent = sizes.sent_bytes(coding, k) / payload_bytes
    per_payload_bit_s = per_byte_s * times_sent / 8
    return StepTimeCostModel(latency_s, per_payload_bit_s, compute_s)


def _time_allgather(comm: Communicator, nbytes: int) -> float:
    """Return the median seconds of an all-gather of `nbytes` per rank. Collective."""
    send = np.zeros(nbytes, np.uint8)
    recv = np.zeros(nbytes * comm.size, np.uint8)
    seconds = []
    for _ in range(_PROBE_REPEATS):
        comm.barrier()
        began = time.perf_counter()
        comm.iallgather(send, recv).wait()
        seconds.append(time.perf_counter() - began)
    return statistics.median(seconds)
