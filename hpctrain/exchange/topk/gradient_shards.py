"""Assigns gradient shards to ranks for top-k, and owns their shared memory and residuals.

Each bucket is split into shards, one for each rank of the smallest sender (`exchange/senders.py`).
On both devices, a shard's messages arrive in shared memory, where all ranks of the sender read
them. Each rank's part of that memory holds:

    its gradient (on CPUs) | a row of statistics per bucket | an inbox and a residual per bucket

An inbox is the buffer that receives a shard's messages. The residuals are in shared memory only if
the other ranks read them, for `TopkExchange.shift_parameters`.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, ClassVar, Literal, NamedTuple

import numpy as np
import torch

from hpctrain.compress.int4.levels import CHUNK, CODE_BYTES, SCALE_BYTES
from hpctrain.compress.numba_fallback import ChosenKernel
from hpctrain.compress.topk.adam_second_moment import AdamHyperparams, AdamSecondMoment
from hpctrain.compress.topk.error_feedback_protocol import AnyErrorFeedback
from hpctrain.compress.topk.select import TopkSelector
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.exchange.buckets import GradientBucket
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.senders import Senders
from hpctrain.exchange.topk.density_schedule import DensityWarmup
from hpctrain.exchange.topk.disjoint_partition_topk import DisjointPartitionTopk
from hpctrain.exchange.topk.node_defaults import with_largest_defaults
from hpctrain.exchange.topk.slice_leaders import SliceLeaders
from hpctrain.exchange.topk.sparse_allgather import SparseAllgather
from hpctrain.exchange.topk.sparse_collective import CombinedHeader, SparseCollective
from hpctrain.exchange.topk.sparse_reduce_scatter import SparseReduceScatter
from hpctrain.optimizer import AdamW
from hpctrain.state import shard_bounds
from hpctrain.transport.bundled_transfers import DenseRoute
from hpctrain.transport.communicator import AsyncOpHandle, Communicator, SharedMemoryWindow

if TYPE_CHECKING:
    from hpctrain.exchange.config import TopkSettings

KINDS: dict[str, type[SparseCollective]] = {
    "gather": SparseAllgather,
    "exclusive": DisjointPartitionTopk,
    "owner": SparseReduceScatter,
}
"""The sparse collectives, by the value of `exchange.algorithm`."""
MessageSizes = type[SparseCollective] | SliceLeaders
"""Provides `inbox_bytes` and `sent_bytes`, with or without routing through groups of nodes."""
BucketMode = Literal["sparse", "dense", "quantized"]
"""How a step sums a bucket: by top-k, in float32, or in the 4 bits of `dense_start.py`."""
_STATS_COLUMNS = 6
"""A row of statistics holds the three fields of `CombinedHeader`, the squared numerator and
denominator of the constant xi (`convergence_monitor.py`), and the gradient's squared norm.
"""
_PROPOSED_K_COLUMN = 2
_GRAD_SQ_COLUMN = 5

_FLOAT32_BYTES = 4
_FLOAT64_BYTES = 8
_INT4_SHARE = (SCALE_BYTES + CODE_BYTES) / (CHUNK * _FLOAT32_BYTES)
"""The bytes of a quantized vector, as a share of its bytes in float32."""
_BFLOAT16_SHARE = 0.5
_CACHE_LINE_BYTES = 64


class NodeSharedMemory:
    """Shared memory with one byte slice per rank of a node; plain memory for a single rank."""

    def __init__(self, comm: Communicator, nbytes: int) -> None:
        self._window: SharedMemoryWindow | None = None
        if comm.size == 1:
            self.slices = [np.zeros(nbytes, np.uint8)]
        else:
            self._window = comm.window(nbytes)
            self.slices = list(self._window.slices)
            self.slices[comm.rank][:] = 0
            self.fence()

    def fence(self) -> None:
        """Barrier after which all ranks of the sender see each other's writes. Collective."""
        if self._window:
            self._window.fence()

    def close(self) -> None:
        """Free the shared memory; its slices must not be used afterwards. Collective."""
        self.slices = []
        if self._window:
            self._window.close()


