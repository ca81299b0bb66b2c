"""Dense exchange: all-reduces the gradient bucket by bucket during the backward pass, like DDP.

    grad <- sum over ranks of grad_r        (grad_r already divided by the global sample count)

`ReadyBuckets` notices when the backward pass has filled a bucket, and `DenseExchange` passes it to
a reducer (`transport/dense_reducer.py`), which sums it with Horovod, MPI or NCCL. In a ring
all-reduce, each of P ranks sends 2(P-1)/P times the gradient per step. Whether Horovod and MPI use
a ring is decided in `transport/openmpi_tuning.py`; NCCL chooses by itself.

Buckets start in an agreed order, regardless of which becomes ready first, so every rank issues the
same sequence of collectives and the sums are bitwise reproducible. A bucket whose parameters
received no gradient (an unused parameter, a rank without samples) starts in `finish` with zeros. A
parameter larger than a bucket is all-reduced in parts. No memory is needed beyond the reducer's
communication buffers.

The plain all-reduce has no state. Everything about a residual in this file serves the quantized
all-reduce of `int4_allreduce.py`, which adds its rounding errors to the next step's gradient.

Source: Sergeev and Del Balso 2018 (arXiv 1802.05799) for the Horovod ring. Overlapping backward and
communication with fixed buckets follows Li et al. 2020 (arXiv 2006.15704, section 3.2), with one
difference: buckets are never rebuilt. In a script, only their order follows the backward pass.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, TypeGuard, cast

import numpy as np
import torch

from hpctrain.errors import warn_user
from hpctrain.exchange.base import Exchange
from hpctrain.exchange.bucket_hooks import ReadyBuckets
from hpctrain.exchange.bucket_sizing import BucketSizing, Method
from hpctrain.exchange.buckets import GradientBucket, make_buckets, split_large_buckets
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.config_constraints import find_quantization_groups
from hpctrain.optimizer.param_shard import ParameterShard
from hpctrain.params.flat import FlatModel, all_finite
from hpctrain.state import State, shard_bounds
from hpctrain.transport.communicator import Communicator, DenseReducer
from hpctrain.transport.dense_reducer import horovod_step_metrics

if TYPE_CHECKING:
    from hpctrain.exchange.config import Dense
    from hpctrain.exchange.int4_allreduce import QuantizationResidual, QuantizedReducer
    from hpctrain.exchange.int4_allreduce_gpu import GpuQuantizedReducer
    from hpctrain.transport.communicator import GpuReducer, ReduceScatterReducer


def build_dense_exchange(config: Dense, context: ExchangeContext) -> DenseExchange:
    """Set up the DDP-style gradient all-reduce, with its buckets and its backend. Collective."""
    flat = context.flat
    buckets = make_dense_buckets(config, flat, context.bucket_sizing)
    names = [bucket.name for bucket in buckets]

    optimizer = context.optimiser  # None in a script, which checks for inf and NaN elsewhere
    # A sharded optimizer needs only its shard of the sum, for which a reduce-scatter suffices.
    scatter = optimizer is not None and optimizer.sharded
    # On a GPU, the check would make the host wait in every step.
    check_finite = optimizer is not None and context.on_host

    reducer: DenseReducer | None
    residual = None
    if config.wire_bits:
        # One object both sums the buckets and keeps their rounding errors.
        residual = _build_quantized_reducer(config, buckets, context, scatter=scatter)
        reducer = residual
    else:
        reducer = context.make_reducer(
            config.dense_backend, config.wire_dtype, names, scatter=scatter
        )

    averages = False
    if reducer and reducer.name == "nccl":
        nccl = cast("GpuReducer", reducer)
        # In a custom loop the sum must still be averaged, which NCCL can do within the all-reduce.
        averages = context.divisor is not None and not scatter
        nccl.averages = averages
        bucket_grads = [flat.grads_P[bucket.start : bucket.stop] for bucket in buckets]
        nccl.warm_up_connections(bucket_grads)

    if scatter:
        scattering = cast("ReduceScatterReducer | None", reducer)
        return ShardedGradExchange(flat, buckets, scattering, context.comm, check_finite, residual)
    exchange = DenseExchange(flat, buckets, reducer, check_finite, residual)
    if averages:
        exchange.divided_by = context.comm.size
    return exchange


def _build_quantized_reducer(
    config: Dense, buckets: Sequence[GradientBucket], context: ExchangeContext, *, scatter: bool
) -> QuantizedReducer | GpuQuantizedReducer:
    """Create the gradient all-reduce in 4 or 16 bits with error feedback. Collective.

    NCCL is used if it would carry an unquantized all-reduce and all nodes have equally many ranks.
    Otherwise MPI is used, which also supports the reduce-scatter of a sharded optimizer.
    """
    from hpctrain.exchange.int4_allreduce import QuantizedReducer

    formats = config.wire_bits
    names = [bucket.name for bucket in buckets]
    nodes = find_quantization_groups(context.comm)
    has_equal_nodes = len({len(ranks) for ranks in nodes}) == 1
    if has_equal_nodes and not context.on_host and not scatter:
        # Only building an unquantized reducer shows which backend these ranks get.
        reducer = context.make_reducer(config.dense_backend, "native", names, scatter=False)
        if reducer and reducer.name == "nccl":
            from hpctrain.exchange.int4_allreduce_gpu import GpuQuantizedReducer

            nccl = cast("GpuReducer", reducer)
            return GpuQuantizedReducer(formats, buckets, context, nccl, nodes, config.gpu_kernel)
        if reducer:
            reducer.close()

    if config.gpu_kernel == "triton" and context.comm.rank == 0:
        text = (
            'warning: exchange.gpu_kernel = "triton" is not used, because it needs NCCL between '
            "several GPUs, equally many ranks on all nodes, and an optimizer that is not sharded"
        )
        warn_user(text)
        logging.getLogger(__name__).info("%s", text)
    return QuantizedReducer(formats, buckets, context, scatter=scatter)


class DenseExchange(Exchange):
    """All-reduces a model's gradient buckets while the backward pass runs.

    Each method is collective if the reducer's corresponding method is.

    Args:
        flat: The model; its flat gradient is reduced in place.
        buckets: The result of `make_dense_buckets`.
        reducer: All-reduces the buckets; None on a single rank.
        check_finite: Check for inf and NaN in `finish`. On a GPU this forces a host sync.
        residual: The reducer again, if it keeps its rounding errors for later steps.
    """

    starts_early = True

    def __init__(
        self,
        flat: FlatModel,
        buckets: list[GradientBucket],
        reducer: DenseReducer | None,
        check_finite: bool = True,
        residual: QuantizationResidual | None = None,
    ) -> None:
        self._flat = flat
        self._reducer = reducer
        self._residual = residual
        # An inf or NaN that entered the residual would spoil every later step.
        self._check_finite = check_finite or residual is not None
        self._bucket_grads = [flat.grads_P[bucket.start : bucket.stop] for bucket in buckets]
        self._bucket_hooks = ReadyBuckets(
            flat, buckets, self._start_bucket_allreduce, any_order=True
        )
        self.bucket_names = [bucket.name for bucket in buckets]
        if reducer:
            self.algorithm = f"{reducer.name}: {reducer.algorithm}"
        else:
            self.algorithm = "none: one rank"

    @property
    def awaited_bucket_index(self) -> int:
        """Index of the gradient bucket whose all-reduce this rank is waiting for, or -1 if none."""
        if not self._reducer:
            return -1
        number = self._reducer.awaited_bucket_index
        if self._residual or number < 0:
            return number
        # This reducer numbers the buckets in starting order; see `_start_bucket_allreduce`.
        return self._bucket_hooks.order[number]

    def arm(self, lr: float = 1.0) -> None:
        """Make the next backward pass start the buckets' all-reduces; `lr` is unused. Local."""
        self._bucket_hooks.arm()

    def disarm(self) -> None:
        """Make the next backward pass only accumulate gradients, like DDP's `no_sync`. Local."""
        self._bucket_hooks.disarm()

    def finish(self) -> bool:
        """Start any remaining buckets, and wait for all all-reduces. Collective.

        Returns:
            True if the sum is finite or is not checked; identical on all ranks.
        """
        self._complete_sums()
        finite = True
        if self._check_finite:
            finite = self._is_reduced_grad_finite()  # may wait for the GPU
        if self._residual is not None:
            self._residual.choose_next_step_bits()
        return finite

    def finish_on_gpu(self) -> torch.Tensor:
        """Complete the all-reduces like `finish`, but without waiting for the GPU. Collective.

        This requires `has_gpu_residual(self)`. The caller continues with `apply(keep=True)`. If the
        sum contains inf or NaN, an operation on the GPU keeps the previous residual.

        Returns:
            A bool scalar on the GPU, True if the sum is finite; identical on all ranks.
        """
        assert self._residual is not None
        self._complete_sums()

        checked_N = self._flat.grads_P
        stride = self._residual.elements_per_scale
        if stride > 1:
            # In 4 bits, only a chunk's scale can be inf or NaN, and the whole chunk then decodes as
            # non-finite. Checking one element per chunk is therefore enough.
            checked_N = torch.cat([bucket[::stride] for bucket in self._bucket_grads])
        # Any inf or NaN shows in the minimum or maximum, which avoids allocating a boolean mask.
        finite = torch.stack(torch.aminmax(checked_N)).isfinite().all()
        self._residual.drop_errors_unless(finite)

        if self._residual.is_timing_formats:
            # 16 and 4 bits are being compared by the host's clock, so the host must wait.
            torch.cuda.current_stream(finite.device).synchronize()
        self._residual.choose_next_step_bits()
        return finite

    def apply(self, *, keep: bool, unreached: Sequence[int] = ()) -> Sequence[int]:
        """Keep this step's quantization error for error feedback, unless the step is skipped.

        Without quantization there is nothing to do, as the gradient already holds the sum. Local.
        """
        if keep and self._residual is not None:
            unchanged = [self._flat.slices[position] for position in unreached]
            self._residual.commit_residual(unchanged)
        return unreached

    def scale_residual(self, factor: float | torch.Tensor) -> None:
        """Multiply the stored quantization error (the error-feedback residual) by `factor`. Local.

        This works in place, so that the timing of 16 against 4 bits is not restarted.
        """
        if self._residual is not None:
            self._residual.residual_N.mul_(factor)

    def replace_residual(self, state: State) -> None:
        if self._residual is not None:
            self._residual.copy_residual_from(state.tensors["residual"].tensor)

    def take_residual_snapshot(self) -> None:
        """Snapshot the stored quantization error, for `roll_back_residual`. Local.

        Nothing is copied.
        """
        if self._residual is not None:
            self._residual.take_residual_snapshot()

    def roll_back_residual(self) -> None:
        """Roll the stored quantization error back to its snapshot. Local.

        The snapshot is then dropped.
        """
        if self._residual is not None:
            self._residual.roll_back_residual()
            self._residual.drop_residual_snapshot()

    def drop_residual_snapshot(self) -> None:
        """Drop the rollback snapshot of the stored quantization error, if there is one. Local."""
        if self._residual is not None:
            self._residual.drop_residual_snapshot()

    def state(self) -> State:
        """Return the quantization error that error feedback has stored, for a checkpoint. Local.

        If there is a rollback snapshot, its value is returned.
        """
        if self._residual is None:
            return super().state()
        return self._residual.state()

    def load_state(self, state: State) -> None:
        """Restore the quantization residual from a checkpoint, if there is one. Local."""
        if self._residual is None:
            super().load_state(state)
        else:
            self._residual.load_state(state)

    def metrics_to_log(self) -> dict[str, float]:
        """Return the all-reduce backend's metrics of the last step, for metrics.jsonl. Local."""
        return horovod_step_metrics(self._reducer)

    def remove_hooks(self) -> None:
        self._bucket_hooks.close()

    def close(self) -> None:
        """Remove the gradient hooks and stop the reducer's threads. Collective."""
        self._bucket_hooks.close()
        if self._reducer is not None:
            self._reducer.close()

    def _complete_sums(self) -> None:
        """Start the buckets that the backward pass did not start, and wait for all sums."""
        self._bucket_hooks.finish()
        if self._reducer is not None:
            self._reducer.wait_for_all_buckets()

    def _is_reduced_grad_finite(self) -> bool:
        """Return True if the all-reduced gradient contains no inf or NaN."""
        return all_finite(self._flat.grads_P)

    def _start_bucket_allreduce(self, index: int) -> None:
        """Hand a bucket to the reducer; `ReadyBuckets` calls this during the backward pass."""
        if self._reducer is None:  # a single rank's gradient is the sum already
            return
        if self._residual:
            # The reducer must find this bucket's part of the residual.
            number = index
        else:
            # Other reducers number the buckets in the order in which they start in this step.
            number = self._bucket_hooks.n_started
        self._reducer.start_bucket_reduce(number, self._bucket_grads[index])


