"""Assigns gradient shards to ranks for top-k, and owns their shared memory and residuals.

A compression group is a set of ranks that select from one common sum of their gradients: either a
node, whose ranks first sum in shared memory or over NCCL, or a single rank. Each bucket is split
into shards, one for each rank of the smallest group. On both devices, a shard's messages arrive in
shared memory, where all ranks of the group read them. Each rank's part of that memory holds:

    its gradient (on CPUs) | a row of statistics per bucket | an inbox and a residual per bucket

An inbox is the buffer that receives a shard's messages. The residuals are in shared memory only if
the other ranks read them, for `TopkExchange.shift_parameters`.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, cast

import numpy as np
import torch

from hpctrain.compat.renamed_methods import RENAMED_IN_SPARSE_COLLECTIVES, alias_renamed_methods
from hpctrain.compress.numba_fallback import TOPK, TOPK_STEP, ChosenKernel, choose_numba_or_numpy
from hpctrain.compress.topk.adam_second_moment import AdamHyperparams, AdamSecondMoment
from hpctrain.compress.topk.error_feedback import ErrorFeedback
from hpctrain.compress.topk.error_feedback_gpu import GpuErrorFeedback, numpy_to_device
from hpctrain.compress.topk.error_feedback_protocol import AnyErrorFeedback
from hpctrain.compress.topk.select import TopkSelector
from hpctrain.exchange.buckets import GradientBucket
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.compression_groups import CompressionGroups
from hpctrain.exchange.topk.dense_sums_gpu import GpuDenseSums
from hpctrain.exchange.topk.density_schedule import DensityWarmup
from hpctrain.exchange.topk.disjoint_partition_topk import DisjointPartitionTopk
from hpctrain.exchange.topk.slice_leaders import SliceLeaderCollective, SliceLeaders
from hpctrain.exchange.topk.sparse_allgather import SparseAllgather
from hpctrain.exchange.topk.sparse_collective import CombinedHeader, SparseCollective
from hpctrain.exchange.topk.sparse_collectives_batched import (
    GPU_COLLECTIVES,
    BatchedSparseCollective,
)
from hpctrain.exchange.topk.sparse_reduce_scatter import SparseReduceScatter
from hpctrain.optimizer import AdamW
from hpctrain.state import FlatVectorLayout, Placed, State, StridedRange, shard_bounds
from hpctrain.transport.communicator import AsyncOpHandle, Communicator, SharedMemoryWindow
from hpctrain.transport.multi_leader.slice_routes_host import HostRoutes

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
_STATS_COLUMNS = 6
"""A row of statistics holds the three fields of `CombinedHeader`, the squared numerator and
denominator of the constant xi (`convergence_monitor.py`), and the gradient's squared norm.
"""
_PROPOSED_K_COLUMN = 2
_GRAD_SQ_COLUMN = 5

_MIN_ELEMENTS_TO_ACCUMULATE_WITH_NUMBA = 1 << 20
_FLOAT32_BYTES = 4
_FLOAT64_BYTES = 8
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
        """Barrier after which all ranks of the group see each other's writes. Collective."""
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
    """Maximum number of elements that a group sends per step; 0 if the shard is always dense."""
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
    """One rank's share of a gradient bucket in top-k sparsification.

    It holds the algorithm that sends the selected elements, and the error-feedback state.
    """

    layout: ShardLayout
    shard_id: int
    """The index, within each group, of the rank that works on this shard."""
    inbox: np.ndarray
    """The bytes of `layout.inbox`."""
    sum_N: np.ndarray
    """The host buffer for the result of a dense all-reduce. On CPUs it is the inbox if the shard is
    always dense, and otherwise the gradient of the shard's rank.
    """
    sparse: SparseCollective | None
    """The shard's sparse collective; None if the shard is always dense."""
    feedback: AnyErrorFeedback | None = None
    """The shard's error feedback; None except on the rank that works on the shard."""
    k: int = 0
    """Number of elements that each group sends in this step, unless the step is dense."""

    def set_topk_count(self, count: int) -> None:
        """Set k, how many elements top-k sends per step; it must be equal on all ranks. Local."""
        if self.sparse is not None and count != self.k:
            self.sparse.set_count(count)
            self.k = count

    def dense_allreduce(
        self, feedback: AnyErrorFeedback, comm: Communicator, routes: HostRoutes | None, bucket: int
    ) -> Generator[AsyncOpHandle, None, CombinedHeader]:
        """All-reduce this part of the error-corrected gradient without sparsifying it. Collective.

        The sum runs over the compression groups, the nodes or ranks that otherwise select top-k.

        This is used for small parameters, during warm-up, and with a single group:

            sent_m = acc_m;  residual_m = 0;  update = sum over groups m of acc_m

        It includes any residual that earlier sparse collectives left with the group. The sum
        replaces acc, where the group's ranks read it. Each group sends 2 (M - 1) / M x 4 n bytes (a
        ring in float32). Without the `routes` of slice leaders, the call blocks, because the
        non-blocking reductions of MPI libraries are slow.
        """
        total, finite = feedback.dense_accumulator()
        if self.sparse is not None:
            self.sparse.flush_unforwarded_sums(total)
        if comm.size > 1:
            if routes:
                yield from routes.allreduce(total, tag=bucket)
            else:
                comm.allreduce(total)
            finite = bool(np.isfinite(total).all())
        feedback.copy_accumulator_to_shm()
        return CombinedHeader(finite)

    def write_dense_update(self, grads_P: torch.Tensor) -> None:
        """Overwrite the shard's GPU gradient with its input to a dense all-reduce. Local.

        That input is the accumulator plus any residual of the sparse collective.
        """
        assert isinstance(self.feedback, GpuErrorFeedback)
        total_N = grads_P[self.layout.start : self.layout.stop]
        total_N.copy_(self.feedback.device_accumulator())
        if isinstance(self.sparse, BatchedSparseCollective):
            self.sparse.flush_sums_to_tensor(total_N)
        elif self.sparse is not None:  # a user's collective keeps its residual on the host
            self.sum_N[:] = 0.0
            self.sparse.flush_unforwarded_sums(self.sum_N)
            total_N.add_(numpy_to_device(self.sum_N, total_N.device))


