"""Quantized dense all-reduce with error feedback over MPI: `wire_dtype = "int4"` or "auto".

For each bucket, with g this rank's share of the mean gradient and e its residual:

    a    <- sum of g over the node's ranks, each of which handles one part; a <- a + e
    sent <- each slice of a, quantized, goes to the node that owns it (reduce-scatter)
    S    <- the owner's slice of a, unrounded, + the received slices, in rank order
    g    <- S, quantized, from its owner to all nodes (all-gather)
    e    <- the rounding errors of the sent slices, and of S at its owner

Both directions are quantized, and all ranks end with bitwise identical gradients. Nothing is lost:
the sum of e over ranks, plus g, equals the previous e plus the gradients. On a single node, and
with `optimizer.sharded`, every rank acts as a node; with the latter, S stays with its owner and is
not rounded. With `topology.groups`, a slice is summed inside each group of nodes on its way to the
owner, and the node that computes this partial sum (the slice's leader) keeps its rounding error
(`transport/multi_leader/`).

A node sends 2 (N-1)/N times the quantized gradient. Memory: two floats per element of a rank's
part, and two quantized copies of it. A GPU gradient passes through host memory.

Source: Tang et al. 2019, DoubleSqueeze (arXiv 1905.05957, Algorithm 1): both quantizations keep
their error. Two differences: every node is the server for its slices, and the owner's error goes
into the same residual as its own gradient.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.int4.allreduce import QuantizedAllreduce
from hpctrain.compress.int4.codec import Bfloat16Codec, Codec, Feedback
from hpctrain.compress.int4.fused import choose_int4_codec
from hpctrain.compress.int4.levels import CHUNK
from hpctrain.compress.int4.slices import Slices
from hpctrain.compress.residual_buffers import ResidualBuffers
from hpctrain.exchange.bucket_pipeline import MIN_THREADED_PARAMS, BucketPipeline
from hpctrain.exchange.buckets import GradientBucket
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.compressed_base import check_float32_model, copy_checkpoint_into_state
from hpctrain.exchange.senders import Senders
from hpctrain.exchange.wire_autotune import WireDtypeTuner
from hpctrain.state import FlatVectorLayout, Placed, State, StridedRange, shard_bounds
from hpctrain.transport.communicator import AsyncOpHandle, Communicator
from hpctrain.transport.communicator_base import join_handles
from hpctrain.transport.half_allreduce import CpuBucketAllreduce
from hpctrain.transport.multi_leader.slice_routers import HostRouter
from hpctrain.transport.multi_leader.slice_routes import plan_hops
from hpctrain.transport.pinned_memory import AsyncHostCopy

_NODE_SCATTER_TAG = 0
_NODE_GATHER_TAG = 1
"""Message tags within a node."""


class QuantizationResidual(ResidualBuffers):
    """Stores the rounding error of a quantized all-reduce, to add it to the next gradient.

    This is error feedback. The class also chooses each step's number of bits per element.

    Construction is collective if there are several formats, otherwise local.

    Args:
        formats: Bits per element, 16 or 4. If there are several, the fastest is found by timing.
        comm: The participating ranks.
        regions: This rank's part of each bucket, as slices of the flat gradient and the residual.
        size: Length of the residual, which may have padding between the parts.
        sender: The index of this rank's sender (the ranks that sum their gradients
            before quantizing), and the number of senders.
        device: The device of the residual.
    """

    def __init__(
        self,
        formats: Sequence[int],
        comm: Communicator,
        regions: Sequence[tuple[slice, slice]],
        size: int,
        sender: tuple[int, int],
        device: torch.device | str = "cpu",
    ) -> None:
        self._regions = regions
        self._sender = sender
        self._bits = formats[0]
        """Bits per element of the current step."""
        self._tuner = WireDtypeTuner(formats, comm) if len(formats) > 1 else None
        self._next_bits: int | None = None
        """The next step's bits per element; None before the first step and after a resume."""
        self.residual_N = self._next_N = torch.zeros(size, dtype=torch.float32, device=device)
        self._buffers = [self.residual_N]
        self._residual_sq = 0.0

    def _select_bits_and_buffer(self) -> None:
        """Choose this step's bits per element, and a buffer for its rounding errors.

        Local, because it runs inside the backward pass.
        """
        self._next_N = self._unused_residual_buffer()
        if self._tuner:
            # The tuner's first call does not communicate, so it is safe inside backward.
            self._bits = self._next_bits or self._tuner.next_bit_width()

    def choose_next_step_bits(self) -> None:
        """Choose whether the next step's gradients are sent in 16 or in 4 bits. Collective.

        Call it once this step's all-reduces have completed.

        The choice may block, so it cannot be made inside backward: a rank without a loss joins the
        exchange only after the backward pass of the other ranks has ended.
        """
        if self._tuner:
            self._next_bits = self._tuner.next_bit_width()

    @property
    def is_timing_formats(self) -> bool:
        """True if `choose_next_step_bits` needs the time at which this step's sums are complete."""
        return self._tuner is not None and self._tuner.is_timing

    @property
    def elements_per_scale(self) -> int:
        """The number of adjacent elements that share a scale or an exponent in this step."""
        return CHUNK if self._bits == 4 else 1

    def drop_errors_unless(self, finite: Tensor) -> None:
        """Discard this step's rounding errors if the bool scalar `finite` is False. Local.

        `commit_residual` then leaves the residual unchanged. The host does not wait for the device.
        """
        torch.where(finite, self._next_N, self.residual_N, out=self._next_N)

    def commit_residual(self, unreached: Sequence[slice]) -> None:
        """Keep this step's quantization errors, to be added to the next step's gradient. Local.

        Args:
            unreached: Slices of the flat gradient of unused parameters; their residual is kept.
        """
        for where, packed in self._regions:
            for unused in unreached:
                start = max(where.start, unused.start)
                stop = min(where.stop, unused.stop)
                if start < stop:
                    shift = packed.start - where.start
                    frozen = slice(start + shift, stop + shift)
                    self._next_N[frozen] = self.residual_N[frozen]
        self.residual_N = self._next_N

    def state(self) -> State:
        """Return the stored quantization error and the bits per element for a checkpoint. Local.

        If there is a rollback snapshot of the error, its value is returned.

        The sum of the residuals is conserved on a resume with another number of senders.
        """
        spans = tuple(StridedRange.contiguous(s.start, s.stop) for s, _ in self._regions)
        residual_N = torch.cat([self.snapshot_residual_N[packed] for _, packed in self._regions])
        layout = FlatVectorLayout(*self._sender, spans)
        placed = Placed(residual_N, "pieces", "sum", layout, is_copy=True)
        bits = self._tuner.chosen_bits if self._tuner else self._bits
        return State({"residual": placed}, {"wire_bits": bits})

    def load_state(self, state: State) -> None:
        """Restore the quantization error that error feedback had stored in a checkpoint. Local.

        It is set to zero if the checkpoint comes from training without quantization.
        """
        self.drop_residual_snapshot()
        self.residual_N.zero_()
        if state.tensors:
            live = self.state()
            copy_checkpoint_into_state("dense", live, state)
            self.copy_residual_from(live.tensors["residual"].tensor)
            if self._tuner:
                self._tuner.restore_chosen_bits(int(state.counters["wire_bits"] or 0))
                self._next_bits = None

    def copy_residual_from(self, residual_N: Tensor) -> None:
        """Overwrite the residual with (N,) values in the layout of `state`. Local."""
        parts = [self.residual_N[packed] for _, packed in self._regions]
        for part, values in zip(parts, residual_N.split([len(p) for p in parts]), strict=True):
            part.copy_(values)


