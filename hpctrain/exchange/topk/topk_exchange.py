"""`TopkExchange`: runs one step of top-k sparsification, from backward hooks to the update.

`arm` chooses k before the backward pass. Each bucket then passes four stages:

    1. sum in the node    `NodeSum`             shared memory, Horovod or NCCL
    2. select             `AnyErrorFeedback`    one pass on a CPU, or on the GPU
    3. exchange           `SparseCollective`    the messages between the nodes
    4. apply              `UpdateWriter`        to the weights, the gradient or the optimizer

The first three form a task, `_sum_buckets`. It starts during the backward pass, unless clipping
needs the whole gradient, and `finish` waits for it. The buckets that start after the backward pass
share one task and its messages (`BucketBundles`). `apply` runs the last stage.

With Adam on many nodes, `NodeDefaults` chooses the density and the formats, and a dense start takes
the place of the stages 2 and 3 in the first steps. After them, `LowRankPart` takes its part out of
each gradient before stage 1, and the part's sum is added after stage 4.

With groups of nodes, as in configs/full.toml, the collective is `SliceLeaderCollective`. Otherwise
it is one of `gradient_shards.KINDS`. GPUs have their own versions of all of them.

The formulas, and the terms sender, bucket and shard, are in this package's `__init__.py`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Mapping, Sequence
from functools import cached_property
from itertools import chain
from typing import TYPE_CHECKING, cast

import numpy as np
import torch

from hpctrain.compress.int4.codec import Codec
from hpctrain.compress.int4.fused import choose_int4_codec
from hpctrain.compress.topk.accumulator_terms import BorrowedGradient
from hpctrain.compress.topk.error_feedback import ErrorFeedback
from hpctrain.compress.topk.factored_matrix import FactoredMatrix
from hpctrain.compress.topk.sparse_vector import SparseVector
from hpctrain.errors import ConfigError
from hpctrain.exchange.base import Exchange
from hpctrain.exchange.bucket_hooks import ReadyBuckets
from hpctrain.exchange.bucket_pipeline import MIN_THREADED_PARAMS, BucketPipeline, BucketTask
from hpctrain.exchange.buckets import GradientBucket, make_topk_buckets
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.senders import Senders
from hpctrain.exchange.topk.adam_bookkeeping import AdamBookkeeping
from hpctrain.exchange.topk.adam_rule import as_matrix_shape
from hpctrain.exchange.topk.bucket_bundles import BucketBundles
from hpctrain.exchange.topk.convergence_monitor import exchange_and_measure_error
from hpctrain.exchange.topk.cpu_shards import CpuShards
from hpctrain.exchange.topk.dense_start import allreduce_in_4_bits
from hpctrain.exchange.topk.dense_sums_gpu import GpuDenseSums, make_gpu_dense_sums
from hpctrain.exchange.topk.gpu_shards import GpuShards
from hpctrain.exchange.topk.gradient_route import choose_route
from hpctrain.exchange.topk.gradient_shards import BucketMode, GradientShards, OwnShard
from hpctrain.exchange.topk.group_routing import GroupRouting
from hpctrain.exchange.topk.low_rank import LowRankPart
from hpctrain.exchange.topk.node_defaults import NodeDefaults
from hpctrain.exchange.topk.node_sum import HorovodSum, NcclSum, NodeSum, SharedMemorySum
from hpctrain.exchange.topk.shard_state import pack_state, scale_state, unpack_state
from hpctrain.exchange.topk.sparse_collective import CombinedHeader, ShardStep
from hpctrain.exchange.topk.sparse_or_dense_choice import SparseOrDenseSelector, TunerFactory
from hpctrain.exchange.topk.start_schedule import StartSchedule
from hpctrain.exchange.topk.update_writer import CpuUpdateWriter, GpuUpdateWriter, UpdateWriter
from hpctrain.exchange.topk.weight_shift import WeightShift
from hpctrain.optimizer import AdamW
from hpctrain.state import Counter, State
from hpctrain.transport.bundled_transfers import run_together
from hpctrain.transport.pinned_memory import AsyncHostCopy
from hpctrain.transport.routes import Route, plan_flat_route, plan_leader_route

if TYPE_CHECKING:
    from hpctrain.exchange.config import TopkSettings

_NORM_EVERY_STEPS = 10
"""Interval in steps between two residual norms in metrics.jsonl."""
_XI_NOT_MEASURED = (0.0, 0.0)
"""Stands in for the squared numerator and denominator of xi (`convergence_monitor.py`)."""
_Snapshot = tuple[int, Mapping[str, Counter], State]
"""What a rollback restores: the step number, the bucket policy's counters, and the bases."""


