"""Quantized dense all-reduce with error feedback over MPI: `wire_dtype = "int4"` or "auto".

For each bucket, with g this rank's share of the mean gradient and e its residual:

    a    <- sum of g over the node's ranks, each of which handles one part; a <- a + e
    sent <- each slice of a, quantized, goes to the node that owns it (reduce-scatter)
    S    <- the owner's slice of a, unrounded, + the received slices, in rank order
    g    <- S, quantized, from its owner to all nodes (all-gather)
    e    <- the rounding errors of the sent slices, and of S at its owner

Both directions are quantized, and all ranks end with bitwise identical gradients. Nothing is lost:
the sum of e over ranks, plus g, equals the previous e plus the gradients. On a single node, and
with `optimiser.sharded`, every rank acts as a node; with the latter, S stays with its owner and is
not rounded.

A node sends 2 (N-1)/N times the quantized gradient. Memory: two floats per element of a rank's
part. A GPU gradient passes through host memory.

Source: Tang et al. 2019, DoubleSqueeze (arXiv 1905.05957, Algorithm 1): both quantizations keep
their error. Two differences: every node is the server for its slices, and the owner's error goes
into the same residual as its own gradient.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from hpctrain.compress.error_feedback import Residual
from hpctrain.compress.int4 import Bfloat16, FourBits
from hpctrain.compress.quantised_allreduce import HandleGroup, cut, tell, to_owner
from hpctrain.exchange.buckets import Bucket
from hpctrain.exchange.compressed_base import require_float32_model, take_back
from hpctrain.exchange.context import ExchangeContext
from hpctrain.exchange.topk.bucket_pipeline import THREADED_FROM, BucketPipeline
from hpctrain.exchange.topk.compression_groups import Parties
from hpctrain.exchange.wire_autotune import WireChoice
from hpctrain.state import Pieces, Placed, Span, State, shard_bounds
from hpctrain.transport.communicator import Communicator, Handle
from hpctrain.transport.half_allreduce import BucketSum
from hpctrain.transport.pinned_memory import HostCopy

_TO_PART, _TO_MATES = range(2)
"""Message tags within a node."""


class Rounding(Residual[Tensor]):
    """The error-feedback residual of a quantized all-reduce, and its choice of wire format.

    Construction is collective if there are several formats, otherwise local.

    Args:
        formats: Bits per element, 16 or 4. If there are several, the fastest is found by timing.
        comm: The participating ranks.
        regions: This rank's part of each bucket, as slices of the flat gradient and the residual.
        size: Length of the residual, which may have padding between the parts.
        group: The index of this rank's compression group (the ranks that sum their gradients
            before quantizing), and the number of groups.
        device: The device of the residual.
    """

    def __init__(
        self,
        formats: Sequence[int],
        comm: Communicator,
        regions: Sequence[tuple[slice, slice]],
        size: int,
        group: tuple[int, int],
        device: torch.device | str = "cpu",
    ) -> None:
        self._mine, self._party = regions, group
        self._bits = formats[0]
        """Bits per element of the current step."""
        self._choice = WireChoice(formats, comm) if len(formats) > 1 else None
        self._next_bits: int | None = None
        """The format that `end_step` chose; None before the first step and after a resume."""
        self.residual_N = self._next_N = torch.zeros(size, device=device)
        self._turns, self._squares = [self.residual_N], 0.0

    def _begin_step(self) -> None:
        """Select the step's wire format and residual buffer. Local, as it runs inside backward."""
        self._next_N = self._next()
        if self._choice:
            self._bits = self._next_bits or self._choice.next()  # first call is local

    def end_step(self) -> None:
        """Choose the next step's format, once the sums of this one have arrived. Collective.

        The choice may block, so it cannot be made inside backward: a rank without a loss joins the
        exchange only after the backward pass of the other ranks has ended.
        """
        if self._choice:
            self._next_bits = self._choice.next()

    def commit(self, unreached: Sequence[slice]) -> None:
        """Make this step's rounding errors the new residual. Local.

        Args:
            unreached: Slices of the flat gradient of unused parameters; their residual is kept.
        """
        for where, packed in self._mine:
            for outer in unreached:
                start, stop = max(where.start, outer.start), min(where.stop, outer.stop)
                if start < stop:
                    shift = packed.start - where.start
                    frozen = slice(start + shift, stop + shift)
                    self._next_N[frozen] = self.residual_N[frozen]
        self.residual_N = self._next_N

    def state(self) -> State:
        """Return the residual, as `undo` would leave it, and the wire format. Local.

        The sum of the residuals is conserved on a resume with another number of groups.
        """
        spans = tuple(Span.whole(where.start, where.stop) for where, _ in self._mine)
        residual_N = torch.cat([self.owed_N[packed] for _, packed in self._mine])
        placed = Placed(residual_N, "pieces", "sum", Pieces(*self._party, spans))
        bits = self._choice.chosen if self._choice else self._bits
        return State({"residual": placed}, {"wire_bits": bits})

    def load_state(self, state: State) -> None:
        """Restore the residual from a checkpoint; zero if the run was unquantized so far. Local."""
        self.forget()
        self.residual_N.zero_()
        if state.tensors:
            live = self.state()
            take_back("dense", live, state)
            parts = [self.residual_N[packed] for _, packed in self._mine]
            loaded = live.tensors["residual"].tensor.split([len(part) for part in parts])
            for part, values in zip(parts, loaded, strict=True):
                part.copy_(values)
            if self._choice:
                self._choice.go_on_with(int(state.counters["wire_bits"] or 0))
                self._next_bits = None