def _as_tensor(values: np.ndarray | torch.Tensor) -> torch.Tensor:
    """Return a tensor that shares the memory of `values`."""
    return torch.from_numpy(values) if isinstance(values, np.ndarray) else values


def _align_to_cache_line(nbytes: int) -> int:
    """Round a byte offset up to the next cache line."""
    padding = -nbytes % _CACHE_LINE_BYTES
    return nbytes + padding


def _ring_allreduce_bytes(n: int, n_groups: int) -> float:
    """Return the bytes that each group sends in a ring all-reduce of n float32 elements."""
    return 2 * _FLOAT32_BYTES * n * (n_groups - 1) / n_groups


def _concatenate(parts: list[torch.Tensor]) -> torch.Tensor:
    """Concatenate the vectors of a rank's shards; a rank without shards gets an empty tensor."""
    if not parts:
        return torch.empty(0, dtype=torch.float32, device="cpu")
    return torch.cat(parts)


def plan_shard_layouts(
    config: TopkSettings,
    sizes: MessageSizes,
    density: float,
    buckets: Sequence[GradientBucket],
    small: Sequence[bool],
    groups: CompressionGroups,
    offset: int,
    share_residuals: bool,
    share_sums: bool,
) -> list[list[ShardLayout]]:
    """Split each gradient bucket among a node's ranks, and lay out their shared memory. Local.

    Each share (shard) gets space for the top-k messages that it receives.

    Args:
        config: The [exchange] section.
        sizes: The message sizes of the sparse collective.
        density: The highest density of any sparse step, which sizes the message buffers.
        buckets: The buckets in index order.
        small: For each bucket, True if it is always all-reduced densely.
        groups: The compression groups.
        offset: Bytes of shared memory before the first inbox.
        share_residuals: Reserve shared memory so that a group's ranks can read all its residuals.
        share_sums: Reserve shared memory for the sums of the shards that are always dense.

    Returns:
        The layouts by bucket, then by shard index.
    """

    def plan_shard(start: int, stop: int, first_byte: int, *, always_dense: bool) -> ShardLayout:
        n = stop - start
        max_k = 0 if always_dense else config.count(n, density)
        if max_k:
            inbox_bytes = sizes.inbox_bytes(n, groups.count, config.coding, max_k)
            residual_bytes = _FLOAT32_BYTES * n if share_residuals else 0
        else:
            inbox_bytes = _FLOAT32_BYTES * n if share_sums else 0
            residual_bytes = 0
        inbox = slice(first_byte, first_byte + inbox_bytes)
        residual_start = _align_to_cache_line(inbox.stop)
        residual = slice(residual_start, residual_start + residual_bytes)
        return ShardLayout(start, stop, max_k, inbox, residual)

    layouts = []
    for bucket, is_small in zip(buckets, small, strict=True):
        always_dense = is_small or groups.count == 1 or config.sends_all
        shards = []
        for shard_id in range(groups.n_shards):
            start, stop = shard_bounds(bucket.stop - bucket.start, shard_id, groups.n_shards)
            start += bucket.start
            stop += bucket.start
            # Each shard lies in the memory of another rank, so all can have the same offset.
            shards.append(plan_shard(start, stop, offset, always_dense=always_dense))
        layouts.append(shards)
        offset = _align_to_cache_line(max(shard.residual.stop for shard in shards))
    return layouts