class TopkExchange(Exchange):
    """Sums gradients across ranks, sending only their largest elements (top-k sparsification).

    The other elements are kept in a residual, and added to later gradients (error feedback).

    Construction is collective, and moves the model's gradients into the node's shared memory.

    Args:
        config: The [exchange] section.
        context: The model, the ranks and the optimizer settings.
        build_tuner: Required with `config.tune`.

    Raises:
        ConfigError: the model is not float32.
    """

    always_has_residual = True

    def __init__(
        self,
        config: TopkSettings,
        context: ExchangeContext,
        build_tuner: TunerFactory | None = None,
    ) -> None:
        self._requested_backend = config.dense_backend
        config = config.for_device(on_cpu=context.on_host)
        flat = context.flat
        if flat.grads_P.dtype != torch.float32:
            raise ConfigError(
                f"top-k sends float32 gradients; the model is {flat.grads_P.dtype}. Convert it "
                "to float32, or use a dense exchange"
            )
        self.gives = config.gives
        self._config = config
        self._flat = flat
        self._comm = context.comm
        self._divisor = context.divisor
        self._buckets = _make_buckets(config, context)
        self.bucket_names = [bucket.name for bucket in self._buckets]

        # Set up the dense sum within a node. On GPUs, it requires NCCL.
        self._gpu_sums = make_gpu_dense_sums(config, context, self._buckets)
        can_sum_in_node = context.on_host or self._gpu_sums is not None
        self._senders = Senders(context.comm, by_node=config.hierarchy and can_sum_in_node)

        self._routing = GroupRouting(config, context, self._senders)
        leaders = self._routing.leaders

        # Set up top-k selection. A single sender sends nothing, so it does not select.
        arguments = (config, context, self._buckets, self._senders, leaders)
        self._shards: GradientShards
        if context.on_host:
            self._shards = CpuShards(*arguments)
        else:
            self._shards = GpuShards(*arguments, self._gpu_sums)
        self._policy = SparseOrDenseSelector(config, self._shards, build_tuner)
        shards = chain.from_iterable(self._shards.by_bucket)
        self.selects = any(shard.sparse for shard in shards)
        """False if every step is dense, as on a single node."""
        self.kernel = self._shards.selector.kernel

        self.route = choose_route(config, context, self._senders, selects=self.selects)

        self._node_sum = self._make_node_sum(context)
        self._connect_to_backward(context)
        self._writer: UpdateWriter
        if context.on_host:
            self._writer = CpuUpdateWriter(flat, self.route, self.kernel, self._borrowed)
        else:
            self._writer = GpuUpdateWriter(flat, self.route, self._gpu_sums)

        self._fingerprint: dict[str, Counter] = {
            "gives": self.gives,
            "layout": ",".join(flat.names),
        }
        """Counters that identify the settings with which a checkpointed state was saved."""
        self._adam = AdamBookkeeping(flat, context.comm)
        self._defaults = context.node_defaults or NodeDefaults(shapes=flat.shapes)
        self._job_senders = self._senders.count_in_largest_replica(context.scopes, config.scope)
        self._int4: Codec | None = None
        if self.selects and not context.on_host:
            self._int4 = choose_int4_codec(self._comm, flat.device, flat.n_params)
        self._low_rank: LowRankPart | None = None
        self.low_rank_parts: dict[int, FactoredMatrix] = {}
        """The last step's parts that the optimizer must add to a sparse `summed_gradient`."""
        self._shift: WeightShift | None = None
        if self.gives == "update" and isinstance(context.optimiser, AdamW):
            self._take_over_adamw(context.optimiser)

        self._step = 0
        """The number of exchanges, of which a script's optimizer step may have several."""
        self._start = StartSchedule()
        self._armed = False
        self._lr = math.nan
        self._clip_factor = 1.0
        self._exposed_s = 0.0
        """Seconds of this step's communication that the backward pass did not hide."""
        self._metrics: dict[str, float] = {}
        self._rollback: _Snapshot | None = None
        self._use_chosen_settings()

    def _take_over_adamw(self, optimizer: AdamW) -> None:
        """Prepare to apply AdamW before the selection, for gives = "update". Local."""
        self._fingerprint["optimiser"] = optimizer.kind
        self._writer.weight_decay = optimizer.weight_decay
        if self._config.feedback and self._senders.count > 1:  # only then is there a residual
            self._shift = WeightShift(self._flat, self._shards)

    def _make_node_sum(self, context: ExchangeContext) -> NodeSum:
        """Connect the backend that sums inside a node. Collective."""
        if self._gpu_sums:
            return NcclSum(self._flat, self._buckets, self._gpu_sums)
        if self._config.dense_backend == "horovod":
            node = self._senders.intra_comm
            reducer = context.make_reducer("horovod", "native", self.bucket_names, comm=node)
            if reducer:  # a single rank gets none
                return HorovodSum(self._flat, self._buckets, reducer)
        return SharedMemorySum(self._flat, self._buckets, self._shards.memory)

    def _connect_to_backward(self, context: ExchangeContext) -> None:
        """Set up how gradients arrive, and how their communication overlaps backward. Local."""
        flat = context.flat
        is_large = flat.n_params >= MIN_THREADED_PARAMS
        self._pipeline = BucketPipeline(
            threaded=is_large and context.comm.any_thread,
            device=flat.grads_P.device,
            stream=self._gpu_sums.stream if self._gpu_sums else None,
        )
        # Horovod needs the index order. A node of one rank has no Horovod, but must follow it too.
        any_order = (
            self._config.dense_backend != "horovod" or self._senders.count == self._comm.size
        )
        self._bucket_hooks = ReadyBuckets(
            flat, self._buckets, self._on_bucket_ready, any_order=any_order
        )
        self._deferred: list[int] = []
        """The ready buckets whose own tasks start in `finish`."""
        self._bucket_of = {p: bucket.index for bucket in self._buckets for p in bucket.parameters}
        self._borrowed: dict[int, torch.Tensor] = {}
        """The gradients that `borrow_gradient` has taken in this step, by the parameter's index."""
        self._borrowed_scale = 1.0
        self._cpu_feedback = {
            bucket: own.feedback
            for bucket, own in self._shards.own.items()
            if isinstance(own.feedback, ErrorFeedback)
        }
        self._clips = self._shards.clip_norm is not None
        # No overlap if clipping needs the full gradient, or if decay would read shifted weights.
        reads_shifted_weights = context.may_perturb_parameters and self.gives == "update"
        self.starts_early = not (self._clips or reads_shifted_weights)

        has_small = self._config.comes_last(flat.shapes[-1])
        small_bucket = self._buckets[-1].index if has_small and not self._gpu_sums else None
        self._bundles = BucketBundles(
            self._senders,
            self._routing.leaders,
            self._shards.kind,
            small_bucket,
            overlaps=self.starts_early and is_large,
        )

    @property
    def awaited_bucket_index(self) -> int:
        return max(self._pipeline.awaited_bucket_index, self._node_sum.awaited_bucket_index)

    def summed_gradient(self, position: int) -> torch.Tensor | SparseVector:
        """Return a parameter's gradient after `apply`: (N,), or as coalesced entries. Local."""
        return self._writer.summed_gradient(position)

    def overdue_shares(self, position: int, beta: float) -> np.ndarray | None:
        """Return `AdamRule.overdue_shares` of a sparse gradient; None without that rule. Local."""
        if self.adam_rule and self._flat.shapes[position].numel():
            return self.adam_rule.overdue_shares(position, beta)
        return None

    def enable_adam_rule(self, positions: Collection[int]) -> None:
        without_adam = self._adam.enable(self._config, positions)
        self.parameter_without_adam = without_adam if self.selects else ""
        if self._adam.rule:
            self._defaults.choose(self._config, self._job_senders)
        self._use_chosen_settings()

    def _use_chosen_settings(self) -> None:
        """Adapt all stages to the rule for Adam and to the run's `NodeDefaults`. Local."""
        self.adam_rule = self._adam.rule
        self._chosen = self._defaults.chosen
        """The choice that is in effect."""
        self._chosen_config = config = self._defaults.apply_to(self._config)
        self._low_rank = self._make_low_rank_part(config)
        self._adam.use_settings(config, has_low_rank_part=self._low_rank is not None)
        self._shards.use_settings(config, self._adam.weights)
        self._policy.counts.restore_tuned_counts({})  # the next step sets each k again
        self.algorithm = self._describe_algorithm()

    def _make_low_rank_part(self, config: TopkSettings) -> LowRankPart | None:
        """Return the low-rank part, or None if no matrix has one. Local."""
        if not config.low_rank:
            return None
        shapes = {
            position: as_matrix_shape(self._flat, position)
            for position, shape in enumerate(self._flat.shapes)
            if shape.numel() and not config.comes_last(shape)
        }
        part = LowRankPart(shapes, config.low_rank, self._flat.grads_P.device, self.kernel)
        return part if part.places else None

    @property
    def _active_part(self) -> LowRankPart | None:
        """The low-rank part, unless this step is dense."""
        return self._low_rank if self._bundles.has_factors else None

    def note_progress(self, done: int, total: int) -> None:
        share = self._chosen_config.dense_share
        if share and self._steps_after_start() < 0:
            steps = self._count_optimizer_steps() + (self._count_pending_passes() > 0)
            self._start.note_progress(steps, done, allowance=round(share * total))

    def _count_pending_passes(self) -> int:
        """Return the exchanges that a script has made for its current optimizer step."""
        return self._step - self._rollback[0] if self._rollback else 0

    def _count_optimizer_steps(self) -> int:
        """Return the optimizer steps before the current one, however a script accumulates."""
        if self._start.extra_passes is None:
            return self._step
        return self._step - self._count_pending_passes() - self._start.extra_passes

    def _steps_after_start(self) -> int:
        """Return the optimizer steps since the dense start has ended; negative until then."""
        length = self._start.end or self._chosen_config.dense_steps or 0
        return self._count_optimizer_steps() - length

    def shift_parameters(self) -> None:
        if self._shift:
            self._shift.shift()

    def restore_shifted_parameters(self) -> None:
        if self._shift:
            self._shift.restore()

    def arm(self, lr: float = 1.0) -> None:
        """Make the next backward pass start the top-k communication of gradient buckets. Local.

        This also chooses how many elements each bucket sends in this step.
        """
        # If the result is a gradient, the optimizer applies the learning rate afterward.
        self._lr = lr if self.gives == "update" else 1.0
        if self._chosen is not self._defaults.chosen:  # a script has revealed its length
            self._use_chosen_settings()
        self._policy.choose_k_and_modes(self._step, is_in_start=self._steps_after_start() < 0)
        self._pipeline.sequential = self._policy.is_timing_buckets
        self._bundles.begin_step(
            self._policy.is_dense,
            is_timed=self._pipeline.sequential,
            wants_factors=self._low_rank is not None,
        )
        self._armed = True
        if self.starts_early:
            self._bucket_hooks.arm()

    def disarm(self) -> None:
        self._armed = False
        self._bucket_hooks.disarm()

    def borrow_gradient(self, position: int, gradient_N: torch.Tensor, scale: float) -> bool:
        if self.route.source == "vector" or self._policy.is_dense[self._bucket_of[position]]:
            return False
        self._borrowed[position] = gradient_N
        self._borrowed_scale = scale
        return True

    def finish(self) -> bool:
        if not self._armed:
            raise RuntimeError("finish() needs this step's learning rate; call arm(lr) first")
        self._armed = False
        began = time.perf_counter()
        self._bucket_hooks.finish()
        self._start_deferred_buckets()
        self._pipeline.finish()
        self._node_sum.end_step()
        # Each rank has received only its own shards, and will read the others in shared memory.
        self._shards.memory.fence()
        self._exposed_s = time.perf_counter() - began
        self._senders.report_bytes_sent(self._comm.ledger, self._exposed_s)
        self._stats = self._shards.read_combined_stats()
        part = self._active_part
        return self._stats.finite and (part is None or part.is_finite)

    def apply(self, *, keep: bool, unreached: Sequence[int] = ()) -> Sequence[int]:
        """Apply the summed top-k elements to the weights or the gradient. Collective.

        The unsent elements become the error-feedback residual. Without `keep`, the step is
        discarded.

        The sent values of unused parameters still contained weight decay and momentum, so these
        parameters and their residuals are restored.
        """
        unused = [self._flat.slices[position] for position in unreached]
        if keep:
            self._commit_residuals(unused)
            self._shards.increment_adam_step_counts(unreached)
            modes = [self._policy.mode(bucket.index) for bucket in self._buckets]
            buckets = zip(self._buckets, self._shards.by_bucket, modes, strict=True)
            apply_s = self._writer.write_step(buckets, self._step, self._lr, unused)
            if self.adam_rule:
                densities = self._policy.densities(self._buckets) if self.selects else {}
                sparse_steps = max(self._steps_after_start(), 0)
                self._adam.record_step(self._step, self.summed_gradient, densities, sparse_steps)
            self._record_metrics(modes)
            self._policy.retune_k_and_modes(
                proposed_k=self._stats.proposed_k,
                exposed_s=self._exposed_s,
                exchange_s=self._pipeline.task_seconds,
                apply_s=apply_s,
            )
        else:
            self._discard_step()
        if self._policy.sums_use_gradient_memory or self._gpu_sums:
            # Another rank may still be reading results from memory that the next step overwrites.
            self._shards.memory.fence()
        if keep:  # only after the fence, for the same reason
            self._add_low_rank_parts()
        self._borrowed.clear()
        self._defaults.has_begun = True
        self._step += 1
        return unreached

    def scale_residual(self, factor: float) -> None:
        if self.adam_rule:
            self.adam_rule.scale_last_sum(factor)
        if self._rollback or self._flat.device.type != "cpu":
            super().scale_residual(factor)
        else:  # a copy of the whole state would raise a CPU's peak memory
            scale_state(self._shards, factor, norm_tracked=_step_tracks_norm(self._step - 1))

    def replace_residual(self, state: State) -> None:
        unpack_state(self._shards, state, norm_tracked=_step_tracks_norm(self._step - 1))

    def take_residual_snapshot(self) -> None:
        """Snapshot top-k's error-feedback state, for `roll_back_residual`. Local.

        The snapshot covers the residuals, the step number and the tuned k, and copies no vector.
        """
        if self._rollback is None:
            self._rollback = self._make_snapshot()
            self._adam.take_snapshot(self._step)
            for part in self._shards.iter_objects_with_residual():
                part.take_residual_snapshot()

    def _make_snapshot(self) -> _Snapshot:
        bases = self._low_rank.state() if self._low_rank else State()
        return self._step, self._policy.k_and_modes_for_checkpoint(), bases

    def roll_back_residual(self) -> None:
        if self._rollback is None:
            return
        self._step, counters, bases = self._rollback
        self._policy.counts.restore_tuned_counts(counters)  # the measured times are kept
        for part in self._shards.iter_objects_with_residual():
            part.roll_back_residual()
        self._adam.roll_back()
        if self._low_rank:
            self._low_rank.load_state(bases)
        self.drop_residual_snapshot()
        if self._armed:  # choose k again for the restored step number
            self.arm(self._lr)

    def drop_residual_snapshot(self) -> None:
        if self._start.extra_passes is not None:
            self._start.extra_passes += max(self._count_pending_passes() - 1, 0)
        self._rollback = None
        self._adam.drop_snapshot()
        for part in self._shards.iter_objects_with_residual():
            part.drop_residual_snapshot()
        # `attach` arms before it knows that the optimizer steps, which may end the dense start.
        if self._armed and self._policy.is_in_start and self._steps_after_start() >= 0:
            self.arm(self._lr)

    def metrics_to_log(self) -> dict[str, float]:
        return self._metrics

    def remove_hooks(self) -> None:
        self._bucket_hooks.close()

    def close(self) -> None:
        """Remove the hooks, stop the background thread, and free shared memory. Collective."""
        self._bucket_hooks.close()
        self._pipeline.close()
        self._node_sum.close()
        self._cpu_feedback.clear()  # it holds views of the shared memory
        self._shards.close()

    def state(self) -> State:
        """Return top-k's error-feedback residuals and optimizer moments for a checkpoint.

        If there is a rollback snapshot, they are returned as a rollback would leave them.
        """
        step, tuning, bases = self._rollback or self._make_snapshot()
        counters: dict[str, Counter] = {**tuning, "step": step, **self._fingerprint}
        adam = self._adam.state()
        counters |= adam.counters | self._defaults.counters | self._routing.counters
        counters |= self._start.counters
        return State(pack_state(self._shards) | adam.tensors | bases.tensors, counters)

    def load_state(self, state: State) -> None:
        """Restore top-k's error-feedback residuals and optimizer moments from a checkpoint. Local.

        Each bucket's tuned k, and its choice of top-k or dense all-reduce, are restored too.

        Raises:
            ConfigError: the state was saved by another exchange or with another parameter order.
        """
        labels = {
            "gives": "exchange.gives",
            "layout": "the order of the parameters",
            "optimiser": "the optimizer that top-k applies",
        }
        for name, label in labels.items():
            saved = state.counters.get(name)
            value = self._fingerprint.get(name)
            if saved != value:
                raise ConfigError(
                    f"the checkpoint holds no residuals for this exchange: {label} is {saved} in "
                    f"the checkpoint and {value} in this run. Resume with the [exchange], "
                    "[optimizer] and [model] tables the run was started with"
                )
        self._routing.warn_if_regrouped(state)
        self.drop_residual_snapshot()
        self._step = int(state.counters["step"] or 0)
        self._start = StartSchedule.from_counters(state.counters)
        unpack_state(self._shards, state, norm_tracked=_step_tracks_norm(self._step - 1))
        self._defaults.load_counters(state.counters)
        self._adam.keep_rule_of(state)
        if self._chosen is not self._defaults.chosen or self.adam_rule is not self._adam.rule:
            self._use_chosen_settings()
        self._adam.load_state(state)
        if self._low_rank:
            self._low_rank.load_state(state)
        self._policy.restore_k_and_modes(state.counters)

    def _on_bucket_ready(self, bucket: int) -> None:
        """Start communicating a gradient bucket, once backward has computed all its gradients."""
        self._adam.observe_gradients(self._step, self._buckets[bucket].parameters, self._borrowed)
        if part := self._active_part:
            for position in self._buckets[bucket].parameters:
                if position in part.places:
                    self._take_low_rank_part(part, position)
        is_timed = self._pipeline.sequential
        self._node_sum.start(bucket, is_timed=is_timed)
        if feedback := self._cpu_feedback.get(bucket):
            # An unused parameter keeps its old residual, but its bucket starts only in `finish`.
            overwrites = self.route.overwrites_residual and self._bucket_hooks.armed
            feedback.receive_gradient(self._locate_gradient(bucket), overwrites_residual=overwrites)
        if self._bundles.take(bucket):
            return
        if self._clips:
            # The clipping factor depends on the buckets that are still to come.
            self._deferred.append(bucket)
        elif self._gpu_sums and self._policy.mode(bucket) == "dense" and not is_timed:
            self._start_dense_gpu_bucket(self._gpu_sums, bucket)
        else:
            self._pipeline.start(bucket, self._sum_buckets([bucket]))

    def _take_low_rank_part(self, part: LowRankPart, position: int) -> None:
        """Take the low-rank part out of this rank's gradient of a parameter. Local."""
        if (borrowed_N := self._borrowed.get(position)) is not None:
            part.take_from(position, borrowed_N, borrowed_N, self._borrowed_scale)
            return
        region = self._flat.slices[position]
        parameter = self._flat.parameters[position]
        ((_, gradient_N),) = self._flat.gradient_parts(region.start, region.stop)
        rest_N = gradient_N
        gradients = self._flat.autograd_gradients
        if gradients and gradients.is_read_in_place(parameter):
            # Autograd's tensor may share its memory with one that the backward pass still needs.
            rest_N = torch.empty_like(gradient_N)
            parameter.grad = rest_N.as_strided(parameter.shape, parameter.stride())
        part.take_from(position, gradient_N, rest_N, scale=1.0)

    def _add_low_rank_parts(self) -> None:
        """Add the part of the summed gradient to top-k's sum, or leave that to AdamW. Local."""
        self.low_rank_parts = {}
        if not (part := self._active_part):
            return
        for position, matrix in part.apply().items():
            is_sparse = isinstance(self.summed_gradient(position), SparseVector)
            if is_sparse and self.route.target == "entries":
                self.low_rank_parts[position] = matrix
            else:
                gradient_N = self._writer.dense_gradient(position)
                matrix.add_to(gradient_N, gradient_N)

    def _start_dense_gpu_bucket(self, sums: GpuDenseSums, bucket: int) -> None:
        """Launch a bucket's NCCL all-reduce from this thread, or else defer it to `finish`."""
        if self._divisor is not None:
            # The divisor cannot be awaited here: a rank without a loss contributes to it only after
            # the other ranks have finished their backward pass.
            self._deferred.append(bucket)
            return
        task = self._sum_buckets([bucket])
        with sums.use_side_stream():
            first_handle = next(task)  # runs the task until it has launched the all-reduce
            self._pipeline.start(bucket, chain([first_handle], task))

    def _start_deferred_buckets(self) -> None:
        """Start the buckets that had to wait for the end of the backward pass. Collective."""
        self._node_sum.end_backward(needs_all=self._clips)
        self._clip_factor = self._shards.compute_clip_factor()
        if bundle := self._bundles.last:
            self._pipeline.start(bundle[0], self._sum_buckets(bundle), after_backward=True)
        for bucket in self._deferred:
            self._pipeline.start(bucket, self._sum_buckets([bucket]), after_backward=True)
        self._deferred.clear()

    def _sum_buckets(self, buckets: Sequence[int]) -> BucketTask:
        """Add error feedback to gradient buckets, and sum them or their top k. Collective.

        This is a generator, which yields the non-blocking requests that it must wait for.
        """
        divisor = 1
        if self._divisor is not None:  # a custom loop has not averaged its gradient yet
            divisor = yield from self._divisor()
        lr = self._lr
        is_power_of_two = (divisor & (divisor - 1)) == 0
        if is_power_of_two:  # dividing the learning rate is then exact, and saves a pass
            lr /= divisor
            divisor = 1
        yield from self._node_sum.complete(buckets, divisor)

        tasks: list[BucketTask] = []
        if (part := self._active_part) and buckets is self._bundles.last:
            route = self._bundles.factor_route
            tasks.append(part.sum_factors(self._senders, route, scale=lr / divisor))
        for bucket in buckets:
            own = self._shards.own.get(bucket)  # None if this node has more ranks than shards
            if own:
                self._begin_selection(bucket, own, lr)
            mode = self._policy.mode(bucket)
            if self._gpu_sums and mode == "dense":
                tasks.append(self._all_reduce_on_gpu(self._gpu_sums, bucket))
            elif own and mode == "quantized":
                tasks.append(self._all_reduce_quantized(bucket, own))
            elif own:
                tasks.append(self._exchange_shard(bucket, own))
        yield from run_together(tasks, tag=buckets[0])
        for bucket in buckets:
            if feedback := self._cpu_feedback.get(bucket):
                feedback.receive_gradient(None)  # the backward pass can reuse that memory

    def _all_reduce_on_gpu(self, sums: GpuDenseSums, bucket: int) -> BucketTask:
        """Replace a bucket's gradient by the sum of all senders' accumulators. Collective."""
        shards = cast("GpuShards", self._shards)
        gradient_N = self._node_sum.gradient(bucket)
        if shards.own:
            shards.write_dense_update(bucket)
        sums.all_reduce_shards(gradient_N)
        # Any inf or NaN shows in the sum, so only one number has to reach the host.
        total = AsyncHostCopy(gradient_N.sum())
        yield total
        if shards.own:
            header = CombinedHeader(finite=math.isfinite(total.wait_and_get_tensor()))
            shards.write_shard_stats(bucket, header, _XI_NOT_MEASURED)

    @cached_property
    def _flat_owner_route(self) -> Route:
        """The dense start's hops without leaders. Buckets share messages only on the same hops."""
        return plan_flat_route(self._senders.phase_comms, gathers=False)

    def _all_reduce_quantized(self, bucket: int, own: OwnShard) -> BucketTask:
        """Sum this rank's whole shard of a bucket over the senders in 4 bits. Collective."""
        if self._int4 is None:  # on CPUs, a run that resumes after its start loads no codec
            flat = self._flat
            self._int4 = choose_int4_codec(
                self._comm, flat.device, flat.n_params, self._config.kernel
            )
        leaders = self._routing.leaders
        if leaders and leaders.routes:
            route = plan_leader_route(leaders.routes, gathers=False)
        else:
            route = self._flat_owner_route
        if self.route.source == "autograd" and (gradients := self._flat.autograd_gradients):
            gradients.occupies_vector = True  # the sum is decoded there
        acc_N = own.feedback.device_accumulator()
        sum_N = self._shards.dense_sum(own.shard)
        finite = yield from allreduce_in_4_bits(route, self._int4, acc_N, sum_N)
        header = CombinedHeader(finite, residual_sq=math.nan)  # no message carries the norms
        self._shards.write_shard_stats(bucket, header, _XI_NOT_MEASURED)

    def _begin_selection(self, bucket: int, own: OwnShard, lr: float) -> None:
        """Begin the step of this rank's error feedback for a bucket. Local."""
        shard, feedback = own
        feedback.begin_step(lr, self._clip_factor, track_norm=_step_tracks_norm(self._step))
        selects = not self._policy.is_dense[bucket]
        feedback.weights = self._adam.weights(shard.layout) if selects else None
        feedback.decay = self._adam.residual_decay(self._step) if selects else 1.0

    def _locate_gradient(self, bucket: int) -> BorrowedGradient | None:
        """Return a bucket's gradient, if it is outside the flat vector. Local."""
        if self.route.source == "vector":
            return None
        region = self._buckets[bucket]
        if region.parameters[0] in self._borrowed:
            slices = self._flat.slices
            parts = [(slices[i].start, self._borrowed[i]) for i in sorted(region.parameters)]
        elif self._flat.autograd_gradients:
            parts = self._flat.gradient_parts(region.start, region.stop)
            self._flat.release_gradients(region.parameters)
        else:
            return None
        arrays = {start - region.start: part_N.numpy() for start, part_N in parts}
        return BorrowedGradient(arrays, self._borrowed_scale)

    def _exchange_shard(self, bucket: int, own: OwnShard) -> BucketTask:
        """Sum this rank's shard of a bucket over the senders, through MPI. Collective."""
        shard, feedback = own
        dense_comm = self._senders.phase_comms[-1]

        if self._policy.is_dense[bucket] or shard.sparse is None:
            yield from feedback.prefetch_full_accumulator()
            route = self._bundles.dense_route(bucket)
            header = yield from shard.dense_allreduce(feedback, dense_comm, route)
            self._shards.write_shard_stats(bucket, header, _XI_NOT_MEASURED)
            return

        step = self._step
        selector = self._shards.selector
        proposed_k = 0
        if self._config.tune:
            proposed_k = yield from self._policy.counts.propose_topk_count(feedback)
        current = ShardStep(step, bucket, feedback, selector, proposed_k, self._bundles.phases)
        exchange = shard.sparse.exchange(current)
        xi_every = self._config.xi_every
        if xi_every and step % xi_every == 0:
            header, *xi_squares = yield from exchange_and_measure_error(
                exchange, shard, feedback, selector, dense_comm, step, bucket
            )
            self._shards.write_shard_stats(bucket, header, xi_squares)
        else:
            header = yield from exchange
            self._shards.write_shard_stats(bucket, header, _XI_NOT_MEASURED)

    def _commit_residuals(self, unused: Sequence[slice]) -> None:
        """Store the new residuals, except in the `unused` slices of the flat vector. Local."""
        for bucket, (shard, feedback) in self._shards.own.items():
            frozen = shard.layout.to_shard_relative_slices(unused)
            feedback.commit_step(sent_all=self._policy.mode(bucket) == "dense", frozen=frozen)
            if frozen and shard.sparse is not None:
                shard.sparse.revert_step(frozen)

    def _discard_step(self) -> None:
        """Revert the sparse collectives' own residuals after a skipped step. Local.

        The error-feedback residuals need no reverting, since only `_commit_residuals` changes them.
        """
        for shard, _ in self._shards.own.values():
            if shard.sparse is not None:
                shard.sparse.revert_step(None)
        self._adam.discard_step()

    def _record_metrics(self, modes: Sequence[BucketMode]) -> None:
        n_factors = len(part.powers_F) if (part := self._active_part) else 0
        self._metrics = self._shards.topk_metrics(modes, n_factors, self._stats)
        self._metrics |= self._policy.timing_overhead_metrics()
        self._metrics |= self._node_sum.metrics_to_log()

    def _describe_algorithm(self) -> str:
        """Describe the collective, the selection and the dense sums in one log line. Local."""
        text = self._shards.describe_algorithm(uses_nccl=self._gpu_sums is not None)
        if self._senders.count > 1 and isinstance(self._shards, CpuShards):
            text += f", selected with {self.kernel}"
        elif self._senders.count > 1:
            where = "by NCCL" if self._gpu_sums else "on the host"
            text += f"; dense sums {where}"
        if self._node_sum.description:
            text += f"; inside a node {self._node_sum.description}"
        if self._config.dense_backend != self._requested_backend:
            text += " (top-k does not use Horovod on GPUs)"
        if self._routing.note:
            text += f"; {self._routing.note}"
        if self.adam_rule and self.selects:
            text += "; with the rule for Adam"
        return text


def _make_buckets(config: TopkSettings, context: ExchangeContext) -> Sequence[GradientBucket]:
    """Cut the flat gradient into buckets, keeping the always dense parameters apart. Local."""
    flat = context.flat
    sizes = [region.stop - region.start for region in flat.slices]
    always_dense = [config.comes_last(shape) for shape in flat.shapes]
    itemsize = flat.grads_P.element_size()
    limit_bytes = context.bucket_sizing.limit_bytes("topk", flat.grads_P, config.bucket_mib)
    return make_topk_buckets(flat.names, sizes, always_dense, itemsize, limit_bytes)


def _step_tracks_norm(step: int) -> bool:
    """Return True if the error-feedback residual's norm is computed in this step, for logging.

    The next step's messages carry the value to the other ranks.
    """
    logged_step = step + 2  # the next step, in the log's numbering from 1
    return logged_step % _NORM_EVERY_STEPS == 0