class FewBitSums(Rounding):
    """All-reduces gradient buckets in 4 or 16 bits over MPI during backward, with error feedback.

    It implements `ScatteringReducer`. Construction is collective.

    Args:
        formats: The candidate bits per element.
        buckets: The buckets of the entire flat gradient.
        context: The model and its ranks.
        scatter: Reduce-scatter: leave each rank only its shard of each sum.
    """

    name = "few bits"

    def __init__(
        self,
        formats: Sequence[int],
        buckets: Sequence[Bucket],
        context: ExchangeContext,
        *,
        scatter: bool,
    ) -> None:
        flat, self._comm = context.flat, context.comm
        require_float32_model("dense", flat)
        self._scatter, self._divisor = scatter, context.divisor
        self._exact = BucketSum(self._comm.duplicate(), "native")
        """All-gathers the updated parameters in full precision."""
        several_nodes = self._comm.topology.n_nodes > 1
        self._parties = Parties(self._comm, by_node=several_nodes and not scatter)
        self._sums = [flat.grads_P[bucket.start : bucket.stop] for bucket in buckets]
        """The view of the flat gradient that receives each bucket's sum."""
        regions, size = [], 0
        for bucket in buckets:
            start, stop = self._part(bucket.stop - bucket.start, self._parties.place)
            packed = slice(size, size := size + stop - start)
            regions.append((slice(bucket.start + start, bucket.start + stop), packed))
        group = self._parties.mine, self._parties.count
        super().__init__(formats, self._comm, regions, size, group)
        quantized = flat.n_params if self._parties.count > 1 else 0
        self._codes = {bits: Bfloat16() if bits == 16 else FourBits(quantized) for bits in formats}
        threaded = flat.n_params >= THREADED_FROM and self._comm.any_thread
        self._pipeline = BucketPipeline(threaded=threaded, device=flat.grads_P.device)
        self._arriving: list[tuple[Tensor, Tensor]] = []
        """For a GPU gradient: pairs of a bucket's device view and its sum on the host."""
        description = " or ".join(f"{bits} ({codec.kernel})" for bits, codec in self._codes.items())
        self.algorithm = f"{description} an entry, to owners, and their sums to all"

    @property
    def current(self) -> int:
        """Index of the bucket being waited for, or -1."""
        return self._pipeline.current

    def start(self, index: int, bucket: Tensor) -> None:
        """Start the quantized all-reduce of one bucket; call in index order. Collective."""
        if index == 0:
            self._begin_step()
        self._pipeline.start(index, self._sum(index, HostCopy(bucket)))

    def finish(self) -> None:
        """Wait for all buckets, and copy their sums back to the GPU if needed. Collective."""
        began = time.perf_counter()
        self._pipeline.finish()
        for target, sum_N in self._arriving:
            target.copy_(sum_N, non_blocking=True)
        self._arriving.clear()
        self._parties.count_into(self._comm.ledger, time.perf_counter() - began)

    def spread(self, vectors: Sequence[Tensor]) -> None:
        """All-gather each rank's shard of each vector in place, unquantized. Collective."""
        self._exact.spread(vectors)

    def close(self) -> None:
        """Stop the background thread that runs the buckets. Collective."""
        self._pipeline.close()

    @property
    def _code(self) -> FourBits | Bfloat16:
        """The codec of the current step's wire format."""
        return self._codes[self._bits]

    def _part(self, n: int, shard: int | None) -> tuple[int, int]:
        """Return the range of a bucket of n elements that a shard covers; empty for None."""
        return (0, 0) if shard is None else shard_bounds(n, shard, self._parties.places)

    def _sum(self, index: int, source: HostCopy) -> Iterator[Handle]:
        """All-reduce one bucket in quantized form, yielding handles to wait on. Collective."""
        groups, shard = self._parties, self._parties.place
        divisor = (yield from self._divisor()) if self._divisor else 1
        on_gpu = self._sums[index].is_cuda
        if on_gpu:
            yield source
        sum_N = source.read()
        if on_gpu:
            self._arriving.append((self._sums[index], sum_N))
        parts = [sum_N[slice(*self._part(len(sum_N), p))] for p in range(groups.places)]
        if groups.inside.size > 1:
            yield from self._add_mates(parts)
        # One buffer per part, holding the messages of all owners of its slices.
        messages = [self._messages(part) for part in parts]
        if shard is not None:
            packed = self._mine[index][1]
            acc_N = self._next_N[packed]
            torch.add(self.residual_N[packed], parts[shard], alpha=1 / divisor, out=acc_N)
            slices = cut(acc_N, groups.count)
            rank = groups.across.rank
            if groups.count > 1:
                yield from to_owner(groups.across, self._code, slices)
            if self._scatter or groups.count == 1:
                cut(parts[shard], groups.count)[rank].copy_(slices[rank])
                slices[rank].zero_()
                return
            yield tell(groups.across, self._code, slices, messages[shard][1])
        if groups.inside.size > 1:
            yield self._tell_mates([buffer for buffer, _ in messages])
        for part, (_, by_owner) in zip(parts, messages, strict=True):
            for message, target in zip(by_owner, cut(part, groups.count), strict=True):
                self._code.add(message, target, to_zero=True)

    def _messages(self, part_N: Tensor) -> tuple[np.ndarray, list[np.ndarray]]:
        """Allocate the all-gather buffer of one shard; return it and its view for each owner."""
        slices = cut(part_N, self._parties.count)
        lengths = [self._code.message_bytes(len(piece)) for piece in slices]
        buffer = np.empty(sum(lengths), np.uint8)
        return buffer, np.split(buffer, np.cumsum(lengths)[:-1])

    def _add_mates(self, parts: Sequence[Tensor]) -> Iterator[Handle]:
        """Add the node's other ranks' gradients to this rank's shard. Collective over the node."""
        inside, shard = self._parties.inside, self._parties.place
        peers = [rank for rank in range(inside.size) if rank != inside.rank]
        arriving = [] if shard is None else [torch.empty_like(parts[shard]) for _ in peers]
        handles = [
            inside.irecv(received.numpy(), rank, _TO_PART)
            for received, rank in zip(arriving, peers, strict=False)
        ]
        handles += [
            inside.isend(part.numpy(), owner, _TO_PART)
            for owner, part in enumerate(parts)
            if owner != inside.rank
        ]
        yield HandleGroup(handles)
        for received in arriving:
            parts[inside.rank].add_(received)

    def _tell_mates(self, messages: Sequence[np.ndarray]) -> Handle:
        """Start sending each shard's messages to all ranks of the node. Collective over it."""
        inside, handles = self._parties.inside, []
        for owner, message in enumerate(messages):
            if owner != inside.rank:
                handles.append(inside.irecv(message, owner, _TO_MATES))
                continue
            peers = (rank for rank in range(inside.size) if rank != inside.rank)
            handles += [inside.isend(message, rank, _TO_MATES) for rank in peers]
        return HandleGroup(handles)