@dataclass(frozen=True)
class ShardLayout:
    """Where one rank's share of a gradient bucket lies in the flat vector and in shared memory.

    All ranks know the layouts of all shares (shards).
    """

    start: int
    stop: int
    """The shard covers the elements [start, stop) of the flat vector."""
    max_k: int
    """Maximum number of elements that a sender sends per step; 0 if the shard is always dense."""
    inbox: slice
    """Byte range, in the shared memory of the shard's rank, for received messages or for the sum of
    an always dense shard on CPUs.
    """
    residual: slice
    """Byte range in the same memory for the residual; empty if no other rank reads it."""

    @property
    def numel(self) -> int:
        """Number of elements in the shard."""
        return self.stop - self.start

    def to_shard_relative_slices(self, slices: Sequence[slice]) -> list[slice]:
        """Clip slices of the flat gradient to this shard, and count them from its start. Local."""
        overlaps = []
        for region in slices:
            start = max(region.start, self.start)
            stop = min(region.stop, self.stop)
            if start < stop:
                overlaps.append(slice(start - self.start, stop - self.start))
        return overlaps


@dataclass
class GradientShard:
    """One rank's share of a gradient bucket, as all ranks of the sender know it."""

    layout: ShardLayout
    shard_id: int
    """The index, within each sender, of the rank that works on this shard."""
    inbox: np.ndarray
    """The bytes of `layout.inbox`."""
    sum_N: np.ndarray
    """The host buffer for the result of a dense all-reduce. On CPUs it is the inbox if the shard is
    always dense, and otherwise the gradient of the shard's rank.
    """
    sparse: SparseCollective | None
    """The shard's sparse collective; None if the shard is always dense."""
    k: int = 0
    """Number of elements that each sender sends in this step, unless the step is dense."""

    def set_topk_count(self, count: int) -> None:
        """Set k, how many elements top-k sends per step; it must be equal on all ranks. Local."""
        if self.sparse is not None and count != self.k:
            self.sparse.set_count(count)
            self.k = count

    def dense_allreduce(
        self, feedback: AnyErrorFeedback, comm: Communicator, route: DenseRoute | None
    ) -> Generator[AsyncOpHandle, None, CombinedHeader]:
        """All-reduce this part of the error-corrected gradient without sparsifying it. Collective.

        The sum runs over the senders, the nodes or ranks that otherwise select top-k.

        This is used for small parameters, during warm-up, and with a single sender:

            sent_m = acc_m;  residual_m = 0;  update = sum over senders m of acc_m

        It includes any residual that earlier sparse collectives left with the sender. The sum
        replaces acc, where the sender's ranks read it. Each sender sends 2 (M - 1) / M x 4 n bytes
        (a ring in float32). Without a `route`, the call blocks, because the non-blocking reductions
        of MPI libraries are slow.
        """
        total, finite = feedback.dense_accumulator()
        if self.sparse is not None:
            self.sparse.flush_unforwarded_sums(total)
        if comm.size > 1:
            if route:
                yield from route.allreduce(total)
            else:
                comm.allreduce(total)
            finite = bool(np.isfinite(total).all())
        feedback.copy_accumulator_to_shm()
        return CombinedHeader(finite)


class OwnShard(NamedTuple):
    """A shard that this rank works on, with its residual and its momentum."""

    shard: GradientShard
    feedback: AnyErrorFeedback


def _align_to_cache_line(nbytes: int) -> int:
    """Round a byte offset up to the next cache line."""
    padding = -nbytes % _CACHE_LINE_BYTES
    return nbytes + padding


def _ring_allreduce_bytes(n: int, n_senders: int) -> float:
    """Return the bytes that each sender sends in a ring all-reduce of n float32 elements."""
    return 2 * _FLOAT32_BYTES * n * (n_senders - 1) / n_senders


def make_density_warmup(config: TopkSettings, sizes: MessageSizes, senders: int) -> DensityWarmup:
    """Create the schedule that gradually lowers the fraction of elements that top-k sends. Local.

    `senders` is the number of nodes or ranks that take part.
    """

    def bytes_relative_to_dense(density: float) -> float:
        if senders <= 1:
            return 0.0
        n = 1_000_000  # any length will do, because it cancels out
        sparse_bytes = density * sizes.sent_bytes(senders, config.coding, n)
        return sparse_bytes / _ring_allreduce_bytes(n, senders)

    return DensityWarmup(config.density, config.warmup_steps, bytes_relative_to_dense)