def has_gpu_residual(exchange: Exchange) -> TypeGuard[DenseExchange]:
    """Return True for a quantized all-reduce over NCCL, which needs no value on the host. Local."""
    if not isinstance(exchange, DenseExchange):
        return False
    residual = exchange._residual
    return residual is not None and residual.residual_N.is_cuda


class ShardedGradExchange(DenseExchange):
    """Reduce-scatters each gradient bucket for a sharded optimizer (ZeRO stage 1).

    Together with the all-gather of the updated parameters, it sends as many bytes as an all-reduce.

    Args:
        flat, buckets, check_finite, residual: See `DenseExchange`.
        reducer: A reducer created with `scatter`; None on a single rank, which owns everything.
        comm: The participating ranks.
    """

    def __init__(
        self,
        flat: FlatModel,
        buckets: list[GradientBucket],
        reducer: ReduceScatterReducer | None,
        comm: Communicator,
        check_finite: bool,
        residual: QuantizationResidual | None,
    ) -> None:
        super().__init__(flat, buckets, reducer, check_finite, residual)
        self._scatter_reducer = reducer
        self._comm = comm
        self._params = [flat.params_P[bucket.start : bucket.stop] for bucket in buckets]

        # Each bucket is scattered on its own, so a rank's shard has one slice of every bucket.
        local = []
        for bucket in buckets:
            start, stop = shard_bounds(bucket.stop - bucket.start, comm.rank, comm.size)
            if start < stop:  # a bucket may have fewer elements than there are ranks
                local.append(slice(bucket.start + start, bucket.start + stop))
        self._local_slices = sorted(local, key=lambda region: region.start)
        self.shard = ParameterShard(self._local_slices, comm)

    def all_gather_parameters(self) -> None:
        """All-gather every rank's shard of the updated parameters. Collective."""
        if self._scatter_reducer is not None:
            self._scatter_reducer.all_gather(self._params)

    def _is_reduced_grad_finite(self) -> bool:
        """Return True if every rank's shard of the summed gradient is finite. Collective."""
        parts = [self._flat.grads_P[region] for region in self._local_slices]
        sums = [part.sum() for part in parts]  # read together, in one host sync
        if not sums or all_finite(torch.stack(sums)):
            local_finite = True
        else:
            # A sum of finite elements may have overflowed.
            local_finite = all(all_finite(part) for part in parts)
        finite = np.array([local_finite], np.uint8)
        self._comm.allreduce(finite, "min")  # a logical AND over the ranks
        return bool(finite[0])


def make_dense_buckets(
    config: Dense, flat: FlatModel, sizing: BucketSizing
) -> list[GradientBucket]:
    """Split the model's gradient into buckets for a DDP-style all-reduce. Local.

    The result is identical on all ranks.
    """
    sizes = [where.stop - where.start for where in flat.slices]
    if config.dense_backend not in ("auto", "nccl"):  # the host does the work
        sizing = replace(sizing, on_gpu=False)
    method: Method = "quantized" if config.wire_bits else "dense"
    limit = sizing.limit_bytes(method, flat.grads_P, config.bucket_mib)
    itemsize = flat.grads_P.element_size()
    buckets = make_buckets(flat.names, sizes, itemsize, limit)
    return split_large_buckets(buckets, itemsize, limit)