def make_density_warmup(config: TopkSettings, sizes: MessageSizes, groups: int) -> DensityWarmup:
    """Create the schedule that gradually lowers the fraction of elements that top-k sends. Local.

    `groups` is the number of nodes or ranks that take part.
    """

    def bytes_relative_to_dense(density: float) -> float:
        if groups <= 1:
            return 0.0
        n = 1_000_000  # any length will do, because it cancels out
        sparse_bytes = density * sizes.sent_bytes(groups, config.coding, n)
        return sparse_bytes / _ring_allreduce_bytes(n, groups)

    return DensityWarmup(config.density, config.warmup_steps, bytes_relative_to_dense)


@dataclass(frozen=True)
class TopkStepStats:
    """Statistics of one step of top-k gradient communication, combined over all ranks."""

    finite: bool
    residual_sq: float
    """Sum of the squared norms of all residuals."""
    proposed_k: np.ndarray
    """(buckets, shards): the k proposed for the next step, averaged over the groups."""
    xi: float
    """The convergence constant of `convergence_monitor.py`; NaN if it was not measured."""


class TopkGradientShards:
    """The model's gradient, split among a node's ranks for top-k sparsification.

    It owns each share's (shard's) error-feedback residual, and the node's shared memory.

    Construction is collective, and moves the model's gradients into the node's shared memory.

    Args:
        config: The [exchange] section.
        context: The model, the ranks and the optimizer settings.
        buckets: The buckets in index order.
        groups: The compression groups.
        gpu_sums: The sums over NCCL, if it is used.
        leaders: The routes through multi-leader groups; None for a flat exchange.
    """

    def __init__(
        self,
        config: TopkSettings,
        context: ExchangeContext,
        buckets: Sequence[GradientBucket],
        groups: CompressionGroups,
        gpu_sums: GpuDenseSums | None,
        leaders: SliceLeaders | None,
    ) -> None:
        self.groups = groups
        self._leaders = leaders
        self.kind = config.choose_collective(leaders.n_groups if leaders else groups.count)
        self.sizes: MessageSizes = leaders or KINDS[self.kind]
        self.warmup = make_density_warmup(config, self.sizes, groups.count)
        """The warm-up schedule of the density."""
        self._config = config
        self._coding = config.coding
        self._flat = context.flat
        self._on_host = context.on_host
        self._gpu_sums = gpu_sums

        # With gives = "update", each group runs the optimizer before it selects.
        self._rule = context.local_rule(
            config.gives, groups.count, feedback=config.feedback, masking=config.masking
        )
        optimizer = context.optimiser if config.gives == "update" else None
        self._clip_norm = optimizer.clip_norm if optimizer else None
        self._adam: AdamHyperparams | None = None
        if isinstance(optimizer, AdamW):
            beta1, beta2 = optimizer.betas
            self._adam = AdamHyperparams((beta1, beta2), optimizer.eps, groups.count)
        self._step_counts = np.zeros(len(context.flat.parameters))
        """The number of updates in which each parameter received a gradient."""

        # The module's docstring shows the layout of the shared memory.
        grad_bytes = _FLOAT32_BYTES * context.flat.n_params if self._on_host else 0
        stats_start = _align_to_cache_line(grad_bytes)
        stats_stop = stats_start + _FLOAT64_BYTES * _STATS_COLUMNS * len(buckets)
        layouts_by_bucket = self._plan_layouts(buckets, _align_to_cache_line(stats_stop))
        all_layouts = list(chain.from_iterable(layouts_by_bucket))
        shards_stop = max((layout.residual.stop for layout in all_layouts), default=0)
        self.memory = NodeSharedMemory(groups.intra_comm, max(shards_stop, stats_stop))
        self._gradients = [part[:grad_bytes].view(np.float32) for part in self.memory.slices]
        """The flat gradient of each rank of the group; empty arrays on GPUs."""
        self._stats = [
            part[stats_start:stats_stop].view(np.float64).reshape(-1, _STATS_COLUMNS)
            for part in self.memory.slices[: groups.n_shards]
        ]
        """The (buckets, columns) statistics of each rank that has a shard."""
        if self._on_host:
            # Backward then writes straight into the memory that the node's other ranks read.
            own_gradient_P = self._gradients[groups.intra_comm.rank]
            context.flat.place_gradients(torch.from_numpy(own_gradient_P), is_zero=True)

        max_numel = max((layout.numel for layout in all_layouts), default=0)
        self.selector = TopkSelector(max(max_numel, 1), kernel=self._choose_kernel())
        self.by_bucket: list[list[GradientShard]] = []
        """All shards of each bucket, since every rank applies the results of every shard."""
        self.local: list[GradientShard | None] = []
        """This rank's shard of each bucket; None on a rank without a shard."""
        for layouts in layouts_by_bucket:
            shards = [self._build_shard(layout, index) for index, layout in enumerate(layouts)]
            self.by_bucket.append(shards)
            self.local.append(None if groups.shard_id is None else shards[groups.shard_id])

    def iter_objects_with_residual(self) -> Iterator[AnyErrorFeedback | SparseCollective]:
        """Yield this rank's objects that store unsent gradient values, for a rollback. Local.

        These are the error-feedback state and the sparse collective of each of its shards.
        """
        for shard in self.local:
            if shard is None:
                continue
            if shard.feedback is not None:
                yield shard.feedback
            if shard.sparse is not None:
                yield shard.sparse

    def state(self) -> dict[str, Placed]:
        """Return this rank's error-feedback residuals and optimizer moments to checkpoint. Local.

        The residuals include the partial sums that this rank has received as the owner or leader of
        a slice, but has not forwarded. With the same layout, all residuals are restored bit for
        bit. Otherwise each new group takes the sum of the old groups that map to it
        (`FlatVectorLayout`), with the owners' residuals added, so the total is conserved up to
        rounding. Second moments are averaged over all groups, which `AdamSecondMoment` is designed
        for.
        """
        residuals: list[torch.Tensor] = []
        velocities: list[torch.Tensor] = []
        second_moments: list[torch.Tensor] = []
        spans: list[StridedRange] = []
        owner_residuals: list[torch.Tensor] = []
        owner_spans: list[StridedRange] = []
        for shard in self.local:
            if shard is None or shard.feedback is None:
                continue
            residual, velocity = shard.feedback.residual_and_momentum()
            spans.append(StridedRange.contiguous(shard.layout.start, shard.layout.stop))
            residuals.append(residual)
            velocities.append(velocity)
            if shard.feedback.second_moment:
                second_moments.append(shard.feedback.second_moment.exp_avg_sq_N)
            if shard.sparse is not None:
                pending, pending_spans = shard.sparse.unforwarded_sums(shard.layout.start)
                owner_residuals.append(_as_tensor(pending).to(residual.device))
                owner_spans.extend(pending_spans)

        groups = self.groups
        all_spans = (*spans, *owner_spans)
        residual_layout = FlatVectorLayout(
            groups.index, groups.count, all_spans, spare=len(owner_spans)
        )
        all_residuals = _concatenate(residuals + owner_residuals)
        placed = {"residual": Placed(all_residuals, "pieces", "sum", residual_layout, is_copy=True)}

        layout = FlatVectorLayout(groups.index, groups.count, tuple(spans))
        has_momentum = any(len(velocity) for velocity in velocities)
        if has_momentum:
            velocity_N = torch.cat(velocities)
            placed["velocity"] = Placed(velocity_N, "pieces", "sum", layout, is_copy=True)
        if self._adam:
            squares_N = _concatenate(second_moments)
            placed["squares"] = Placed(squares_N, "pieces", "mean", layout, is_copy=True)
            placed["updates"] = Placed(torch.from_numpy(self._step_counts))
        return placed

    def load_state(self, state: State, *, norm_tracked: bool) -> None:
        """Restore top-k's error-feedback residuals and optimizer moments from a checkpoint. Local.

        `norm_tracked` is True if the last step before the checkpoint measured the residual norm.
        """
        residuals = state.tensors["residual"].tensor
        velocities = state.tensors.get("velocity")
        shards = [shard for shard in self.local if shard is not None]
        if self._adam:
            self._load_adam_state(state, shards)

        residual_start = 0
        velocity_start = 0
        for shard in shards:
            feedback = shard.feedback
            assert feedback is not None
            live_residual, live_velocity = feedback.residual_and_momentum()
            residual_stop = residual_start + len(live_residual)
            velocity_stop = velocity_start + len(live_velocity)
            velocity_N = None
            if velocities is not None:
                velocity_N = velocities.tensor[velocity_start:velocity_stop]
            residual_N = residuals[residual_start:residual_stop]
            feedback.load_residual_and_momentum(residual_N, velocity_N, norm_tracked=norm_tracked)
            residual_start = residual_stop
            velocity_start = velocity_stop

        # `state` has appended the sparse collectives' own residuals to the same vector.
        for shard in shards:
            if shard.sparse is not None:
                residual_start += shard.sparse.load_unforwarded_sums(residuals[residual_start:])

    def scale_residuals(self, factor: float, *, norm_tracked: bool) -> None:
        """Multiply the vectors of `state` by `factor` in place, if there is no snapshot. Local."""
        for shard in self.local:
            if shard is None or shard.feedback is None:
                continue
            residual_N, velocity_N = shard.feedback.residual_and_momentum()
            shard.feedback.load_residual_and_momentum(
                residual_N.mul_(factor), velocity_N.mul_(factor), norm_tracked=norm_tracked
            )
            if shard.feedback.second_moment:
                shard.feedback.second_moment.exp_avg_sq_N.mul_(factor)
            if shard.sparse is not None:
                pending, _ = shard.sparse.unforwarded_sums(shard.layout.start)
                shard.sparse.load_unforwarded_sums(_as_tensor(pending) * factor)

    def _load_adam_state(self, state: State, shards: Sequence[GradientShard]) -> None:
        """Restore AdamW's step counts, and the second moments of this rank's shards. Local."""
        self._step_counts[:] = state.tensors["updates"].tensor.numpy()
        lengths = [shard.layout.numel for shard in shards]
        second_moments = state.tensors["squares"].tensor.split(lengths)
        for shard, saved_N in zip(shards, second_moments, strict=True):
            assert shard.feedback is not None
            assert shard.feedback.second_moment
            shard.feedback.second_moment.exp_avg_sq_N.copy_(saved_N)

    def iter_residuals(self) -> Iterator[tuple[slice, torch.Tensor]]:
        """Yield each error-feedback residual with the slice of the flat gradient that it covers.

        The residuals may be live memory. Collective.

        It covers all shards of this rank's group, and is collective over that group only.
        """
        if self._gpu_sums and self.groups.intra_comm.size > 1:
            yield from self._all_gather_residuals(self._gpu_sums)
            return
        self.memory.fence()  # the other ranks must have committed their residuals
        for shard in chain.from_iterable(self.by_bucket):
            layout = shard.layout
            if not layout.max_k:
                continue  # an always dense shard has no residual
            region = slice(layout.start, layout.stop)
            if self._on_host:
                residual_bytes = self.memory.slices[shard.shard_id][layout.residual]
                yield region, torch.from_numpy(residual_bytes.view(np.float32))
            elif isinstance(shard.feedback, GpuErrorFeedback):
                yield region, shard.feedback.residual_N

    def _all_gather_residuals(self, sums: GpuDenseSums) -> Iterator[tuple[slice, torch.Tensor]]:
        """Yield the residual of the node's GPUs, one bucket at a time. Collective over the node."""
        for shards, own in zip(self.by_bucket, self.local, strict=True):
            # An always dense bucket has no residual.
            if not shards[0].layout.max_k:
                continue
            start = shards[0].layout.start
            stop = shards[-1].layout.stop
            bucket_N = self._flat.grads_P.new_empty(stop - start)
            if own is not None:
                assert isinstance(own.feedback, GpuErrorFeedback)
                shard_N = bucket_N.narrow(0, own.layout.start - start, own.layout.numel)
                shard_N.copy_(own.feedback.residual_N)
            sums.all_gather_in_node(bucket_N)
            yield slice(start, stop), bucket_N

    def increment_adam_step_counts(self, unreached: Sequence[int]) -> None:
        """Count one optimizer update for every parameter except the unused ones. Local."""
        self._step_counts += 1.0
        self._step_counts[list(unreached)] -= 1.0

    @property
    def clips_gradient(self) -> bool:
        """True if the gradient is clipped before top-k selection.

        Clipping needs the entire gradient, so communication cannot overlap the backward pass.
        """
        return self._clip_norm is not None

    def compute_clip_factor(self) -> float:
        """Return the factor, at most 1, that clips the gradient's norm before top-k selection.

        The gradient is the sum over this rank's compression group (its node, or itself alone).
        All of its buckets must be summed. Collective over the group.
        """
        if self._clip_norm is None:
            return 1.0
        norm = self._node_gradient_norm()
        # The norm of the global sum is not known yet. M independent gradients of this norm add up
        # to about clip_norm (the local gradient clipping of Lin et al. 2018).
        limit = self._clip_norm / math.sqrt(self.groups.count)
        return limit / norm if norm > limit else 1.0

    def _node_gradient_norm(self) -> float:
        """Return the norm of the gradient summed over this node's ranks, for gradient clipping.

        Without summing within nodes, it is this rank's norm. Collective over the ranks summed.
        """
        shard_id = self.groups.shard_id
        if shard_id is not None:
            self._stats[shard_id][:, _GRAD_SQ_COLUMN] = self._squared_shard_norms()
        self.memory.fence()  # all ranks have written their norms
        norm_sq = sum(float(table[:, _GRAD_SQ_COLUMN].sum()) for table in self._stats)
        return math.sqrt(norm_sq)

    def _squared_shard_norms(self) -> list[float]:
        """Return the squared norm of this rank's shard of each bucket; a GPU is awaited once."""
        shards = [shard for shard in self.local if shard is not None]
        if self._on_host:
            return [cast("ErrorFeedback", shard.feedback).grad_norm_sq() for shard in shards]
        parts = (self._flat.grads_P[shard.layout.start : shard.layout.stop] for shard in shards)
        norms = torch.stack([torch.linalg.vector_norm(part) for part in parts])
        return [norm**2 for norm in norms.tolist()]

    def write_shard_stats(self, bucket: int, outcome: CombinedHeader, xi: Sequence[float]) -> None:
        """Write this rank's top-k statistics of one gradient bucket to shared memory. Local.

        The node's other ranks read them there, such as whether all values were finite.

        Args:
            bucket: The bucket index.
            outcome: The combined headers of the shard's messages.
            xi: The squares of xi's numerator and denominator.
        """
        shard_id = self.groups.shard_id
        assert shard_id is not None
        row = (outcome.finite, outcome.residual_sq, outcome.proposed_k, *xi)
        self._stats[shard_id][bucket, :_GRAD_SQ_COLUMN] = row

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

    def topk_metrics(self, is_dense: Sequence[bool], report: TopkStepStats) -> dict[str, float]:
        """Return this step's top-k metrics for metrics.jsonl. Local.

        They are the fraction of elements sent, the bytes sent, the norm of the error-feedback
        residuals, and the convergence constant xi.

        Args:
            is_dense: For each bucket, True if it was all-reduced densely.
            report: The result of `read_combined_stats`.
        """
        n_groups = self.groups.count
        sent_elements = 0
        between_groups = 0
        sent_bytes = 0.0
        for shards, dense in zip(self.by_bucket, is_dense, strict=True):
            for shard in shards:
                if dense:
                    sent_elements += shard.layout.numel
                    sent_bytes += _ring_allreduce_bytes(shard.layout.numel, n_groups)
                else:
                    sent_elements += shard.k
                    sent_bytes += self.sizes.sent_bytes(n_groups, self._coding, shard.k)
                if self._leaders:
                    between_groups += self._leaders.bytes_between_groups(
                        shard.layout.numel, n_groups, self._coding, 0 if dense else shard.k
                    )

        metrics = {"density": sent_elements / self._flat.n_params, "bytes_formula": sent_bytes}
        if self._leaders:
            metrics["bytes_between_groups"] = between_groups
        # NaN marks a value that this step did not measure.
        if not math.isnan(report.residual_sq):
            metrics["residual_norm"] = math.sqrt(report.residual_sq)
        if not math.isnan(report.xi):
            metrics["xi"] = report.xi
        return metrics

    def describe_algorithm(self) -> str:
        """Describe the top-k algorithm, its density and its encoding in one log line. Local."""
        config = self._config
        if self.groups.count == 1:
            if self._gpu_sums:
                how = "by NCCL"
            elif config.dense_backend == "horovod":
                how = "whole"
            else:
                how = "in shared memory"
            return f"one node: everything is summed {how}"

        group = "node" if self.groups.by_node else "rank"
        text = f"{self.kind} of {config.density:.3g} of the elements per {group}"
        text += f", {config.index} and {config.values}"
        if self._rule.masking:
            text += ", momentum masked"
        return text

    def close(self) -> None:
        """Move the model's gradients out of the node's shared memory, and free that memory.

        Collective over the ranks that share it.
        """
        if self._on_host:
            zeros_P = np.zeros(self._flat.n_params, np.float32)  # takes no memory until written
            self._flat.place_gradients(torch.from_numpy(zeros_P), is_zero=True)
        # These lists hold views of the shared memory, so clear them before it is freed.
        self.by_bucket = []
        self.local = []
        self._gradients = []
        self._stats = []
        self.memory.close()

    def _choose_kernel(self) -> ChosenKernel:
        """Choose between numba and NumPy for the selection and the update, and load the kernels."""
        if not self._on_host:
            return "numpy"  # compile no unused kernel
        n = self._flat.n_params
        if self.groups.count > 1:
            return choose_numba_or_numpy(TOPK_STEP, n, self._config.kernel)
        # A single group only accumulates, which gains less, and never insists on numba.
        if self._config.kernel == "numpy" or n < _MIN_ELEMENTS_TO_ACCUMULATE_WITH_NUMBA:
            return "numpy"
        return choose_numba_or_numpy(TOPK, n)

    def _plan_layouts(
        self, buckets: Sequence[GradientBucket], offset: int
    ) -> list[list[ShardLayout]]:
        """Lay out all shards from the byte `offset` on, with room for the run's largest k."""
        config = self._config
        # A warm-up stage of density 1 is all-reduced, and needs no inbox.
        densities = [density for density in self.warmup.stage_densities if density < 1.0]
        densities.append(config.density)
        if config.tune:
            densities.append(config.tune.highest)
        # No bucket mixes small and large parameters, so checking its first parameter is enough.
        first_shapes = [self._flat.shapes[bucket.parameters[0]] for bucket in buckets]
        return plan_shard_layouts(
            config,
            sizes=self.sizes,
            density=max(densities),
            buckets=buckets,
            small=[config.comes_last(shape) for shape in first_shapes],
            groups=self.groups,
            offset=offset,
            share_residuals=self._adam is not None and self._on_host,
            share_sums=self._on_host,
        )

    def _build_shard(self, layout: ShardLayout, shard_id: int) -> GradientShard:
        """Create a shard. Another rank's shard gets only the buffers for reading its results."""
        is_local = shard_id == self.groups.shard_id
        inbox = self.memory.slices[shard_id][layout.inbox]
        if not self._on_host:
            # `np.empty` uses no physical memory until an all-reduce on the host writes to it.
            sum_N = np.empty(layout.numel if is_local else 0, np.float32)
        elif layout.max_k:
            # The inbox is sized for sparse messages, so a dense step reuses the gradient's memory.
            sum_N = self._gradients[shard_id][layout.start : layout.stop]
        else:
            sum_N = inbox.view(np.float32)

        shard = GradientShard(layout, shard_id, inbox, sum_N, sparse=None)
        if layout.max_k:
            shard.sparse = self._build_collective(layout, inbox, is_local=is_local)
        if is_local:
            shard.feedback = self._build_error_feedback(layout, shard_id, sum_N)
        return shard

    def _build_collective(
        self, layout: ShardLayout, inbox: np.ndarray, *, is_local: bool
    ) -> SparseCollective:
        """Create a shard's sparse collective; one without a GPU version runs on the host."""
        collective = KINDS[self.kind]
        rank = self.groups.inter_comm.rank if is_local else None
        arguments = (layout.numel, self.groups.count, self._coding, inbox, rank)
        if self._leaders:
            return SliceLeaderCollective(*arguments, self._flat.grads_P.device, self._leaders)
        if self._on_host or collective not in GPU_COLLECTIVES:
            return alias_renamed_methods(collective(*arguments), RENAMED_IN_SPARSE_COLLECTIVES)
        return GPU_COLLECTIVES[collective](*arguments, self._flat.grads_P.device)

    def _build_error_feedback(
        self, layout: ShardLayout, shard_id: int, sum_N: np.ndarray
    ) -> AnyErrorFeedback:
        """Create the residual and the optimizer state of one of this rank's shards."""
        flat = self._flat
        region = slice(layout.start, layout.stop)
        has_residual = layout.max_k > 0
        # Only weight decay reads the parameters, and a bfloat16 model has no vector of them.
        if self._rule.weight_decay:
            params_N = flat.params_P[region]
        else:
            params_N = flat.grads_P.new_empty(0)
        second_moment = self._create_adam_second_moment(layout)
        if not self._on_host:
            grad_N = flat.grads_P[region]
            return GpuErrorFeedback(
                self._rule, grad_N, params_N, sum_N, second_moment, has_residual=has_residual
            )

        peer_grads = []
        if self._config.dense_backend != "horovod":  # Horovod gives every rank the node's sum
            for rank, gradient_P in enumerate(self._gradients):
                if rank != shard_id:
                    peer_grads.append(gradient_P[region])
        shared_residual_N = None
        if layout.residual.stop > layout.residual.start:
            shared_residual_N = self.memory.slices[shard_id][layout.residual].view(np.float32)
        return ErrorFeedback(
            self._rule,
            grad_N=self._gradients[shard_id][region],
            peer_grads=peer_grads,
            params_N=params_N.numpy(),
            dense_N=None if has_residual else sum_N,
            second_moment=second_moment,
            residual_N=shared_residual_N,
            selector=self.selector,
        )

    def _create_adam_second_moment(self, layout: ShardLayout) -> AdamSecondMoment | None:
        """Create AdamW's squared-gradient average for one of this rank's parts of the gradient.

        Returns None unless AdamW is applied before top-k selection.
        """
        if self._adam is None:
            return None
        # Each parameter has its own step count, so the bias correction needs to know how many of
        # its elements lie in this shard.
        bounds = np.array([(region.start, region.stop) for region in self._flat.slices])
        starts, stops = np.clip(bounds, layout.start, layout.stop).T
        lengths = stops - starts
        params_N = self._flat.params_P[layout.start : layout.stop]
        return AdamSecondMoment(self._adam, params_N, self._step_counts, lengths)
