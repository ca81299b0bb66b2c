"""Simulate ranks as threads of one process, for tests, demos and dry runs without MPI.

Only one rank runs at a time (see `rank_thread_scheduler.py`), so a run is deterministic and needs
no locks. The semantics are MPI's at their strictest: a send completes only once its receive is
posted, all ranks of a communicator must call the same collectives in the same order (a mismatch
raises an error that names the calls), and reductions add in rank order. Byte counts equal those of
the MPI communicator.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

import torch

from hpctrain.transport.communicator import AsyncOpHandle, Communicator, TrafficCounter
from hpctrain.transport.communicator_base import DeferredCallHandle
from hpctrain.transport.half_allreduce import (
    BucketOrderChecker,
    CpuBucketAllreduce,
    WireDtype,
    describe_allreduce_algorithm,
)
from hpctrain.transport.threads.communicator import SharedThreadCommState, ThreadCommunicator
from hpctrain.transport.threads.rank_thread_scheduler import (
    DeadlockError,
    RankError,
    RankThreadScheduler,
)
from hpctrain.transport.topology import Topology

__all__ = ["DeadlockError", "RankError", "ThreadCommunicator", "ThreadReducer", "run_threads"]

Result = TypeVar("Result")


def run_threads(
    size: int,
    fn: Callable[[Communicator], Result],
    *,
    node_of: Sequence[int] | None = None,
    only_waits: bool = False,
) -> list[Result]:
    """Run `fn(comm)` on `size` ranks simulated as threads, and return the results in rank order.

    Every rank starts with the caller's RNG states, and the caller's are restored at the end.

    Args:
        size: Number of ranks.
        fn: The function that each rank runs.
        node_of: The label of each rank's simulated node; by default all share one node.
        only_waits: Switch ranks only when one must wait or polls, not at every communicator
            call. This is much faster, and gives the same results unless they depend on timing.

    Raises:
        RankError: A rank raised. Its exception is the cause, and the other ranks were canceled.
        DeadlockError: Every rank waited for another one.
        ValueError: `node_of` does not have `size` elements.
    """
    if size < 1 or (node_of is not None and len(node_of) != size):
        raise ValueError(
            f"run_threads needs at least one rank and a node for each; got size {size} and "
            f"node_of {node_of}"
        )
    scheduler = RankThreadScheduler(size, only_waits=only_waits)
    topology = Topology.from_node_labels(node_of or [0] * size)
    group = SharedThreadCommState(scheduler, topology, tuple(range(size)))
    results: list[Any] = [None] * size

    def run_rank(rank: int) -> None:
        results[rank] = fn(ThreadCommunicator(group, rank, TrafficCounter()))

    scheduler.run_all_ranks([partial(run_rank, rank) for rank in range(size)])
    return results


class ThreadReducer:
    """All-reduces gradient buckets among ranks that are simulated as threads, without MPI.

    The buckets are summed only when they are waited for, so nothing overlaps with the backward
    pass.

    Args:
        comm: The participating ranks.
        names: One name per bucket, for error messages.
        wire_dtype: "native", or the half precision that is sent (see `half_allreduce.py`).
        scatter: Reduce-scatter instead of all-reduce, leaving each rank only its shard.
    """

    name = "threads"

    def __init__(
        self,
        comm: Communicator,
        *,
        names: Sequence[str],
        wire_dtype: WireDtype = "native",
        scatter: bool = False,
    ) -> None:
        self.algorithm = describe_allreduce_algorithm(comm, wire_dtype)
        self.awaited_bucket_index = -1
        self._order = BucketOrderChecker(names)
        self._allreduce = CpuBucketAllreduce(comm, wire_dtype, scatter=scatter)
        self._started: list[torch.Tensor] = []
        self._n_summed = 0

    def start_bucket_reduce(self, index: int, bucket: torch.Tensor) -> None:
        self._order.check_next_bucket(index, bucket)
        self._started.append(bucket)

    def bucket_handle(self, index: int) -> AsyncOpHandle:
        # Summing all buckets at once keeps the caller's collectives from coming between them.
        return DeferredCallHandle(self._sum_started_buckets)

    def wait_for_all_buckets(self) -> None:
        self._sum_started_buckets()
        self._started.clear()
        self._n_summed = 0
        self._order.reset_for_next_step()

    def _sum_started_buckets(self) -> None:
        for bucket in self._started[self._n_summed :]:
            self.awaited_bucket_index = self._n_summed
            self._allreduce.sum_over_ranks(bucket)
            self._n_summed += 1
        self.awaited_bucket_index = -1

    def all_gather(self, vectors: Sequence[torch.Tensor]) -> None:
        self._allreduce.all_gather(vectors)

    def close(self) -> None:
        self._started.clear()
