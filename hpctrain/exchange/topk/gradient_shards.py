"""Assigns gradient shards to ranks for top-k, and owns their shared memory and residuals.

Each bucket is split into shards, one for each rank of the smallest sender (`exchange/senders.py`).
A shard's messages arrive in shared memory, where all ranks of the sender read them.
Each rank's part of that memory holds:

    its gradient (on CPUs) | a row of statistics per bucket | an inbox and a residual per bucket

An inbox is the buffer that receives a shard's messages. The residuals are in shared memory only if
the other ranks read them, for `TopkExchange.shift_parameters`.

On GPUs, the first rank holds all inboxes, and a bucket's messages lie one after the other. That
memory is pinned, so each GPU fetches a bucket with one copy, which the host does not wait for. No
rank overwrites it too early: its next messages depend on the next gradients of all the node's GPUs.
"""

from __future__ import annotations

import math
import mmap
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain
from typing import TYPE_CHECKING, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.residual_buffers import allocate_zeros
from hpctrain.compress.topk.adam_second_moment import AdamHyperparams, AdamSecondMoment
from hpctrain.compress.topk.error_feedback import ErrorFeedback
from hpctrain.compress.topk.kernels import Received, TopkKernels
from hpctrain.compress.topk.message_format import MessageFormat
from hpctrain.compress.topk.partition import BlockCyclicPartition
from hpctrain.compress.topk.selection_weights import SelectionWeights
from hpctrain.errors import ConfigError
from hpctrain.exchange.buckets import GradientBucket
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.senders import Senders
from hpctrain.exchange.topk.density_schedule import DensityWarmup
from hpctrain.exchange.topk.node_defaults import list_possible_settings
from hpctrain.exchange.topk.partial_sums import PartialSums
from hpctrain.exchange.topk.sparse_collective import SparseCollective
from hpctrain.optimizer import AdamW
from hpctrain.state import shard_bounds
from hpctrain.transport.communicator import Communicator, SharedMemoryWindow
from hpctrain.transport.pinned_memory import pin_in_place
from hpctrain.transport.routes import Route

if TYPE_CHECKING:
    from hpctrain.exchange.config import TopkSettings

BucketMode = Literal["sparse", "dense", "quantized"]
"""How a step sums a bucket: by top-k, in float32, or in the 4 bits of `dense_start.py`."""
_FLOAT32_BYTES = 4
_FLOAT64_BYTES = 8
_CACHE_LINE_BYTES = 64
_MAX_SHARD = (1 << 32) - 1
"""The most elements that top-k selects from at once, because its indices have 32 bits."""


class ShardOutcome(NamedTuple):
    """What the sum of a shard has shown. It is identical on all senders."""

    finite: bool = True
    residual_sq: float = 0.0
    """The sum of the senders' squared residual norms."""
    proposed_k: float = 0.0
    """The mean of the k that the senders propose for the next step; 0 without tuning."""
    error_sq: float = 0.0
    update_sq: float = 0.0
    """The squared numerator and denominator of xi (`convergence_monitor.py`), if it is measured."""


# A row of statistics holds a `ShardOutcome`, the gradient's squared norm, and in the first row, 1
# if the low-rank factors have inf or NaN.
_PROPOSED_K_COLUMN = ShardOutcome._fields.index("proposed_k")
_GRAD_SQ_COLUMN = len(ShardOutcome._fields)
_OVERFLOW_COLUMN = _GRAD_SQ_COLUMN + 1
_STATS_COLUMNS = _OVERFLOW_COLUMN + 1


class NodeSharedMemory:
    """Shared memory with one byte slice per rank of a node; plain memory for a single rank.

    With a `gpu`, the first slice is pinned.
    """

    def __init__(self, comm: Communicator, nbytes: int, gpu: torch.device | None) -> None:
        self._window: SharedMemoryWindow | None = None
        if comm.size > 1:
            self._window = comm.window(nbytes)
            self.slices = list(self._window.slices)
            self.slices[comm.rank][:] = 0
            self.fence()
        elif gpu:  # pinning needs pages of its own
            self.slices = [np.frombuffer(mmap.mmap(-1, nbytes), np.uint8)]
        else:
            self.slices = [np.zeros(nbytes, np.uint8)]
        self._unpin = pin_in_place(self.slices[0], self, gpu) if gpu else lambda: None

    def fence(self) -> None:
        """Barrier after which all ranks of the sender see each other's writes. Collective."""
        if self._window:
            self._window.fence()

    def close(self) -> None:
        """Free the shared memory; its slices must not be used afterwards. Collective."""
        self._unpin()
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
    an always dense shard on CPUs. On GPUs, it lies in the first rank's memory.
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
    sum_N: Tensor
    """Receives a dense all-reduce. It is `device_sum_N`, or an always dense CPU shard's inbox."""
    device_sum_N: Tensor
    """The gradient that the shard's rank reads. A quantized sum replaces it."""
    k: int = 0
    """Number of elements that each sender sends in this step, unless the step is dense."""
    weights: SelectionWeights | None = None
    """The factors on the values in a message."""
    formats: tuple[MessageFormat, MessageFormat] = field(init=False)
    """The result of `SparseCollective.make_formats` for that k."""


