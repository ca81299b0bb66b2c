"""Dense exchange: the gradient is summed over all ranks, bucket by bucket, during backward.

    grad <- sum over ranks of grad_r        (grad_r already divided by the global sample count)

The sum is a ring all-reduce (Horovod, MPI or NCCL underneath): each rank sends 2(P-1)/P times the
gradient per step. Buckets start in index order, never in the order in which gradients happen to be
ready, so every rank makes the same sequence of collective calls and the sums are bitwise
reproducible; a bucket whose parameters got no gradient (unused parameter, rank without samples)
starts in `finish` with zeros. A parameter larger than a bucket is summed in parts. Extra memory:
none beyond the reducer's wire buffers.

Source: Sergeev and Del Balso 2018 (arXiv 1802.05799) for the Horovod ring; the overlap of backward
and communication by fixed buckets follows Li et al. 2020 (arXiv 2006.15704, section 3.2), with two
differences: buckets are never rebuilt, and they start in index order.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

import numpy as np
import torch

from hpctrain.exchange.base import Exchange
from hpctrain.exchange.bucket_hooks import ReadyBuckets
from hpctrain.exchange.buckets import Bucket, cut_large, make_buckets
from hpctrain.exchange.context import ExchangeContext
from hpctrain.models.flat import FlatModel, all_finite
from hpctrain.optimiser.param_shard import ParameterShard
from hpctrain.state import State, shard_bounds
from hpctrain.transport.communicator import (
    Communicator,
    DenseReducer,
    GpuReducer,
    ScatteringReducer,
)
from hpctrain.transport.dense_reducer import reducer_tally

if TYPE_CHECKING:
    from hpctrain.exchange.config import Dense
    from hpctrain.exchange.int4_allreduce import FewBitSums, Rounding
    from hpctrain.exchange.int4_allreduce_gpu import GpuFewBitSums


def make_exchange(config: Dense, context: ExchangeContext) -> DenseExchange:
    """Collective. The running exchange."""
    buckets = buckets_of(config, context.flat)
    names = [bucket.name for bucket in buckets]
    rule = context.optimiser
    scatter = rule is not None and rule.sharded
    looks = rule is not None and context.on_host
    reducer: DenseReducer | None
    rounding = None
    if config.wire_bits:
        reducer = rounding = _make_few_bits(config, buckets, context, names)
    else:
        wire = config.wire_dtype
        reducer = context.make_reducer(config.dense_backend, wire, names, scatter=scatter)
    averages = False
    if reducer and reducer.name == "nccl":
        nccl = cast("GpuReducer", reducer)
        nccl.averages = averages = context.divisor is not None and not scatter
        nccl.warm_up([context.flat.grads_P[bucket.start : bucket.stop] for bucket in buckets])
    if scatter:
        scattering = cast("ScatteringReducer | None", reducer)
        return ShardedExchange(
            context.flat, buckets, scattering, context.comm, looks=looks, rounding=rounding
        )
    exchange = DenseExchange(context.flat, buckets, reducer, looks=looks, rounding=rounding)
    if averages:
        exchange.divided_by = context.comm.size
    return exchange


def _make_few_bits(
    config: Dense,
    buckets: Sequence[Bucket],
    context: ExchangeContext,
    names: Sequence[str],
) -> FewBitSums | GpuFewBitSums:
    """Collective. By NCCL where that would carry full sums, and nodes have equally many ranks.

    Else by MPI, which also takes the parts of a divided optimiser.
    """
    from hpctrain.exchange.int4_allreduce import FewBitSums

    formats = config.wire_bits
    scatter = context.optimiser is not None and context.optimiser.sharded
    topology = context.comm.topology
    nodes = [topology.ranks_on(node) for node in range(topology.n_nodes)]
    if len(nodes) == 1:
        nodes = [(rank,) for rank in nodes[0]]
    if not (context.on_host or scatter) and len({len(ranks) for ranks in nodes}) == 1:
        reducer = context.make_reducer(config.dense_backend, "native", names, scatter=False)
        if reducer and reducer.name == "nccl":
            from hpctrain.exchange.int4_allreduce_gpu import GpuFewBitSums

            return GpuFewBitSums(formats, buckets, context, cast("GpuReducer", reducer), nodes)
        if reducer:
            reducer.close()
    return FewBitSums(formats, buckets, context, scatter=scatter)


class DenseExchange(Exchange):
    """Runs the dense exchange of one model. Collective wherever the reducer is.

    Args:
        flat: The model; its flat gradient is reduced in place.
        buckets: From `buckets_of`.
        reducer: Sums buckets over ranks; None on a single rank, where there is nothing to sum.
        looks: Whether `finish` looks for inf and NaN. On a GPU the host would wait for it.
        rounding: The reducer, where it keeps for later steps what rounding loses.
    """

    starts_early = True

    def __init__(
        self,
        flat: FlatModel,
        buckets: list[Bucket],
        reducer: DenseReducer | None,
        *,
        looks: bool = True,
        rounding: Rounding | None = None,
    ) -> None:
        self._flat, self._reducer, self._rounding = flat, reducer, rounding
        self._looks = looks or rounding is not None
        self._views = [flat.grads_P[bucket.start : bucket.stop] for bucket in buckets]
        self._ready = ReadyBuckets(flat, buckets, self._start)
        self.bucket_names = [bucket.name for bucket in buckets]
        self.algorithm = f"{reducer.name}: {reducer.algorithm}" if reducer else "none: one rank"

    @property
    def current(self) -> int:
        """The bucket that is being waited for, -1 when none."""
        return self._reducer.current if self._reducer else -1

    def arm(self, lr: float = 1.0) -> None:
        """Say that the next backward pass is the step's last. Local; `lr` is not used."""
        self._ready.arm()

    def disarm(self) -> None:
        """Take `arm` back: the next backward pass only adds to the gradient. Local."""
        self._ready.disarm()

    def finish(self) -> bool:
        """Collective. Wait for the sum; start buckets that backward did not complete.

        Returns:
            Whether the sum is finite, equal on all ranks; True where nobody looks.
        """
        self._ready.finish()
        if self._reducer is not None:
            self._reducer.finish()
        finite = not self._looks or self._is_finite()  # with rounding, this waits for a GPU
        if self._rounding is not None:
            self._rounding.end_step()
        return finite

    def apply(self, *, keep: bool, unreached: Sequence[int] = ()) -> Sequence[int]:
        """Local. Keep what rounding lost, if anything does."""
        if keep and self._rounding is not None:
            self._rounding.commit([self._flat.slices[position] for position in unreached])
        return unreached

    def scale_residual(self, factor: float) -> None:
        """Multiply the residual in place, so that a trial of wire formats goes on. Local."""
        if self._rounding is not None:
            self._rounding.residual_N.mul_(factor)

    def remember(self) -> None:
        """As `Exchange.remember`, with nothing copied. Local."""
        if self._rounding is not None:
            self._rounding.remember()

    def undo(self) -> None:
        """As `Exchange.undo`. Local."""
        if self._rounding is not None:
            self._rounding.undo()
            self._rounding.forget()

    def forget(self) -> None:
        """As `Exchange.forget`. Local."""
        if self._rounding is not None:
            self._rounding.forget()

    def state(self) -> State:
        """Local. What rounding lost and later steps send, as `undo` leaves it."""
        return super().state() if self._rounding is None else self._rounding.state()

    def load_state(self, state: State) -> None:
        """Local. Take it back."""
        if self._rounding is None:
            super().load_state(state)
        else:
            self._rounding.load_state(state)

    def tally(self) -> dict[str, float]:
        """Return the reducer's numbers of the last step, for metrics.jsonl. Local."""
        return reducer_tally(self._reducer)

    def close(self) -> None:
        """Collective. Remove the hooks and end the reducer's threads."""
        self._ready.close()
        if self._reducer is not None:
            self._reducer.close()

    def _is_finite(self) -> bool:
        """Whether the sum is."""
        return all_finite(self._flat.grads_P)

    def _start(self, index: int) -> None:
        if self._reducer is not None:
            self._reducer.start(index, self._views[index])


