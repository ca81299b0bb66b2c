"""One step of top-k, from a bucket's gradient to the sum that the optimizer gets.

    1. take      g      <- the gradient, without its low-rank part               `take_bucket`
    2. add       acc    <- decay * residual + lr * (the node's sum of g)         `sum_buckets`
    3. send      sum    <- the largest elements of all senders' acc, hop by hop  `_sum_largest`
                 The rest of acc becomes the residual. The first steps may send all of it in 4 bits,
                 and small parameters are always sent whole.
    4. deliver   g      <- sum + the low-rank part of the summed gradient        `deliver`
                 With gives = "update", the sum is subtracted from the weights instead.

The arithmetic is behind `TopkKernels`, and the sum within a node behind `NodeSum`, so nothing here
depends on the device. `TopkExchange` decides when each stage runs.

Shapes: N elements of a shard or a parameter, F factors, R messages of B bytes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass

import numpy as np

from hpctrain.compress.int4.codec import Codec
from hpctrain.compress.topk.factored_matrix import FactoredMatrix
from hpctrain.compress.topk.low_rank_bases import Bases
from hpctrain.compress.topk.sparse_codec import sum_headers
from hpctrain.exchange.bucket_pipeline import BucketTask
from hpctrain.exchange.topk.adam_bookkeeping import AdamBookkeeping
from hpctrain.exchange.topk.bucket_bundles import BucketBundles
from hpctrain.exchange.topk.convergence_monitor import measure_xi
from hpctrain.exchange.topk.dense_start import allreduce_in_4_bits
from hpctrain.exchange.topk.gradient_route import Gradients
from hpctrain.exchange.topk.gradient_shards import GradientShards, OwnShard, ShardOutcome
from hpctrain.exchange.topk.low_rank import LowRankPart
from hpctrain.exchange.topk.node_sum import NodeSum
from hpctrain.exchange.topk.shard_step import ShardStep
from hpctrain.exchange.topk.sparse_or_dense_choice import SparseOrDenseSelector
from hpctrain.transport.bundled_transfers import run_together
from hpctrain.transport.communicator import AsyncOpHandle
from hpctrain.transport.routes import Messages, reduce_along

_NORM_EVERY_STEPS = 10
"""Interval in steps between two residual norms in metrics.jsonl."""


@dataclass
class TopkStep:
    """Runs the stages of the module's docstring. `TopkExchange` sets the attributes of a step."""

    gradients: Gradients
    shards: GradientShards
    node_sum: NodeSum
    bundles: BucketBundles
    policy: SparseOrDenseSelector
    adam: AdamBookkeeping
    find_int4_codec: Callable[[], Codec]
    low_rank: LowRankPart | None = None
    number: int = 0
    """The number of earlier exchanges, of which a script's optimizer step may have several."""
    lr: float = math.nan
    clip_factor: float = 1.0

    @property
    def bases(self) -> Bases | None:
        """The bases of the low-rank part, unless this step has none."""
        return self.low_rank.bases if self.low_rank and self.bundles.has_factors else None

    def take_bucket(self, bucket: int, *, is_timed: bool) -> None:
        """Take a bucket's complete gradient, and start to sum it in the node. Collective."""
        gradients = self.gradients
        positions = gradients.buckets[bucket].parameters
        self.adam.observe_gradients(self.number, positions, gradients.borrowed)
        gradients.take(bucket, self.bases)
        self.node_sum.start(bucket, is_timed=is_timed)

    def sum_buckets(self, buckets: Sequence[int], divisor: int) -> BucketTask:
        """Sum buckets over all ranks and divide them, in shared messages. Collective."""
        lr = self.lr
        is_power_of_two = (divisor & (divisor - 1)) == 0
        if is_power_of_two:  # dividing the learning rate is then exact, and saves a pass
            lr /= divisor
            divisor = 1
        yield from self.node_sum.complete(buckets, divisor)

        tasks = [self._sum_bucket(bucket, lr) for bucket in buckets]
        if self.bases and buckets is self.bundles.last:
            factors_F = self.bases.read_factors().mul_(lr / divisor)
            tasks.insert(0, self.node_sum.sum_factors(factors_F, self.bundles.factor_route))
        yield from run_together(tasks, tag=buckets[0])

    def _sum_bucket(self, bucket: int, lr: float) -> BucketTask:
        """Sum this rank's shard of a bucket over the senders, and tell the node the outcome."""
        shards = self.shards
        own = shards.own.get(bucket)  # None if this node has more ranks than shards
        mode = self.policy.mode(bucket)
        if own:
            decay = self.adam.residual_decay(self.number) if mode == "sparse" else 1.0
            own.feedback.begin_step(
                lr, self.clip_factor, decay, track_norm=tracks_norm(self.number)
            )
        if mode == "dense":
            route = self.bundles.dense_route(bucket)
            outcome = ShardOutcome((yield from self.node_sum.sum_whole(bucket, route)))
        elif own is None or not own.shard.layout.numel:
            outcome = ShardOutcome()
        elif mode == "quantized":
            outcome = yield from self._sum_in_4_bits(own)
        else:
            outcome = yield from self._sum_sparsely(bucket, own)
        if own:
            own.feedback.receive_gradient(None)  # the backward pass can reuse that memory
            shards.write_outcome(bucket, outcome)

    def _sum_in_4_bits(self, own: OwnShard) -> Generator[AsyncOpHandle, None, ShardOutcome]:
        self.gradients.reserve_vector()  # the sum is decoded there
        own.feedback.compute_accumulator(self.shards.kernels)
        finite = yield from allreduce_in_4_bits(
            self.shards.owner_route,
            self.find_int4_codec(),
            own.feedback.acc_N,
            own.shard.device_sum_N,
        )
        return ShardOutcome(finite, residual_sq=math.nan)  # no message carries the norms

    def _sum_sparsely(
        self, bucket: int, own: OwnShard
    ) -> Generator[AsyncOpHandle, None, ShardOutcome]:
        """Leave the messages that make up a shard's sum where all ranks of the node read them."""
        shards = self.shards
        weights = self.adam.weights(own.shard.layout)
        current = ShardStep(self.number, bucket, own, shards.kernels, weights)
        current.proposed_k = yield from self.policy.counts.propose_topk_count(own.feedback)
        own_rounds = shards.collective.own_rounds
        rounds = own_rounds(current, shards.senders) if own_rounds else self._sum_largest(current)
        xi_squares = (0.0, 0.0)
        if shards.config.xi_every and self.number % shards.config.xi_every == 0:
            results_RB, xi_squares = yield from measure_xi(rounds, current, shards.senders)
        else:
            results_RB = yield from rounds
        inbox_RB, _ = shards.find_results(bucket)[own.shard.shard_id]
        inbox_RB[:] = results_RB
        headers = sum_headers(shards.collective.pick_one_of_each_sender(results_RB))
        return ShardOutcome(current.finite, *headers, *xi_squares)

    def _sum_largest(self, current: ShardStep) -> Messages:
        """Select at every hop, as `sparse_collective.py` says, and return the last messages."""
        kernels = current.kernels
        shard, feedback, partial_sums = current.own
        first, later = shard.formats
        n_sums = 0

        def encode(parts: Sequence[int], received_RB: np.ndarray | None) -> Messages:
            nonlocal n_sums
            if received_RB is None:
                source = feedback.accumulator()
                return current.seal(kernels.move_largest(source, shard.k, current.weights, first))
            form = later if n_sums else first
            current.validate(received_RB, form.capacity)
            if n_sums:  # an owner adds the other leaders' messages to what it kept as a leader
                earlier_LN, decay = partial_sums.find(parts).sums_LN, 1.0
            else:
                earlier_LN = partial_sums.begin_step(overwrites=feedback.overwrites_residual)
                decay = feedback.decay
            n_sums += 1
            held = partial_sums.find(parts)
            kernels.add_messages(held, earlier_LN, decay, (received_RB, form))
            return current.seal(kernels.move_largest_sums(held, current.weights, later))

        results_RB = yield from reduce_along(self.shards.route, encode)
        current.validate(results_RB, later.capacity)
        return results_RB

    def commit_residuals(self, unused: Sequence[slice]) -> None:
        """Keep what was not sent, except in the `unused` slices of the flat vector. Local."""
        for bucket, (shard, feedback, partial_sums) in self.shards.own.items():
            frozen = shard.layout.to_shard_relative_slices(unused)
            feedback.commit_step(sent_all=self.policy.mode(bucket) == "dense", frozen=frozen)
            if frozen:
                partial_sums.revert_step(frozen)

    def discard(self) -> None:
        """Undo a step that is skipped. Only `commit_residuals` changes the senders' residuals."""
        for own in self.shards.own.values():
            own.partial_sums.revert_step()
        self.adam.discard_step()

    def deliver(self, sparse_steps: int) -> dict[int, FactoredMatrix]:
        """Complete the sums that `UpdateWriter` has written, and learn from them. Collective.

        Args:
            sparse_steps: The number of earlier sparse optimizer steps.

        Returns:
            The low-rank parts that the optimizer must add, because their sums stay entries.
        """
        bases = self.bases
        if bases:
            bases.set_factors(self.node_sum.collect_factors())
        rule = self.adam.rule if self.shards.selects else None
        matrices = rule.matrices if rule else None
        earlier = rule.arrivals if rule and self.adam.accumulates(self.number) else None
        moves = self.gradients.list_sums(bases, matrices)
        arrivals = self.shards.kernels.matrices.deliver_sums(moves, bases, matrices, earlier)
        self.adam.find_tables(self.number)
        if rule and arrivals:
            rule.record_sum(arrivals, self.policy.densities(self.gradients.buckets), sparse_steps)
        if not (bases and self.low_rank):
            return {}
        parts = {i: bases.part(i) for i in bases.layout.places if moves[i].target_N is None}
        self.low_rank.move_bases()
        return parts


def tracks_norm(step: int) -> bool:
    """Return True if the error-feedback residual's norm is computed in this step, for logging.

    The next step's messages carry the value to the other ranks.
    """
    logged_step = step + 2  # the next step, in the log's numbering from 1
    return logged_step % _NORM_EVERY_STEPS == 0