class OwnShard(NamedTuple):
    """A shard that this rank works on, with its two residuals."""

    shard: GradientShard
    feedback: ErrorFeedback
    partial_sums: PartialSums


def _align_to_cache_line(nbytes: int) -> int:
    """Round a byte offset up to the next cache line."""
    padding = -nbytes % _CACHE_LINE_BYTES
    return nbytes + padding


def ring_allreduce_bytes(n: int, n_senders: int) -> float:
    """Return the bytes that each sender sends in a ring all-reduce of n float32 elements."""
    return 2 * _FLOAT32_BYTES * n * (n_senders - 1) / n_senders


def make_density_warmup(config: TopkSettings, collective: SparseCollective) -> DensityWarmup:
    """Create the schedule that gradually lowers the fraction of elements that top-k sends."""
    senders = collective.n_senders

    def bytes_relative_to_dense(density: float) -> float:
        if senders <= 1:
            return 0.0
        n = 1_000_000  # any length will do, because it cancels out
        sparse_bytes = density * collective.sent_bytes(config.coding, n)
        return sparse_bytes / ring_allreduce_bytes(n, senders)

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


class GradientShards:
    """The model's gradient, split among a sender's ranks, with the residuals and shared memory.

    Construction is collective. It moves a CPU model's gradients into the node's shared memory.

    Args:
        config: The [exchange] section.
        context: The model, the ranks and the optimizer settings.
        buckets: The buckets in index order.
        senders: The nodes or ranks that select elements.
        collective: The way of the sparse messages.
        kernels: The implementation of the arithmetic.
    """

    def __init__(
        self,
        config: TopkSettings,
        context: ExchangeContext,
        buckets: Sequence[GradientBucket],
        senders: Senders,
        collective: SparseCollective,
        kernels: TopkKernels,
    ) -> None:
        self.senders = senders
        self.collective = collective
        self.kernels = kernels
        self.route = collective.plan_route(senders.bundling, gathers=collective.gathers)
        self._shares_vectors = context.on_host
        """True if gradients, dense sums and residuals may lie in shared memory."""
        self.warmup = make_density_warmup(config, collective)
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
        self.selects = any(layout.max_k for layout in all_layouts)
        """False if every step is dense, as on a single node."""
        has_inboxes = self._shares_vectors or senders.intra_comm.rank == 0
        nbytes = max(shards_stop if has_inboxes else 0, stats_stop)
        gpu = self._flat.device if self.selects and self._flat.device.type == "cuda" else None
        self.memory = NodeSharedMemory(senders.intra_comm, nbytes, gpu)
        self._stats = [
            part[stats_start:stats_stop].view(np.float64).reshape(-1, _STATS_COLUMNS)
            for part in self.memory.slices[: senders.n_shards]
        ]
        """The (buckets, columns) statistics of each rank that has a shard."""

        if self._shares_vectors:
            # Backward then writes straight into the memory that the node's other ranks read.
            self._flat.place_gradients(self._gradient_of(senders.intra_comm.rank), is_zero=True)
        self.by_bucket: list[list[GradientShard]] = []
        """All shards of each bucket, since every rank applies the results of every shard."""
        for layouts in layouts_by_bucket:
            shards = [self._build_shard(layout, index) for index, layout in enumerate(layouts)]
            self.by_bucket.append(shards)
        self.own: dict[int, OwnShard] = {}
        """This rank's shard of each bucket; empty if the node has more ranks than shards."""
        if senders.shard_id is not None:
            for bucket, shards in enumerate(self.by_bucket):
                self.own[bucket] = self._build_own_shard(shards[senders.shard_id])

    @cached_property
    def owner_route(self) -> Route:
        """The hops of the dense start."""
        return self.collective.plan_route(self.senders.bundling, gathers=False)

    def set_count(self, shard: GradientShard, k: int) -> None:
        """Set how many elements each sender sends; it must be equal on all ranks. Local."""
        if not shard.layout.max_k or k == shard.k:
            return
        collective = self.collective
        shard.k = k
        shard.formats = collective.make_formats(shard.layout.numel, k, self._coding, shard.weights)

    def find_results(self, bucket: int) -> dict[int, Received]:
        """Return the memory of a sparse bucket's last messages, with their format, by shard."""
        n_rows = self.collective.n_parts * self.collective.n_summands
        shards = self.by_bucket[bucket]
        free = self.memory.slices[0][shards[0].layout.inbox.start :]
        results = {}
        for shard in shards:
            if self._shares_vectors:
                free = self.memory.slices[shard.shard_id][shard.layout.inbox]
            if shard.k:
                form = shard.formats[1]
                nbytes = n_rows * form.nbytes
                results[shard.shard_id] = free[:nbytes].reshape(n_rows, -1), form
                free = free[nbytes:]
        return results

    def read_shared_residuals(self) -> Iterator[tuple[slice, Tensor]]:
        """Yield the node's live residuals in shared memory, with their slices of the model.

        Collective over the sender's ranks.
        """
        self.memory.fence()  # the other ranks must have committed their residuals
        for shard in chain.from_iterable(self.by_bucket):
            layout = shard.layout
            if layout.max_k:  # an always dense shard has no residual
                residual_N = self._shared_floats(shard.shard_id, layout.residual)
                yield slice(layout.start, layout.stop), residual_N

    def use_settings(
        self, config: TopkSettings, find_weights: Callable[[ShardLayout], SelectionWeights | None]
    ) -> None:
        """Change the density and the formats of the messages. Local.

        `find_weights` returns a shard's selection weights. Each shard's k must then be set again.
        """
        self.config = config
        self._coding = config.coding
        for shard in chain.from_iterable(self.by_bucket):
            shard.weights = find_weights(shard.layout) if config.values == "log4" else None
            shard.k = 0

    def iter_objects_with_residual(self) -> Iterator[ErrorFeedback | PartialSums]:
        """Yield this rank's objects that store unsent gradient values, for a rollback. Local."""
        for _, feedback, partial_sums in self.own.values():
            yield feedback
            yield partial_sums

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
            squares = torch.stack([own.feedback.grad_norm_sq() for own in self.own.values()])
            self._own_stats[:, _GRAD_SQ_COLUMN] = squares.tolist()  # the one wait for a GPU
        self.memory.fence()  # all ranks have written their norms
        norm = math.sqrt(sum([float(table[:, _GRAD_SQ_COLUMN].sum()) for table in self._stats]))
        # The norm of the global sum is not known yet. M independent gradients of this norm add up
        # to about clip_norm (the local gradient clipping of Lin et al. 2018).
        limit = self.clip_norm / math.sqrt(self.senders.count)
        return limit / norm if norm > limit else 1.0

    @property
    def _own_stats(self) -> np.ndarray:
        return self._stats[self.senders.intra_comm.rank]

    def write_outcome(self, bucket: int, outcome: ShardOutcome) -> None:
        """Tell the node's other ranks the outcome of this rank's shard of a bucket. Local."""
        self._own_stats[bucket, :_GRAD_SQ_COLUMN] = outcome

    def note_factors(self, *, finite: bool) -> None:
        """Tell the node's other ranks if this rank's slice of the summed factors is finite."""
        self._own_stats[0, _OVERFLOW_COLUMN] = not finite

    def read_combined_stats(self, *, has_factors: bool) -> TopkStepStats:
        """Combine the top-k statistics that the node's ranks wrote to shared memory. Local.

        After a memory fence, the result is identical on all ranks that share the memory.
        """
        stats = np.array(self._stats)
        n_shards, n_buckets, _ = stats.shape
        n_finite, residual_sq, _, error_sq, update_sq, _, n_overflows = stats.sum(axis=(0, 1))
        return TopkStepStats(
            finite=bool(n_finite == n_shards * n_buckets and not (has_factors and n_overflows)),
            residual_sq=float(residual_sq),
            proposed_k=stats[:, :, _PROPOSED_K_COLUMN].T,
            xi=math.sqrt(error_sq / update_sq) if update_sq else math.nan,
        )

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
        kind = config.choose_collective(self.collective.n_groups)
        text = f"{kind} of {config.density:.3g} of the elements per {sender}"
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
        if self._shares_vectors:
            zeros_P = allocate_zeros(self._flat.n_params, self._flat.device)
            self._flat.place_gradients(zeros_P, is_zero=True)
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
            is_small = config.comes_last(self._flat.whole_shapes[bucket.parameters[0]])
            is_dense = is_small or self.senders.count == 1 or config.sends_all
            shards = []
            for shard_id in range(n_shards):
                first, last = shard_bounds(bucket.stop - bucket.start, shard_id, n_shards)
                max_k = 0 if is_dense else config.count(last - first, max(densities))
                inbox, residual = self._place_shard(last - first, max_k, offset)
                start = bucket.start + first
                stop = bucket.start + last
                shards.append(ShardLayout(start, stop, max_k, inbox, residual))
                if not self._shares_vectors:  # otherwise each lies in the memory of another rank
                    offset = residual.stop
            layouts.append(shards)
            offset = _align_to_cache_line(max(shard.residual.stop for shard in shards))
        return layouts

    def _place_shard(self, n: int, max_k: int, offset: int) -> tuple[slice, slice]:
        """Return the byte ranges of the inbox and the residual of a shard of n elements."""
        vector_bytes = _FLOAT32_BYTES * n if self._shares_vectors else 0
        if max_k and n > _MAX_SHARD:
            raise ConfigError(
                f"top-k selects from at most {_MAX_SHARD:,} elements at once, but a rank's share "
                f"of one bucket has {n:,}. Start more ranks on each node, or split the largest "
                "parameter"
            )
        if max_k:
            inbox_bytes = self.collective.inbox_bytes(n, max_k, self._coding)
            # Whether the run has the defaults for Adam is known only after construction.
            for settings in list_possible_settings(self.config):
                k = settings.count(n, settings.density)
                inbox_bytes = max(inbox_bytes, self.collective.inbox_bytes(n, k, settings.coding))
            residual_bytes = vector_bytes if self.adam else 0
        else:
            inbox_bytes = vector_bytes
            residual_bytes = 0
        inbox = slice(offset, offset + inbox_bytes)
        residual_start = _align_to_cache_line(inbox.stop)
        return inbox, slice(residual_start, residual_start + residual_bytes)

    def _build_shard(self, layout: ShardLayout, shard_id: int) -> GradientShard:
        """Create a shard. Another rank's shard gets only the buffers for reading its results."""
        sum_N = gradient_N = self._gradient_of(shard_id)[layout.start : layout.stop]
        if self._shares_vectors and not layout.max_k:  # other inboxes are sized for messages
            sum_N = self._shared_floats(shard_id, layout.inbox)
        return GradientShard(layout, shard_id, sum_N, gradient_N)

    def _build_own_shard(self, shard: GradientShard) -> OwnShard:
        """Create the residuals and the optimizer state of one of this rank's shards."""
        layout = shard.layout
        region = slice(layout.start, layout.stop)
        gradient_N = shard.device_sum_N
        peer_grads = []
        # Horovod and NCCL give every rank the node's sum.
        if self._shares_vectors and self.config.dense_backend != "horovod":
            peers = [r for r in range(self.senders.intra_comm.size) if r != shard.shard_id]
            peer_grads = [self._gradient_of(rank)[region] for rank in peers]
        dense_N = None if layout.max_k else shard.sum_N
        residual_N = None
        if layout.residual.stop > layout.residual.start:
            residual_N = self._shared_floats(shard.shard_id, layout.residual)
        # A bfloat16 model has no vector of parameters.
        params_N = self._flat.params_P[region] if self._rule.weight_decay else gradient_N[:0]
        moment = self._create_adam_second_moment(layout)
        feedback = ErrorFeedback(
            self._rule, gradient_N, peer_grads, params_N, dense_N, moment, residual_N
        )
        partition = BlockCyclicPartition(layout.numel, self.collective.n_parts)
        parts = self.route.summed_parts if layout.max_k else ()
        return OwnShard(shard, feedback, PartialSums(partition, parts, gradient_N.device))

    def _shared_floats(self, rank: int, byte_range: slice) -> Tensor:
        return torch.from_numpy(self.memory.slices[rank][byte_range].view(np.float32))

    def _gradient_of(self, rank: int) -> Tensor:
        """Return the (P,) flat gradient of one of the node's ranks, or on a GPU, this rank's."""
        if not self._shares_vectors:
            return self._flat.grads_P
        return self._shared_floats(rank, slice(self._flat.n_params * _FLOAT32_BYTES))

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