class ShardedExchange(DenseExchange):
    """A dense exchange that leaves each rank its part of every bucket's sum, and no more.

    With the parameters that go back after the update it moves what an all-reduce does.

    Args:
        flat, buckets, looks, rounding: As of `DenseExchange`.
        reducer: Made with `scatter`; None on a single rank, whose part is the whole.
        comm: The ranks that take part.
    """

    def __init__(
        self,
        flat: FlatModel,
        buckets: list[Bucket],
        reducer: ScatteringReducer | None,
        comm: Communicator,
        *,
        looks: bool = True,
        rounding: Rounding | None = None,
    ) -> None:
        super().__init__(flat, buckets, reducer, looks=looks, rounding=rounding)
        self._scattering, self._comm = reducer, comm
        self._params = [flat.params_P[bucket.start : bucket.stop] for bucket in buckets]
        mine = []
        for bucket in buckets:
            start, stop = shard_bounds(bucket.stop - bucket.start, comm.rank, comm.size)
            if start < stop:
                mine.append(slice(bucket.start + start, bucket.start + stop))
        self._mine = sorted(mine, key=lambda where: where.start)
        self.shard = ParameterShard(self._mine, comm)

    def spread(self) -> None:
        """Collective. Every rank's part of the updated parameters reaches all."""
        if self._scattering is not None:
            self._scattering.spread(self._params)

    def _is_finite(self) -> bool:
        """Collective. Whether every rank's part of the sum is."""
        parts = [self._flat.grads_P[where] for where in self._mine]
        sums = [part.sum() for part in parts]  # read together: a GPU is waited for once
        here = not sums or all_finite(torch.stack(sums)) or all(map(all_finite, parts))
        finite = np.array([here], np.uint8)
        self._comm.allreduce(finite, "min")
        return bool(finite[0])


def buckets_of(config: Dense, flat: FlatModel) -> list[Bucket]:
    """The model's buckets under these settings, equal on all ranks. Local."""
    sizes: Sequence[int] = [s.stop - s.start for s in flat.slices]
    on_gpu = flat.grads_P.is_cuda and config.dense_backend in ("auto", "nccl")
    default_mib = 25.0 if on_gpu else 4.0
    most_mib = default_mib if config.bucket_mib is None else config.bucket_mib
    itemsize, most = flat.grads_P.element_size(), int(most_mib * 2**20)
    return cut_large(make_buckets(flat.names, sizes, itemsize, most), itemsize, most)
