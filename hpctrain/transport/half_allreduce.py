"""All-reduce of CPU gradient buckets, natively or in half precision sent as bytes.

In half precision, each rank owns one shard of the vector. All-to-all: every rank sends each shard,
rounded to half precision, to its owner. The owner adds the P contributions in float32, in rank
order, and rounds once. All-gather: the rounded sums pass around a ring in rank order. So both
phases send half precision, all ranks get bitwise identical results, and a value is rounded twice
(on each rank before the sum, and once after it) for any number of ranks.

float16 overflows to inf above 65504: scale gradients before the exchange, or use bfloat16.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import numpy as np
import torch

from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import AsyncOpHandle, Communicator
from hpctrain.transport.pinned_memory import empty_host_buffer

WireDtype = Literal["native", "float16", "bfloat16"]

HALF_DTYPES: dict[str, torch.dtype] = {"float16": torch.float16, "bfloat16": torch.bfloat16}
NATIVE_DTYPES = (torch.float32, torch.float64)

_SCATTER_TAG = 0
_GATHER_TAG = 1


def tensor_as_uint8(tensor: torch.Tensor) -> np.ndarray:
    """Return a uint8 numpy view of a contiguous CPU tensor's memory. Local."""
    return tensor.detach().view(torch.uint8).numpy()


def describe_allreduce_algorithm(comm: Communicator, wire_dtype: WireDtype) -> str:
    """Describe, for the log, the all-reduce algorithm for gradients sent in this dtype. Local."""
    if wire_dtype == "native":
        return comm.algorithm
    return f"{wire_dtype} bytes: all-to-all, float32 sum in rank order, ring all-gather"


def cast_to_cached_buffer(
    buffers: dict[int, torch.Tensor], index: int, bucket: torch.Tensor, dtype: torch.dtype
) -> torch.Tensor:
    """Cast a gradient bucket to the dtype in which it is sent, and return the copy. Local.

    The copy's memory is kept in `buffers[index]` and reused in later steps.
    """
    wire = buffers.get(index)
    if wire is None or wire.shape != bucket.shape or wire.device != bucket.device:
        wire = buffers[index] = torch.empty_like(bucket, dtype=dtype)
    return wire.copy_(bucket)


