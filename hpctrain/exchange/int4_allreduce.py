"""Dense sums in few bits: `exchange.wire_dtype = "int4"` or "auto".

Of each bucket, with g the mean gradient's part of this rank and e what waits here:

    a    <- sum over the node's ranks of g, each rank taking a part of it; a <- a + e
    sent <- each node's slices of a, in few bits, to the node that owns them
    S    <- own slice of a, as it is, + what arrives, in rank order
    g    <- S in few bits, from its owner to all
    e    <- what rounding lost: of the slices sent, and of S at its owner

So both ways carry few bits, and all ranks end with the same bits. Nothing is lost: the sum over
ranks of e, plus g, is what e was before plus the gradients. Where there is one node, and where each
rank updates a part of the parameters (`optimiser.sharded`), every rank stands for a node; with the
latter S stays with its owner and is not rounded.

A node sends 2 (N-1)/N times the gradient in few bits. Memory: two floats for each entry of a rank's
part. On a GPU the gradient passes through the memory of the host.

Source: Tang et al. 2019, DoubleSqueeze (arXiv 1905.05957, Algorithm 1): both roundings keep their
error. Two differences: every node is the server of its slices, and the owner's error waits with its
own gradient.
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
"""Tags inside a node."""


class Rounding(Residual[Tensor]):
    """What rounding lost in parts of the gradient, sent with the next steps. Local to make.

    Args:
        formats: Bits per entry: 16 or 4. Of several the fastest is found out.
        comm: The ranks that take part. Collective.
        mine: This rank's part of each bucket, in the flat gradient and in the residual.
        size: Of the residual, which may have room between the parts.
        party: What adds up its ranks' gradients before it rounds, and how many there are.
        device: Where the residual lies.
    """

    def __init__(
        self,
        formats: Sequence[int],
        comm: Communicator,
        mine: Sequence[tuple[slice, slice]],
        size: int,
        party: tuple[int, int],
        device: torch.device | str = "cpu",
    ) -> None:
        self._mine, self._party = mine, party
        self._bits = formats[0]
        """Of the step under way."""
        self._choice = WireChoice(formats, comm) if len(formats) > 1 else None
        self._next_bits: int | None = None
        """The format that `end_step` chose; None before the first step and after a resume."""
        self.residual_N = self._next_N = torch.zeros(size, device=device)
        self._turns, self._squares = [self.residual_N], 0.0

    def _begin_step(self) -> None:
        """Take the step's format and residual buffer. Local, since it runs inside backward."""
        self._next_N = self._next()
        if self._choice:
            self._bits = self._next_bits or self._choice.next()  # whose first call is local

    def end_step(self) -> None:
        """Choose the next step's format, once the sums of this one have arrived. Collective.

        The choice may block, so it cannot be made inside backward: a rank without a loss joins the
        exchange only after the backward pass of the other ranks has ended.
        """
        if self._choice:
            self._next_bits = self._choice.next()

    def commit(self, unreached: Sequence[slice]) -> None:
        """Local. The step counts: keep what rounding lost in it.

        Args:
            unreached: Parts of the flat gradient that no loss reached: what waits there stays.
        """
        for where, held in self._mine:
            for outer in unreached:
                start, stop = max(where.start, outer.start), min(where.stop, outer.stop)
                if start < stop:
                    kept = slice(held.start + start - where.start, held.start + stop - where.start)
                    self._next_N[kept] = self.residual_N[kept]
        self.residual_N = self._next_N

    def state(self) -> State:
        """Local. What waits as `undo` leaves it; conserved in sum when the parties change."""
        spans = tuple(Span.whole(where.start, where.stop) for where, _ in self._mine)
        waits_N = torch.cat([self.owed_N[held] for _, held in self._mine])
        placed = Placed(waits_N, "pieces", "sum", Pieces(*self._party, spans))
        bits = self._choice.chosen if self._choice else self._bits
        return State({"residual": placed}, {"wire_bits": bits})

    def load_state(self, state: State) -> None:
        """Local. Take it back; nothing waits where the run has summed in full until then."""
        self.forget()
        self.residual_N.zero_()
        if state.tensors:
            own = self.state()
            take_back("dense", own, state)
            parts = [self.residual_N[held] for _, held in self._mine]
            waits = own.tensors["residual"].tensor.split([len(part) for part in parts])
            for part, values in zip(parts, waits, strict=True):
                part.copy_(values)
            if self._choice:
                self._choice.go_on_with(int(state.counters["wire_bits"] or 0))
                self._next_bits = None


