"""The first stage of top-k's step: the dense sum over the ranks of a node."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import cast

from torch import Tensor

from hpctrain.exchange.bucket_pipeline import BucketTask
from hpctrain.exchange.buckets import GradientBucket
from hpctrain.exchange.topk.dense_sums_gpu import GpuDenseSums
from hpctrain.exchange.topk.gradient_shards import NodeSharedMemory
from hpctrain.params.flat import FlatModel
from hpctrain.transport.communicator import AsyncOpHandle, BucketwiseReducer, DenseReducer
from hpctrain.transport.dense_reducer import horovod_step_metrics


class NodeSum(ABC):
    """Lets each rank read the node's sum of its shard of a bucket. Collective over the node.

    A step calls `start` for each bucket, `complete` for the buckets of each task, `end_backward`
    once all buckets have started, and `end_step` once all are complete.
    """

    description = ""
    """The backend and its algorithm for the start-up log, unless the device implies them."""

    def __init__(self, flat: FlatModel, buckets: Sequence[GradientBucket]) -> None:
        self._flat = flat
        self._buckets = buckets

    @property
    def awaited_bucket_index(self) -> int:
        """The index of the bucket for which `end_backward` is waiting, or -1."""
        return -1

    def start(self, bucket: int, *, is_timed: bool) -> None:  # noqa: B027 - optional
        """Start to sum a bucket. `is_timed` is True if the buckets' tasks run one by one."""

    @abstractmethod
    def complete(self, buckets: Sequence[int], divisor: int) -> BucketTask:
        """Wait for the sums of these buckets within their task, and divide them by `divisor`."""

    def end_backward(self, *, needs_all: bool) -> None:  # noqa: B027 - optional
        """Note that all buckets have started. With `needs_all`, wait for their sums."""

    def end_step(self) -> None:  # noqa: B027 - optional
        """Note that all buckets are complete."""

    def metrics_to_log(self) -> dict[str, float]:
        """Return the backend's metrics of the last step. Local."""
        return {}

    def close(self) -> None:  # noqa: B027 - optional
        """Free the backend's threads and connections."""

    def gradient(self, bucket: int) -> Tensor:
        """Return a bucket's (N,) part of the flat gradient. Local."""
        region = self._buckets[bucket]
        return self._flat.grads_P[region.start : region.stop]

    def _divide(self, buckets: Sequence[int], divisor: int) -> None:
        if divisor != 1:
            for bucket in buckets:
                self.gradient(bucket).div_(divisor)


class SharedMemorySum(NodeSum):
    """Leaves the additions to the selection, which reads the other ranks' gradients as it goes."""

    def __init__(
        self, flat: FlatModel, buckets: Sequence[GradientBucket], memory: NodeSharedMemory
    ) -> None:
        super().__init__(flat, buckets)
        self._memory = memory

    def complete(self, buckets: Sequence[int], divisor: int) -> BucketTask:
        self._divide(buckets, divisor)
        self._memory.fence()
        yield from ()

    def end_backward(self, *, needs_all: bool) -> None:
        if needs_all:
            self._memory.fence()


class HorovodSum(NodeSum):
    """All-reduces each bucket with Horovod.

    No fence is needed: a finished sum shows that all ranks have read the last step's messages.
    """

    def __init__(
        self, flat: FlatModel, buckets: Sequence[GradientBucket], reducer: DenseReducer
    ) -> None:
        super().__init__(flat, buckets)
        self._reducer = cast("BucketwiseReducer", reducer)
        self._handles: dict[int, AsyncOpHandle] = {}
        self.description = f"{reducer.name}: {reducer.algorithm}"

    @property
    def awaited_bucket_index(self) -> int:
        return self._reducer.awaited_bucket_index

    def start(self, bucket: int, *, is_timed: bool) -> None:
        self._reducer.start_bucket_reduce(bucket, self.gradient(bucket))
        self._handles[bucket] = self._reducer.bucket_handle(bucket)

    def complete(self, buckets: Sequence[int], divisor: int) -> BucketTask:
        for bucket in buckets:
            yield self._handles.pop(bucket)
        self._divide(buckets, divisor)

    def end_backward(self, *, needs_all: bool) -> None:
        # This ends the reducer's step. The background thread selects from finished sums meanwhile.
        self._reducer.wait_for_all_buckets()

    def metrics_to_log(self) -> dict[str, float]:
        return horovod_step_metrics(self._reducer)

    def close(self) -> None:
        self._reducer.close()


class NcclSum(NodeSum):
    """Reduce-scatters each bucket with NCCL. Only streams wait for it, and never the host."""

    def __init__(
        self, flat: FlatModel, buckets: Sequence[GradientBucket], sums: GpuDenseSums
    ) -> None:
        super().__init__(flat, buckets)
        self._sums = sums

    def start(self, bucket: int, *, is_timed: bool) -> None:
        if not is_timed:  # a timed task launches its own collectives
            self._sums.start_sum_in_node(bucket)

    def complete(self, buckets: Sequence[int], divisor: int) -> BucketTask:
        for bucket in buckets:
            self._sums.wait_for_sum_in_node(bucket)
        self._divide(buckets, divisor)
        yield from ()

    def end_backward(self, *, needs_all: bool) -> None:
        if needs_all:
            for bucket in self._buckets:
                self._sums.wait_for_sum_in_node(bucket.index)

    def end_step(self) -> None:
        self._sums.end_step()

    def close(self) -> None:
        self._sums.close()
