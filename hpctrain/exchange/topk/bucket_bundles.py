"""Decides which of top-k's buckets share their messages, and how the dense ones join them."""

from __future__ import annotations

from collections.abc import Sequence

from hpctrain.exchange.senders import Senders
from hpctrain.exchange.topk.sparse_collective import SparseCollective
from hpctrain.transport.bundled_transfers import DenseRoute


class BucketBundles:
    """Collects the buckets that travel together after the backward pass. All methods are local.

    These are all sparse buckets if none can start early, and otherwise only the last one, which
    takes the small dense parameters and the low-rank factors along. All ranks start their buckets
    in the same order, so they form the same bundle.

    Args:
        senders: The nodes or ranks that select elements.
        collective: The way of the sparse messages.
        small_bucket: The bucket of the small parameters, if there is one that MPI sums.
        overlaps: False if no bucket can start during the backward pass.

    Attributes:
        factor_route: The hops of the low-rank factors.
        has_factors: True if this step has a low-rank part.
        last: The buckets of this step's bundle so far, in the order in which they became ready.
    """

    def __init__(
        self,
        senders: Senders,
        collective: SparseCollective,
        small_bucket: int | None,
        *,
        overlaps: bool,
    ) -> None:
        self._overlaps = overlaps
        first, second = senders.bundling[:2]
        self._has_leaders = collective.has_leaders
        stages = [(first.alltoall_hop, 1), (second.allgather_hop, None)]
        through_owners = DenseRoute(senders.count, stages)
        self._route: DenseRoute | None = None
        if collective.leaders:
            self._route = collective.leaders.dense_route(gathers=collective.gathers)
        elif not collective.gathers:
            self._route = through_owners
        elif senders.count == 2 and not collective.own_rounds:  # more would exceed a ring's bytes
            self._route = DenseRoute(1, [(first.allgather_hop, 1)])
        self.factor_route = self._route or through_owners
        self._small_bucket = small_bucket if self._has_leaders or self._route else None
        self.begin_step((), is_timed=False, wants_factors=False)

    def begin_step(self, is_dense: Sequence[bool], *, is_timed: bool, wants_factors: bool) -> None:
        """Start a new bundle. With `is_timed`, each bucket travels alone."""
        self._is_dense = is_dense
        self._n_sparse_left = is_dense.count(False)
        self._bundles = self._n_sparse_left > 0 and not is_timed
        self.has_factors = wants_factors and self._bundles
        self.last: list[int] = []

    def take(self, bucket: int) -> bool:
        """Add a ready bucket to the bundle and return True, unless it travels alone."""
        if self._is_dense[bucket]:
            joins = bucket == self._small_bucket
        else:
            self._n_sparse_left -= 1
            has_passengers = self._small_bucket is not None or self.has_factors
            joins = (self._n_sparse_left == 0 and has_passengers) or not self._overlaps
        if self._bundles and joins:
            self.last.append(bucket)
        return self._bundles and joins

    def dense_route(self, bucket: int) -> DenseRoute | None:
        """Return the hops of a bucket's all-reduce; None if it is MPI's own all-reduce."""
        return self._route if self._has_leaders or bucket in self.last else None
