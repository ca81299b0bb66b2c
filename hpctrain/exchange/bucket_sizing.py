"""The default size of gradient buckets, which follows the model's size and the number of ranks.

A small gradient is cut into eighths, so that its communication overlaps with the backward pass. A
large one is cut into 24ths, because each bucket costs kernel launches and messages. In between,
buckets have a fixed base size that depends on the method and the device. With many ranks, buckets
grow so that no rank's part becomes tiny.

On a CPU, each compressed bucket adds 2 to 4 ms to the backward pass, whatever its size. The
quantized all-reduce therefore cuts a small gradient only into thirds. Top-k keeps its base size,
since sending the messages of such a bucket also takes about 2 to 4 ms at 1 Gbit/s.

On a GPU, each of top-k's buckets costs the host about a millisecond, whatever its size, and its
messages are small. So top-k cuts every gradient into sixths there.

Buckets determine the rounding of sums and the elements that top-k selects. A checkpoint therefore
stores the inputs of this rule.
"""

from __future__ import annotations

import collections
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from torch import Tensor

from hpctrain.state import Counter, State

Method = Literal["dense", "quantized", "topk"]

_MIB = 1 << 20
_MIN_BYTES = _MIB
_MIN_DENSE_BYTES = 2 * _MIB
"""A half-filled bucket of this size is still all-reduced over a ring."""
_MIN_GPU_BYTES = 8 * _MIB
_MAX_BYTES = 256 * _MIB
"""Limits temporary memory, and the last bucket's transfer, which cannot overlap with backward."""
_MAX_GPU_TOPK_BYTES = 1024 * _MIB
_MIN_BYTES_PER_RANK = _MIB // 4
_LINK_BYTES_PER_RANK = 2 * _MIB
"""The bytes that a TCP link can buffer. CPUs gain nothing from larger buckets."""
_RANKS_KEY = "bucket_ranks"
_GPU_KEY = "buckets_on_gpu"
_KEYS = _RANKS_KEY, _GPU_KEY


@dataclass(frozen=True)
class BucketSizing:
    """The conditions at the start of a run for which its buckets are sized. All methods are local.

    They are equal on all ranks, and a resumed run takes them from its checkpoint.
    """

    ranks: int
    """The number of ranks in the largest replica."""
    on_gpu: bool

    @classmethod
    def for_replicas(cls, replica_of_rank: Sequence[int], gradient_P: Tensor) -> BucketSizing:
        """Return the sizing of a new run, given the replica index of each rank."""
        replica_sizes = collections.Counter(replica_of_rank).values()
        return cls(ranks=max(replica_sizes), on_gpu=not gradient_P.is_cpu)

    def limit_bytes(self, method: Method, gradient_P: Tensor, bucket_mib: float | None) -> int:
        """Return the size limit of a bucket: `bucket_mib` if the user set it, else the default."""
        if bucket_mib is not None:
            return int(bucket_mib * _MIB)
        for_ranks = self.ranks * _MIN_BYTES_PER_RANK
        if method == "topk" and self.on_gpu:
            smallest = max(_MIN_GPU_BYTES, min(for_ranks, _MAX_BYTES))
            return min(max(smallest, gradient_P.nbytes // 6), _MAX_GPU_TOPK_BYTES)
        if method == "topk":
            base = 16 * _MIB
        elif self.on_gpu:
            base = 25 * _MIB
        else:
            base = 4 * _MIB
        # The module's docstring gives the reasons for eighths, 24ths and thirds.
        for_small_model = min(gradient_P.nbytes // 8, base)
        for_large_model = gradient_P.nbytes // 24
        smallest = _MIN_GPU_BYTES
        if not self.on_gpu:
            for_large_model = min(for_large_model, self.ranks * _LINK_BYTES_PER_RANK)
            smallest = _MIN_DENSE_BYTES if method == "dense" else _MIN_BYTES
            if method != "dense":
                for_small_model = base if method == "topk" else min(gradient_P.nbytes // 3, base)
        return min(max(smallest, for_small_model, for_large_model, for_ranks), _MAX_BYTES)

    def may_differ_from(self, other: BucketSizing, gradient_P: Tensor) -> bool:
        """Return False if both sizings are sure to give this gradient the same buckets."""
        return self != other and gradient_P.nbytes > _MIN_BYTES

    def add_to(self, state: State) -> State:
        """Return an exchange's checkpoint state with this sizing among its counters."""
        counters: dict[str, Counter] = {_RANKS_KEY: self.ranks, _GPU_KEY: self.on_gpu}
        return State(state.tensors, state.counters | counters)

    def resumed_from(self, state: State) -> BucketSizing:
        """Return the sizing that this state of an exchange holds, or else this one."""
        ranks = int(state.counters.get(_RANKS_KEY) or self.ranks)
        return BucketSizing(ranks, on_gpu=bool(state.counters.get(_GPU_KEY, self.on_gpu)))


def without_bucket_sizing(state: State) -> State:
    """Return an exchange's checkpoint state without the counters of `BucketSizing`."""
    counters = {k: v for k, v in state.counters.items() if k not in _KEYS}
    return State(state.tensors, counters)