class QuantizedReducer(QuantizationResidual):
    """All-reduces gradient buckets in 4 or 16 bits over MPI during backward, with error feedback.

    It implements `ReduceScatterReducer`. Construction is collective.

    Args:
        formats: The candidate bits per element.
        buckets: The buckets of the entire flat gradient.
        context: The model and its ranks.
        scatter: Reduce-scatter: leave each rank only its shard of each sum.
    """

    name = "quantized all-reduce"

    def __init__(
        self,
        formats: Sequence[int],
        buckets: Sequence[GradientBucket],
        context: ExchangeContext,
        *,
        scatter: bool,
    ) -> None:
        flat = context.flat
        self._comm = context.comm
        check_float32_model("dense", flat)
        self._scatter = scatter
        self._divisor = context.divisor
        self._param_gatherer = CpuBucketAllreduce(self._comm.duplicate(), "native")
        """All-gathers the updated parameters in full precision."""
        several_nodes = self._comm.topology.n_nodes > 1
        self._senders = Senders(self._comm, by_node=several_nodes and not scatter)
        across = self._senders.inter_comm
        shard = self._senders.shard_id
        levels = context.gather_group_levels(shard, across.rank)
        hops = [] if shard is None else plan_hops(across.size, across.rank, levels)
        self._router = HostRouter(across, hops) if hops else None
        regions = []
        size = 0
        for bucket in buckets:
            start, stop = self._shard_range(bucket.stop - bucket.start, self._senders.shard_id)
            packed = slice(size, size + stop - start)
            size = packed.stop
            regions.append((slice(bucket.start + start, bucket.start + stop), packed))
        sender = self._senders.index, self._senders.count
        super().__init__(formats, self._comm, regions, size, sender)
        n = flat.n_params if self._senders.count > 1 else 0  # a single sender quantizes nothing
        int4 = choose_int4_codec(self._comm, self.residual_N.device, n)
        self._codecs = {bits: Bfloat16Codec() if bits == 16 else int4 for bits in formats}
        self._mailboxes: dict[tuple[int, int, int], Tensor] = {}
        """The memory for the messages, by bucket, part of the bucket, and bits per element."""
        threaded = flat.n_params >= MIN_THREADED_PARAMS and self._comm.any_thread
        self._pipeline = BucketPipeline(threaded=threaded, device=flat.grads_P.device)
        self._in_flight = False
        description = " or ".join(f"{bits} ({c.kernel})" for bits, c in self._codecs.items())
        self.algorithm = f"{description} bits per element, all-to-all and all-gather"
        if len(hops) > 1:
            self.algorithm += ", with leaders in groups"

    @property
    def awaited_bucket_index(self) -> int:
        """Index of the gradient bucket whose all-reduce this rank is waiting for, or -1 if none."""
        return self._pipeline.awaited_bucket_index

    def start_bucket_reduce(self, index: int, bucket: Tensor) -> None:
        """Start the quantized all-reduce of one bucket, in the ranks' common order. Collective."""
        if not self._in_flight:
            self._in_flight = True
            self._select_bits_and_buffer()
        self._pipeline.start(index, self._allreduce_on_host(index, bucket))

    def wait_for_all_buckets(self) -> None:
        """Wait for the all-reduces of all gradient buckets to complete. Collective."""
        began = time.perf_counter()
        self._pipeline.finish()
        self._in_flight = False
        self._senders.report_bytes_sent(self._comm.ledger, time.perf_counter() - began)

    def all_gather(self, vectors: Sequence[Tensor]) -> None:
        """All-gather each rank's shard of each vector in place, unquantized. Collective."""
        self._param_gatherer.all_gather(vectors)

    def close(self) -> None:
        """Stop the background thread that all-reduces the gradient buckets. Collective."""
        self._pipeline.close()

    @property
    def _codec(self) -> Codec:
        """The int4 or bfloat16 encoder with which gradients are sent in the current step."""
        return self._codecs[self._bits]

    def _shard_range(self, n: int, shard: int | None) -> tuple[int, int]:
        """Return (start, stop) of one rank's share of a gradient bucket of n elements.

        The range is empty if `shard` is None, for a rank that has no share.
        """
        return (0, 0) if shard is None else shard_bounds(n, shard, self._senders.n_shards)

    def _allreduce_on_host(self, index: int, bucket: Tensor) -> Iterator[AsyncOpHandle]:
        """All-reduce a bucket of any device in place, yielding handles to wait on. Collective."""
        source = AsyncHostCopy(bucket)
        divisor = 1
        if self._divisor:
            divisor = yield from self._divisor()
        if bucket.is_cuda:
            yield source
        sum_N = source.wait_and_get_tensor()
        yield from self._allreduce_bucket(index, sum_N, divisor)
        if bucket.is_cuda:
            bucket.copy_(sum_N, non_blocking=True)

    def _allreduce_bucket(self, index: int, sum_N: Tensor, divisor: int) -> Iterator[AsyncOpHandle]:
        """All-reduce a bucket's gradient on the host in quantized form, in place. Collective."""
        senders = self._senders
        shard = self._senders.shard_id
        bounds = [self._shard_range(len(sum_N), owner) for owner in range(senders.n_shards)]
        parts = [sum_N[start:stop] for start, stop in bounds]
        if senders.intra_comm.size > 1:
            yield from self._reduce_scatter_in_node(parts)
        # A sum is quantized only if it has to travel on to other senders.
        quantizes_sums = senders.count > 1 and not self._scatter
        if shard is not None:
            _, packed = self._regions[index]
            feedback = Feedback(self.residual_N[packed], parts[shard], 1 / divisor)
            if not quantizes_sums:
                yield from self._reduce_to_owners(feedback, self._next_N[packed])
                return
            assert self._router is not None
            allreduce = QuantizedAllreduce(self._router, self._codec)
            mailbox_RB = self._find_mailbox(index, shard, len(parts[shard]))
            yield from allreduce.sum_into_messages(self._next_N[packed], feedback, mailbox_RB)
        sums = [
            self._find_mailbox(index, owner, len(part))[: senders.count]
            for owner, part in enumerate(parts)
        ]
        if senders.intra_comm.size > 1:
            yield self._allgather_in_node([sums_MB.numpy().ravel() for sums_MB in sums])
        for part, sums_MB in zip(parts, sums, strict=True):
            self._codec.decode(sums_MB, Slices.of_equal_length(len(part), senders.count), part)

    def _reduce_to_owners(self, feedback: Feedback, error_N: Tensor) -> Iterator[AsyncOpHandle]:
        """Leave the unrounded sum of this rank's slice in the gradient. Collective."""
        assert self._router is not None
        residual_N, gradient_N, factor = feedback
        torch.add(residual_N, gradient_N, alpha=factor, out=error_N)
        own = yield from QuantizedAllreduce(self._router, self._codec).sum_own_slice(error_N)
        gradient_N[own].copy_(error_N[own])
        error_N[own].zero_()

    def _find_mailbox(self, index: int, shard: int, n: int) -> Tensor:
        """Return the (R, B) memory for the messages of a bucket's part of n elements. Local."""
        key = index, shard, self._bits
        if key not in self._mailboxes:
            n_rows = count = self._senders.count
            if self._router and shard == self._senders.shard_id:
                n_rows = self._router.n_rows  # of the other parts, only the sums arrive
            n_bytes = self._codec.message_bytes(math.ceil(n / count))
            self._mailboxes[key] = self.residual_N.new_zeros(n_rows, n_bytes, dtype=torch.uint8)
        return self._mailboxes[key]

    def _reduce_scatter_in_node(self, parts: Sequence[Tensor]) -> Iterator[AsyncOpHandle]:
        """Reduce-scatter a gradient bucket among the ranks of this node, in full precision.

        Each rank is left with the node's sum of its own part. Collective over the node.
        """
        inside = self._senders.intra_comm
        shard = self._senders.shard_id
        peers = [rank for rank in range(inside.size) if rank != inside.rank]
        # A rank without a shard only sends.
        arriving = [] if shard is None else [torch.empty_like(parts[shard]) for _ in peers]
        handles = [
            inside.irecv(received.numpy(), rank, _NODE_SCATTER_TAG)
            for received, rank in zip(arriving, peers, strict=False)
        ]
        handles += [
            inside.isend(part.numpy(), owner, _NODE_SCATTER_TAG)
            for owner, part in enumerate(parts)
            if owner != inside.rank
        ]
        yield join_handles(handles)
        for received in arriving:
            parts[inside.rank].add_(received)

    def _allgather_in_node(self, messages: Sequence[np.ndarray]) -> AsyncOpHandle:
        """Start all-gathering the quantized gradient sums among the ranks of this node.

        Collective over the node.
        """
        inside = self._senders.intra_comm
        handles = []
        for owner, message in enumerate(messages):
            if owner != inside.rank:
                handles.append(inside.irecv(message, owner, _NODE_GATHER_TAG))
                continue
            peers = (rank for rank in range(inside.size) if rank != inside.rank)
            handles += [inside.isend(message, rank, _NODE_GATHER_TAG) for rank in peers]
        return join_handles(handles)