class FewBitSums(Rounding):
    """Sums buckets while backward computes, as a `ScatteringReducer`, and keeps what is lost.

    Args:
        formats: As of `Rounding`.
        buckets: All of the flat gradient.
        context: The model and its ranks. Collective.
        scatter: Leave each rank its part of a sum only.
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
        """Carries updated parameters."""
        several_nodes = self._comm.topology.n_nodes > 1
        self._parties = Parties(self._comm, by_node=several_nodes and not scatter)
        self._sums = [flat.grads_P[bucket.start : bucket.stop] for bucket in buckets]
        """Where the sum of each bucket goes."""
        mine, size = [], 0
        for bucket in buckets:
            start, stop = self._part(bucket.stop - bucket.start, self._parties.place)
            held = slice(size, size := size + stop - start)
            mine.append((slice(bucket.start + start, bucket.start + stop), held))
        party = self._parties.mine, self._parties.count
        super().__init__(formats, self._comm, mine, size, party)
        quantized = flat.n_params if self._parties.count > 1 else 0
        self._codes = {bits: Bfloat16() if bits == 16 else FourBits(quantized) for bits in formats}
        self._pipeline = BucketPipeline(
            threaded=flat.n_params >= THREADED_FROM and self._comm.any_thread,
            device=flat.grads_P.device,
        )
        self._arriving: list[tuple[Tensor, Tensor]] = []
        """Of a gradient on a GPU: where sums go, and what they are on the host."""
        found = " or ".join(f"{bits} ({code.kernel})" for bits, code in self._codes.items())
        self.algorithm = f"{found} an entry, to owners, and their sums to all"

    @property
    def current(self) -> int:
        """The bucket that is being waited for, -1 when none."""
        return self._pipeline.current

    def start(self, index: int, bucket: Tensor) -> None:
        """Collective. Begin the sum of one bucket, in order."""
        if index == 0:
            self._begin_step()
        self._pipeline.start(index, self._sum(index, HostCopy(bucket)))

    def finish(self) -> None:
        """Collective. Wait for all sums."""
        began = time.perf_counter()
        self._pipeline.finish()
        for target, sum_N in self._arriving:
            target.copy_(sum_N, non_blocking=True)
        self._arriving.clear()
        self._parties.count_into(self._comm.ledger, time.perf_counter() - began)

    def spread(self, vectors: Sequence[Tensor]) -> None:
        """Collective, in place: each rank's part of each vector reaches all."""
        self._exact.spread(vectors)

    def close(self) -> None:
        """Collective. End the thread."""
        self._pipeline.close()

    @property
    def _code(self) -> FourBits | Bfloat16:
        """Of the step under way."""
        return self._codes[self._bits]

    def _part(self, n: int, place: int | None) -> tuple[int, int]:
        """Of a bucket of n entries, for the ranks at a place in their node; empty without one."""
        return (0, 0) if place is None else shard_bounds(n, place, self._parties.places)

    def _sum(self, index: int, source: HostCopy) -> Iterator[Handle]:
        """Collective. The sum of one bucket."""
        parties, place = self._parties, self._parties.place
        divisor = 1
        if self._divisor is not None:
            divisor = yield from self._divisor()
        on_gpu = self._sums[index].is_cuda
        if on_gpu:
            yield source
        sum_N = source.read()
        if on_gpu:
            self._arriving.append((self._sums[index], sum_N))
        parts = [sum_N[slice(*self._part(len(sum_N), p))] for p in range(parties.places)]
        if parties.inside.size > 1:
            yield from self._add_mates(parts)
        # Of each part, the messages that its owners write, one behind the other.
        messages = [self._messages(part) for part in parts]
        if place is not None:
            held = self._mine[index][1]
            acc_N = self._next_N[held]
            torch.add(self.residual_N[held], parts[place], alpha=1 / divisor, out=acc_N)
            slices = cut(acc_N, parties.count)
            me = parties.across.rank
            if parties.count > 1:
                yield from to_owner(parties.across, self._code, slices)
            if self._scatter or parties.count == 1:
                cut(parts[place], parties.count)[me].copy_(slices[me])
                slices[me].zero_()
                return
            yield tell(parties.across, self._code, slices, messages[place][1])
        if parties.inside.size > 1:
            yield self._tell_mates([whole for whole, _ in messages])
        for part, (_, told) in zip(parts, messages, strict=True):
            for message, target in zip(told, cut(part, parties.count), strict=True):
                self._code.add(message, target, to_zero=True)

    def _messages(self, part_N: Tensor) -> tuple[np.ndarray, list[np.ndarray]]:
        """Room for what the owners of a part's slices say: all of it, and by owner."""
        lengths = [self._code.message_bytes(len(own)) for own in cut(part_N, self._parties.count)]
        whole = np.empty(sum(lengths), np.uint8)
        return whole, np.split(whole, np.cumsum(lengths)[:-1])

    def _add_mates(self, parts: Sequence[Tensor]) -> Iterator[Handle]:
        """Collective over the node. Add the other ranks' gradients to this rank's part."""
        inside, place = self._parties.inside, self._parties.place
        mates = [rank for rank in range(inside.size) if rank != inside.rank]
        arriving = [] if place is None else [torch.empty_like(parts[place]) for _ in mates]
        handles = [
            inside.irecv(there.numpy(), rank, _TO_PART)
            for there, rank in zip(arriving, mates, strict=False)
        ]
        handles += [
            inside.isend(part.numpy(), owner, _TO_PART)
            for owner, part in enumerate(parts)
            if owner != inside.rank
        ]
        yield HandleGroup(handles)
        for there in arriving:
            parts[inside.rank].add_(there)

    def _tell_mates(self, messages: Sequence[np.ndarray]) -> Handle:
        """Collective over the node. Each part's messages reach all its ranks."""
        inside, handles = self._parties.inside, []
        for owner, message in enumerate(messages):
            if owner != inside.rank:
                handles.append(inside.irecv(message, owner, _TO_MATES))
                continue
            mates = (rank for rank in range(inside.size) if rank != inside.rank)
            handles += [inside.isend(message, rank, _TO_MATES) for rank in mates]
        return HandleGroup(handles)