class BucketOrderChecker:
    """Checks that gradient buckets are all-reduced in index order, and once per step.

    Otherwise the ranks would add up different buckets. Each must also be a contiguous 1-D
    floating-point tensor.

    Args:
        names: One name per bucket.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self.names = tuple(names)
        self._next = 0

    def check_next_bucket(self, index: int, bucket: torch.Tensor) -> None:
        """Check the index, shape and dtype of a bucket whose all-reduce is about to start. Local.

        Raises:
            ValueError: out of order, or not a contiguous vector of floating-point numbers.
        """
        if index != self._next or index >= len(self.names):
            raise ValueError(
                "gradient buckets must start their all-reduce once per step in the order "
                f"0..{len(self.names) - 1}; got {index} after {self._next} were started, so the "
                "ranks would add up different buckets"
            )
        if bucket.dim() != 1 or not bucket.is_contiguous() or not bucket.is_floating_point():
            raise ValueError(
                f"bucket {index} ({self.names[index]}) must be a contiguous 1-D floating-point "
                f"tensor; got {bucket.dtype} of shape {tuple(bucket.shape)}"
            )
        self._next += 1

    def reset_for_next_step(self) -> None:
        """Start the order check anew for the next step, whose first bucket must be 0. Local."""
        self._next = 0


class CpuBucketAllreduce:
    """In-place all-reduce of gradient buckets on the CPU, optionally sent in half precision.

    The results are bitwise identical on all ranks.

    Args:
        comm: A communicator whose all-reduces and tags 0 and 1 only this object uses.
        wire_dtype: "native" (the library's all-reduce of float32 or float64), "float16" or
            "bfloat16".
        scatter: Reduce-scatter instead: a rank gets only its shard of the sum
            (`state.shard_bounds`), and the rest of the bucket is undefined afterwards.
    """

    def __init__(self, comm: Communicator, wire_dtype: WireDtype, *, scatter: bool = False) -> None:
        self._comm = comm
        self._scatter = scatter
        self._wire = HALF_DTYPES.get(wire_dtype)
        self._half = torch.empty(0, dtype=self._wire, device="cpu")
        self._parts = torch.empty(0, dtype=self._wire, device="cpu")
        # The two rows hold the running sum, and the next summand widened to float32.
        self._total = torch.empty(2, 0, dtype=torch.float32, device="cpu")

    def sum_over_ranks(self, bucket: torch.Tensor) -> None:
        """Sum a contiguous 1-D CPU tensor over all ranks, in place. Collective.

        Raises:
            TypeError: a half-precision bucket with wire_dtype = "native".
        """
        if self._wire is None:
            if bucket.dtype not in NATIVE_DTYPES:
                raise TypeError(
                    f"a {bucket.dtype} bucket cannot be summed natively (float32 and float64 "
                    'can); set exchange.wire_dtype = "bfloat16" or "float16"'
                )
            reduce = self._comm.reduce_scatter if self._scatter else self._comm.allreduce
            reduce(bucket.detach().numpy())
        elif self._comm.size == 1:
            bucket.copy_(bucket.to(self._wire))
        elif bucket.dtype == self._wire:
            self._allreduce_half_precision(bucket)
        else:
            if self._half.numel() < bucket.numel():
                self._half = torch.empty(bucket.numel(), dtype=self._wire, device="cpu")
            half = self._half[: bucket.numel()]
            half.copy_(bucket)
            self._allreduce_half_precision(half)
            bucket.copy_(half)

    def all_gather(self, vectors: Sequence[torch.Tensor]) -> None:
        """Fill each contiguous 1-D tensor in place with the other ranks' shards. Collective.

        GPU tensors are staged in host memory, with one host synchronization for all of them.
        """
        detached = [vector.detach() for vector in vectors]
        on_host = [self._copy_own_shard_to_host(vector) for vector in detached]
        if detached and detached[0].is_cuda:
            torch.cuda.current_stream(detached[0].device).synchronize()
        for vector, host in zip(detached, on_host, strict=True):
            self._comm.allgather(host.numpy())
            if vector.is_cuda:
                vector.copy_(host, non_blocking=True)

    def _copy_own_shard_to_host(self, vector: torch.Tensor) -> torch.Tensor:
        """Return a host buffer for a GPU vector, and start copying this rank's shard into it.

        A CPU vector is returned as it is.
        """
        if not vector.is_cuda:
            return vector
        host = empty_host_buffer(vector.shape, vector.dtype, vector.device)
        shard = slice(*shard_bounds(vector.numel(), self._comm.rank, self._comm.size))
        host[shard].copy_(vector[shard], non_blocking=True)
        return host

    def _allreduce_half_precision(self, half: torch.Tensor) -> None:
        """All-reduce a half-precision vector: all-to-all, float32 sum, then ring all-gather."""
        comm = self._comm
        rank = self._comm.rank
        size = self._comm.size
        bounds = [shard_bounds(half.numel(), owner, size) for owner in range(size)]
        shard = half[slice(*bounds[rank])]
        slices = [tensor_as_uint8(half[start:stop]) for start, stop in bounds]
        self._grow_scratch_buffers(shard.numel())
        parts = self._parts[: size * shard.numel()].view(size, shard.numel())

        handles: list[AsyncOpHandle] = []
        for step in range(1, size):
            source = (rank - step) % size
            dest = (rank + step) % size
            handles.append(comm.irecv(tensor_as_uint8(parts[source]), source, _SCATTER_TAG))
            handles.append(comm.isend(slices[dest], dest, _SCATTER_TAG))
        parts[rank].copy_(shard)
        for handle in handles:
            handle.wait()

        total, widened = self._total[:, : shard.numel()]
        total.copy_(parts[0])
        for part in parts[1:]:
            total.add_(widened.copy_(part))  # with mixed dtypes, add_ would allocate this copy
        shard.copy_(total)
        if self._scatter:
            return

        successor = (rank + 1) % size
        predecessor = (rank - 1) % size
        for step in range(size - 1):
            receive = comm.irecv(slices[(rank - step - 1) % size], predecessor, _GATHER_TAG)
            send = comm.isend(slices[(rank - step) % size], successor, _GATHER_TAG)
            receive.wait()
            send.wait()

    def _grow_scratch_buffers(self, slice_numel: int) -> None:
        if self._total.shape[1] < slice_numel:
            self._total = torch.empty(2, slice_numel, dtype=torch.float32, device="cpu")
            self._parts = torch.empty(slice_numel * self._comm.size, dtype=self._wire, device="cpu")