@dataclass(frozen=True)
class TopkStepStats:
    """Statistics of one step of top-k gradient communication, combined over all ranks."""

    finite: bool
    residual_sq: float
    """Sum of the squared norms of all residuals."""
    proposed_k: np.ndarray
    """(buckets, shards): the k proposed for the next step, averaged over the senders."""
    xi: float
    """The convergence constant of `convergence_monitor.py`; NaN if it was not measured."""


class GradientShards(ABC):
    """The model's gradient, split among a sender's ranks, with the residuals and shared memory.

    `CpuShards` and `GpuShards` complete it. Construction is collective.

    Args:
        config: The [exchange] section.
        context: The model, the ranks and the optimizer settings.
        buckets: The buckets in index order.
        senders: The nodes or ranks that select elements.
        leaders: The routes through multi-leader groups; None for a flat exchange.
    """

    _shares_vectors: ClassVar[bool]
    """True if gradients, dense sums and residuals may lie in shared memory, as on CPUs."""

    def __init__(
        self,
        config: TopkSettings,
        context: ExchangeContext,
        buckets: Sequence[GradientBucket],
        senders: Senders,
        leaders: SliceLeaders | None,
    ) -> None:
        self.senders = senders
        self._leaders = leaders
        self.kind = config.choose_collective(leaders.n_groups if leaders else senders.count)
        self.sizes: MessageSizes = leaders or KINDS[self.kind]
        self.warmup = make_density_warmup(config, self.sizes, senders.count)
        """The warm-up schedule of the density."""
        self.config = config
        """The settings, which include those that top-k has chosen after `use_settings`."""
        self._coding = config.coding
        self._flat = context.flat

        # With gives = "update", each sender runs the optimizer before it selects.
        self._rule = context.local_rule(
            config.gives, senders.count, feedback=config.feedback, masking=config.masking
        )
        optimizer = context.optimiser if config.gives == "update" else None
        self.clip_norm = optimizer.clip_norm if optimizer else None
        """If set, the selection needs the entire gradient, and cannot overlap the backward pass."""
        self.adam: AdamHyperparams | None = None
        if isinstance(optimizer, AdamW):
            beta1, beta2 = optimizer.betas
            self.adam = AdamHyperparams((beta1, beta2), optimizer.eps, senders.count)
        self.step_counts = np.zeros(len(context.flat.parameters))
        """The number of updates in which each parameter received a gradient."""

        # The module's docstring shows the layout of the shared memory.
        grad_bytes = _FLOAT32_BYTES * context.flat.n_params if self._shares_vectors else 0
        stats_start = _align_to_cache_line(grad_bytes)
        stats_stop = stats_start + _FLOAT64_BYTES * _STATS_COLUMNS * len(buckets)
        layouts_by_bucket = self._plan_layouts(buckets, _align_to_cache_line(stats_stop))
        all_layouts = list(chain.from_iterable(layouts_by_bucket))
        shards_stop = max((layout.residual.stop for layout in all_layouts), default=0)
        self.memory = NodeSharedMemory(senders.intra_comm, max(shards_stop, stats_stop))
        self._stats = [
            part[stats_start:stats_stop].view(np.float64).reshape(-1, _STATS_COLUMNS)
            for part in self.memory.slices[: senders.n_shards]
        ]
        """The (buckets, columns) statistics of each rank that has a shard."""

        max_numel = max((layout.numel for layout in all_layouts), default=0)
        self.selector = TopkSelector(max(max_numel, 1), kernel=self._prepare_device())
        self._traffic: tuple[object, dict[str, float]] = (None, {})
        """The last result of `_count_traffic`, with the choices that it depends on."""
        self.by_bucket: list[list[GradientShard]] = []
        """All shards of each bucket, since every rank applies the results of every shard."""
        for layouts in layouts_by_bucket:
            shards = [self._build_shard(layout, index) for index, layout in enumerate(layouts)]
            self.by_bucket.append(shards)
        self.own: dict[int, OwnShard] = {}
        """This rank's shard of each bucket; empty if the node has more ranks than shards."""
        if senders.shard_id is not None:
            for bucket, shards in enumerate(self.by_bucket):
                shard = shards[senders.shard_id]
                self.own[bucket] = OwnShard(shard, self._build_error_feedback(shard))

    @abstractmethod
    def iter_residuals(self) -> Iterator[tuple[slice, torch.Tensor]]:
        """Yield each residual of this sender with the slice of the flat gradient that it covers.

        The residuals may be live memory. Collective over the sender's ranks.
        """

    @abstractmethod
    def _prepare_device(self) -> ChosenKernel:
        """Get ready to build the shards, and return the implementation of the host's kernels."""

    @abstractmethod
    def _dense_sum_buffer(self, layout: ShardLayout, shard_id: int) -> np.ndarray:
        """Return `GradientShard.sum_N`."""

    @abstractmethod
    def _build_collective(self, n: int, inbox: np.ndarray, me: int | None) -> SparseCollective:
        """Create a shard's sparse collective; see `SparseCollective` for the arguments."""

    @abstractmethod
    def _build_error_feedback(self, shard: GradientShard) -> AnyErrorFeedback:
        """Create the residual and the optimizer state of one of this rank's shards."""

    @abstractmethod
    def _squared_shard_norms(self) -> list[float]:
        """Return the squared norm of this rank's shard of each bucket."""

    @abstractmethod
    def dense_sum(self, shard: GradientShard) -> torch.Tensor:
        """Return the (N,) vector on the model's device that takes a shard's quantized sum."""

    def use_settings(
        self, config: TopkSettings, find_weights: Callable[[ShardLayout], SelectionWeights | None]
    ) -> None:
        """Change the density and the formats of the built-in collectives. Local.

        `find_weights` returns a shard's selection weights. Each shard's k must then be set again.
        """
        self.config = config
        self._coding = config.coding
        self._traffic = (None, {})
        for shard in chain.from_iterable(self.by_bucket):
            if shard.sparse is not None:
                weights = find_weights(shard.layout) if config.values == "log4" else None
                shard.sparse.set_format(self._coding, weights, self.selector.kernel)
                shard.k = 0

    def iter_objects_with_residual(self) -> Iterator[AnyErrorFeedback | SparseCollective]:
        """Yield this rank's objects that store unsent gradient values, for a rollback. Local."""
        for shard, feedback in self.own.values():
            yield feedback
            if shard.sparse is not None:
                yield shard.sparse

    def increment_adam_step_counts(self, unreached: Sequence[int]) -> None:
        """Count one optimizer update for every parameter except the unused ones. Local."""
        self.step_counts += 1.0
        self.step_counts[list(unreached)] -= 1.0

    def compute_clip_factor(self) -> float:
        """Return the factor, at most 1, that clips the gradient's norm before top-k selection.

        The gradient is the sum over this rank's sender (its node, or itself alone).
        All of its buckets must be summed. Collective over the sender.
        """
        if self.clip_norm is None:
            return 1.0
        if self.own:
            self._own_stats[:, _GRAD_SQ_COLUMN] = self._squared_shard_norms()
        self.memory.fence()  # all ranks have written their norms
        norm = math.sqrt(sum([float(table[:, _GRAD_SQ_COLUMN].sum()) for table in self._stats]))
        # The norm of the global sum is not known yet. M independent gradients of this norm add up
        # to about clip_norm (the local gradient clipping of Lin et al. 2018).
        limit = self.clip_norm / math.sqrt(self.senders.count)
        return limit / norm if norm > limit else 1.0

    @property
    def _own_stats(self) -> np.ndarray:
        return self._stats[self.senders.intra_comm.rank]

    def write_shard_stats(self, bucket: int, outcome: CombinedHeader, xi: Sequence[float]) -> None:
        """Write this rank's top-k statistics of one gradient bucket to shared memory. Local.

        The node's other ranks read them there, such as whether all values were finite.

        Args:
            bucket: The bucket index.
            outcome: The combined headers of the shard's messages.
            xi: The squares of xi's numerator and denominator.
        """
        row = (outcome.finite, outcome.residual_sq, outcome.proposed_k, *xi)
        self._own_stats[bucket, :_GRAD_SQ_COLUMN] = row

    def read_combined_stats(self) -> TopkStepStats:
        """Combine the top-k statistics that the node's ranks wrote to shared memory. Local.

        After a memory fence, the result is identical on all ranks that share the memory.
        """
        stats = np.array(self._stats)
        n_shards, n_buckets, _ = stats.shape
        n_finite, residual_sq, _, error_sq, update_sq, _ = stats.sum(axis=(0, 1))
        return TopkStepStats(
            finite=bool(n_finite == n_shards * n_buckets),
            residual_sq=float(residual_sq),
            proposed_k=stats[:, :, _PROPOSED_K_COLUMN].T,
            xi=math.sqrt(error_sq / update_sq) if update_sq else math.nan,
        )

    def topk_metrics(
        self, modes: Sequence[BucketMode], n_factors: int, report: TopkStepStats
    ) -> dict[str, float]:
        """Return this step's top-k metrics for metrics.jsonl. Local.

        They are the fraction of elements sent, the bytes sent, the norm of the error-feedback
        residuals, and the convergence constant xi.

        Args:
            modes: How each bucket was summed.
            n_factors: The number of elements in the low-rank factors.
            report: The result of `read_combined_stats`.
        """
        counts = [shard.k for shards in self.by_bucket for shard in shards]
        choices = tuple(modes), n_factors, counts
        if choices != self._traffic[0]:
            self._traffic = choices, self._count_traffic(modes, n_factors)
        metrics = dict(self._traffic[1])
        # NaN marks a value that this step did not measure.
        if not math.isnan(report.residual_sq):
            metrics["residual_norm"] = math.sqrt(report.residual_sq)
        if not math.isnan(report.xi):
            metrics["xi"] = report.xi
        return metrics

    def _count_traffic(self, modes: Sequence[BucketMode], n_factors: int) -> dict[str, float]:
        n_senders = self.senders.count
        sent_elements = 0
        between_groups = 0
        sent_bytes = _BFLOAT16_SHARE * _ring_allreduce_bytes(n_factors, n_senders)
        if self._leaders:
            nbytes = self._leaders.bytes_between_groups(n_factors, n_senders, self._coding, 0)
            between_groups += round(_BFLOAT16_SHARE * nbytes)
        for shards, mode in zip(self.by_bucket, modes, strict=True):
            dense = mode != "sparse"
            share = _INT4_SHARE if mode == "quantized" else 1
            for shard in shards:
                if dense:
                    sent_elements += shard.layout.numel
                    sent_bytes += share * _ring_allreduce_bytes(shard.layout.numel, n_senders)
                else:
                    sent_elements += shard.k
                    sent_bytes += self.sizes.sent_bytes(n_senders, self._coding, shard.k)
                if self._leaders:
                    nbytes = self._leaders.bytes_between_groups(
                        shard.layout.numel, n_senders, self._coding, 0 if dense else shard.k
                    )
                    between_groups += round(share * nbytes)

        metrics = {"density": sent_elements / self._flat.n_params, "bytes_formula": sent_bytes}
        if self._leaders:
            metrics["bytes_between_groups"] = between_groups
        return metrics

    def describe_algorithm(self, *, uses_nccl: bool) -> str:
        """Describe the top-k algorithm, its density and its encoding in one log line. Local."""
        config = self.config
        if self.senders.count == 1:
            if uses_nccl:
                how = "by NCCL"
            elif config.dense_backend == "horovod":
                how = "whole"
            else:
                how = "in shared memory"
            return f"one node: everything is summed {how}"

        sender = "node" if self.senders.by_node else "rank"
        text = f"{self.kind} of {config.density:.3g} of the elements per {sender}"
        text += f", {config.index} and {config.values}"
        if config.low_rank:
            text += f", with a low-rank part of rank {config.low_rank}"
        if config.dense_steps:
            precision = "4 bits" if config.quantizes_dense_steps else "float32"
            text += f", after {config.dense_steps} dense steps in {precision}"
        if self._rule.masking:
            text += ", momentum masked"
        return text

    def close(self) -> None:
        """Free the node's shared memory. Collective over the ranks that share it."""
        # These hold views of the shared memory, so clear them before it is freed.
        self.by_bucket = []
        self.own = {}
        self._stats = []
        self.memory.close()

    def _plan_layouts(
        self, buckets: Sequence[GradientBucket], offset: int
    ) -> list[list[ShardLayout]]:
        """Split each bucket into shards, whose shared memory begins at the byte `offset`."""
        config = self.config
        n_shards = self.senders.n_shards
        # The inboxes have room for the run's largest k. A warm-up stage of density 1 needs none.
        densities = [density for density in self.warmup.stage_densities if density < 1.0]
        densities.append(config.density)
        if config.tune:
            densities.append(config.tune.highest)

        layouts = []
        for bucket in buckets:
            # No bucket mixes small and large parameters, so checking its first one is enough.
            is_small = config.comes_last(self._flat.shapes[bucket.parameters[0]])
            is_dense = is_small or self.senders.count == 1 or config.sends_all
            shards = []
            for shard_id in range(n_shards):
                first, last = shard_bounds(bucket.stop - bucket.start, shard_id, n_shards)
                max_k = 0 if is_dense else config.count(last - first, max(densities))
                # Each shard lies in the memory of another rank, so all can have the same offset.
                inbox, residual = self._place_shard(last - first, max_k, offset)
                start = bucket.start + first
                stop = bucket.start + last
                shards.append(ShardLayout(start, stop, max_k, inbox, residual))
            layouts.append(shards)
            offset = _align_to_cache_line(max(shard.residual.stop for shard in shards))
        return layouts

    def _place_shard(self, n: int, max_k: int, offset: int) -> tuple[slice, slice]:
        """Return the byte ranges of the inbox and the residual of a shard of n elements."""
        vector_bytes = _FLOAT32_BYTES * n if self._shares_vectors else 0
        if max_k:
            inbox_bytes = self.sizes.inbox_bytes(n, self.senders.count, self._coding, max_k)
            # Whether the run has the defaults for many nodes is known only after construction.
            largest = with_largest_defaults(self.config)
            k = largest.count(n, largest.density)
            for_defaults = self.sizes.inbox_bytes(n, self.senders.count, largest.coding, k)
            inbox_bytes = max(inbox_bytes, for_defaults)
            residual_bytes = vector_bytes if self.adam else 0
        else:
            inbox_bytes = vector_bytes
            residual_bytes = 0
        inbox = slice(offset, offset + inbox_bytes)
        residual_start = _align_to_cache_line(inbox.stop)
        return inbox, slice(residual_start, residual_start + residual_bytes)

    def _build_shard(self, layout: ShardLayout, shard_id: int) -> GradientShard:
        """Create a shard. Another rank's shard gets only the buffers for reading its results."""
        inbox = self.memory.slices[shard_id][layout.inbox]
        sparse = None
        if layout.max_k:
            me = self.senders.inter_comm.rank if shard_id == self.senders.shard_id else None
            sparse = self._build_collective(layout.numel, inbox, me)
        sum_N = self._dense_sum_buffer(layout, shard_id)
        return GradientShard(layout, shard_id, inbox, sum_N, sparse)

    def _decayed_parameters(self, layout: ShardLayout) -> torch.Tensor:
        """Return a shard's parameters if weight decay reads them, and else an empty tensor."""
        if self._rule.weight_decay:
            return self._flat.params_P[layout.start : layout.stop]
        return self._flat.grads_P.new_empty(0)  # a bfloat16 model has no vector of parameters

    def _create_adam_second_moment(self, layout: ShardLayout) -> AdamSecondMoment | None:
        """Create a shard's second moment, if AdamW is applied before the selection."""
        if self.adam is None:
            return None
        # Each parameter has its own step count, so the bias correction needs to know how many of
        # its elements lie in this shard.
        bounds = np.array([(region.start, region.stop) for region in self._flat.slices])
        starts, stops = np.clip(bounds, layout.start, layout.stop).T
        lengths = stops - starts
        params_N = self._flat.params_P[layout.start : layout.stop]
        return AdamSecondMoment(self.adam, params_N, self.step_counts, lengths)
