"""`TopkExchange`: connects top-k's step (`step.py`) to backward, to rollbacks and to checkpoints.

`arm` chooses k before the backward pass. A bucket's sum is a task, which starts during the backward
pass, unless clipping needs the whole gradient. The buckets that start after it share one task and
its messages (`BucketBundles`). `finish` waits for all tasks, and `apply` writes their sums.

The formulas, and the terms sender, bucket and shard, are in this package's `__init__.py`.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from itertools import chain
from typing import TYPE_CHECKING

import numpy as np
import torch

from hpctrain.compress.topk.factored_matrix import FactoredMatrix
from hpctrain.compress.topk.sparse_vector import SparseVector
from hpctrain.errors import ConfigError
from hpctrain.exchange.base import Exchange
from hpctrain.exchange.bucket_hooks import ReadyBuckets
from hpctrain.exchange.bucket_pipeline import MIN_THREADED_PARAMS, BucketPipeline, BucketTask
from hpctrain.exchange.buckets import GradientBucket, make_topk_buckets
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.senders import Senders
from hpctrain.exchange.topk.adam_bookkeeping import AdamBookkeeping, list_compressed
from hpctrain.exchange.topk.adam_rule import as_matrix_shape
from hpctrain.exchange.topk.bucket_bundles import BucketBundles
from hpctrain.exchange.topk.dense_sums_gpu import GpuDenseSums, make_gpu_dense_sums
from hpctrain.exchange.topk.gradient_route import Gradients, choose_route
from hpctrain.exchange.topk.gradient_shards import BucketMode, GradientShards
from hpctrain.exchange.topk.group_routing import GroupRouting
from hpctrain.exchange.topk.kernel_choice import choose_kernels, prepare_int4_codec
from hpctrain.exchange.topk.low_rank import LowRankPart, plan_bases
from hpctrain.exchange.topk.node_defaults import NodeDefaults
from hpctrain.exchange.topk.node_sum import HorovodSum, NcclSum, NodeSum
from hpctrain.exchange.topk.shard_state import pack_state, scale_state, unpack_state
from hpctrain.exchange.topk.sparse_collective import SparseCollective
from hpctrain.exchange.topk.sparse_or_dense_choice import SparseOrDenseSelector, TunerFactory
from hpctrain.exchange.topk.start_schedule import StartSchedule
from hpctrain.exchange.topk.step import TopkStep, tracks_norm
from hpctrain.exchange.topk.traffic import TrafficMetrics
from hpctrain.exchange.topk.update_writer import UpdateWriter
from hpctrain.exchange.topk.weight_shift import WeightShift
from hpctrain.optimizer import AdamW
from hpctrain.state import Counter, State

if TYPE_CHECKING:
    from hpctrain.exchange.config import TopkSettings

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
        collective: Required for algorithm = "exclusive".

    Raises:
        ConfigError: the model is not float32.
    """

    always_has_residual = True

    def __init__(
        self,
        config: TopkSettings,
        context: ExchangeContext,
        build_tuner: TunerFactory | None = None,
        collective: type[SparseCollective] = SparseCollective,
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

        self._routing = GroupRouting(config, context, self._senders, collective)

        # Set up top-k selection. A single sender sends nothing, so it does not select.
        kernels, self._kernel_failure = choose_kernels(config, context, self._senders.count)
        self.kernel = kernels.host_kernel
        arguments = self._buckets, self._senders, self._routing.collective, kernels
        self._shards = GradientShards(config, context, *arguments)
        self._policy = SparseOrDenseSelector(config, self._shards, build_tuner)
        self.selects = self._shards.selects
        self.route = choose_route(config, context, self._senders, selects=self.selects)
        self._gradients = Gradients(flat, self._buckets, self.route, kernels.matrices)
        self._node_sum = self._make_node_sum(context)
        self._connect_to_backward(context)
        self._writer = UpdateWriter(flat, self._gradients, self._shards, self._node_sum)
        self._traffic = TrafficMetrics(self._shards, flat.n_params)
        self._adam = AdamBookkeeping(flat, context.comm, kernels.matrices)
        stages = self._gradients, self._shards, self._node_sum, self._bundles, self._policy
        find_codec = prepare_int4_codec(config, context, selects=self.selects)
        self._step = TopkStep(*stages, self._adam, find_codec)

        self._fingerprint: dict[str, Counter] = {
            "gives": self.gives,
            "layout": ",".join(flat.names),
        }
        """Counters that identify the settings with which a checkpointed state was saved."""
        self._defaults = context.node_defaults or NodeDefaults(shapes=flat.shapes)
        self._job_senders = self._senders.count_in_largest_replica(context.scopes, config.scope)
        self.low_rank_parts: dict[int, FactoredMatrix] = {}
        """The last step's parts that the optimizer must add to a sparse `summed_gradient`."""
        self._shift: WeightShift | None = None
        if self.gives == "update" and isinstance(context.optimiser, AdamW):
            self._take_over_adamw(context.optimiser)

        self._start = StartSchedule()
        self._armed = False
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
            self._shift = WeightShift(self._flat, self._shards, self._gpu_sums)

    def _make_node_sum(self, context: ExchangeContext) -> NodeSum:
        """Connect the backend that sums inside a node. Collective."""
        arguments = self._flat, self._buckets, self._shards
        if self._gpu_sums:
            return NcclSum(*arguments, self._gpu_sums)
        if self._config.dense_backend == "horovod":
            node = self._senders.intra_comm
            reducer = context.make_reducer("horovod", "native", self.bucket_names, comm=node)
            if reducer:  # a single rank gets none
                return HorovodSum(*arguments, reducer)
        return NodeSum(*arguments)

    def _connect_to_backward(self, context: ExchangeContext) -> None:
        """Set up how gradients arrive, and how their communication overlaps backward. Local."""
        flat = context.flat
        is_large = flat.n_params >= MIN_THREADED_PARAMS
        threaded = is_large and context.comm.any_thread
        self._pipeline = BucketPipeline(threaded=threaded, device=flat.grads_P.device)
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
        self._clips = self._shards.clip_norm is not None
        # No overlap if clipping needs the full gradient, or if decay would read shifted weights.
        reads_shifted_weights = context.may_perturb_parameters and self.gives == "update"
        self.starts_early = not (self._clips or reads_shifted_weights)

        has_small = self._config.comes_last(flat.whole_shapes[-1])
        small_bucket = self._buckets[-1].index if has_small and not self._gpu_sums else None
        overlaps = self.starts_early and is_large
        collective = self._routing.collective
        self._bundles = BucketBundles(self._senders, collective, small_bucket, overlaps=overlaps)

    @property
    def awaited_bucket_index(self) -> int:
        return max(self._pipeline.awaited_bucket_index, self._node_sum.awaited_bucket_index)

    def summed_gradient(self, position: int) -> torch.Tensor | SparseVector:
        """Return a parameter's gradient after `apply`: (N,), or as coalesced entries. Local."""
        return self._gradients.entries.get(position) or self._gradients.find_sum(position)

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
        config = self._defaults.apply_to(self._config)
        if self._resets_choice:
            config = self._defaults.reset_for_unlike_gpus(config)
        self._chosen_config = config
        self._step.low_rank = self._make_low_rank_part(config)
        self._adam.use_settings(config, has_low_rank_part=self._step.low_rank is not None)
        self._shards.use_settings(config, self._adam.weights)
        self._policy.counts.restore_tuned_counts({})  # the next step sets each k again
        self.algorithm = self._describe_algorithm()

    @property
    def _resets_choice(self) -> bool:
        """True on two nodes with unlike GPUs. More nodes would lose too much, and are refused."""
        has_compact_formats = (self._chosen or {}).get("values") == "log4"
        return has_compact_formats and self._job_senders <= 2 and len(self._adam.gpu_models) > 1

    def _make_low_rank_part(self, config: TopkSettings) -> LowRankPart | None:
        """Return the low-rank part, or None if no matrix has one. Local."""
        if not config.low_rank:
            return None
        flat = self._flat
        compressed = list_compressed(flat, config)
        shapes = {i: as_matrix_shape(flat, i) for i in compressed}
        whole_shapes = [as_matrix_shape(flat, i, whole=True) for i in compressed]
        layout = plan_bases(shapes, config.low_rank, whole_shapes)
        if not layout.places:
            return None
        return LowRankPart(layout, self._flat.device, self._shards.kernels.matrices)

    def note_progress(self, done: int, total: int) -> None:
        share = self._chosen_config.dense_share
        if share and self._steps_after_start() < 0:
            steps = self._count_optimizer_steps() + (self._count_pending_passes() > 0)
            self._start.note_progress(steps, done, allowance=round(share * total))

    def _count_pending_passes(self) -> int:
        """Return the exchanges that a script has made for its current optimizer step."""
        return self._step.number - self._rollback[0] if self._rollback else 0

    def _count_optimizer_steps(self) -> int:
        """Return the optimizer steps before the current one, however a script accumulates."""
        if self._start.extra_passes is None:
            return self._step.number
        return self._step.number - self._count_pending_passes() - self._start.extra_passes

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
        self._step.lr = lr if self.gives == "update" else 1.0
        if self._chosen is not self._defaults.chosen:  # a script has revealed its length
            self._use_chosen_settings()
        self._policy.choose_k_and_modes(
            self._step.number, is_in_start=self._steps_after_start() < 0
        )
        self._pipeline.sequential = self._policy.is_timing_buckets
        self._bundles.begin_step(
            self._policy.is_dense,
            is_timed=self._pipeline.sequential,
            wants_factors=self._step.low_rank is not None,
        )
        self._armed = True
        if self.starts_early:
            self._bucket_hooks.arm()

    def disarm(self) -> None:
        self._armed = False
        self._bucket_hooks.disarm()

    def borrow_gradient(self, position: int, gradient_N: torch.Tensor, scale: float) -> bool:
        source = self.route.source
        is_dense = self._policy.is_dense[self._bucket_of[position]]
        if source == "vector" or (is_dense and source != "gathered"):
            return False
        self._gradients.borrowed[position] = gradient_N
        self._gradients.borrowed_scale = scale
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
        self._stats = self._shards.read_combined_stats(has_factors=self._bundles.has_factors)
        return self._stats.finite

    def apply(self, *, keep: bool, unreached: Sequence[int] = ()) -> Sequence[int]:
        """Apply the summed top-k elements to the weights or the gradient. Collective.

        The unsent elements become the error-feedback residual. Without `keep`, the step is
        discarded.

        The sent values of unused parameters still contained weight decay and momentum, so these
        parameters and their residuals are restored.
        """
        unused = [self._flat.slices[position] for position in unreached]
        if keep:
            self._step.commit_residuals(unused)
            self._shards.increment_adam_step_counts(unreached)
            modes = [self._policy.mode(bucket.index) for bucket in self._buckets]
            apply_s = self._writer.write_step(modes, self._step.lr, unused)
            self._record_metrics(modes)
            self._policy.retune_k_and_modes(
                proposed_k=self._stats.proposed_k,
                exposed_s=self._exposed_s,
                exchange_s=self._pipeline.task_seconds,
                apply_s=apply_s,
            )
        else:
            self._step.discard()
        if self._policy.sums_use_gradient_memory or self._gpu_sums:
            # Another rank may still be reading results from memory that the next step overwrites.
            self._shards.memory.fence()
        if keep:  # only after the fence, for the same reason
            self.low_rank_parts = self._step.deliver(max(self._steps_after_start(), 0))
        self._gradients.borrowed.clear()
        self._defaults.has_begun = True
        self._step.number += 1
        return unreached

    def scale_residual(self, factor: float) -> None:
        if self.adam_rule:
            self.adam_rule.scale_last_sum(factor)
        if self._rollback or self._flat.device.type != "cpu":
            super().scale_residual(factor)
        else:  # a copy of the whole state would raise a CPU's peak memory
            scale_state(self._shards, factor, norm_tracked=tracks_norm(self._step.number - 1))

    def replace_residual(self, state: State) -> None:
        unpack_state(self._shards, state, norm_tracked=tracks_norm(self._step.number - 1))

    def take_residual_snapshot(self) -> None:
        """Snapshot top-k's error-feedback state, for `roll_back_residual`. Local.

        The snapshot covers the residuals, the step number and the tuned k, and copies no vector.
        """
        if self._rollback is None:
            self._rollback = self._make_snapshot()
            self._adam.take_snapshot(self._step.number)
            for part in self._shards.iter_objects_with_residual():
                part.take_residual_snapshot()

    def _make_snapshot(self) -> _Snapshot:
        bases = self._step.low_rank.state() if self._step.low_rank else State()
        return self._step.number, self._policy.k_and_modes_for_checkpoint(), bases

    def roll_back_residual(self) -> None:
        if self._rollback is None:
            return
        self._step.number, counters, bases = self._rollback
        self._policy.counts.restore_tuned_counts(counters)  # the measured times are kept
        for part in self._shards.iter_objects_with_residual():
            part.roll_back_residual()
        self._adam.roll_back()
        if self._step.low_rank:
            self._step.low_rank.load_state(bases)
        self.drop_residual_snapshot()
        if self._armed:  # choose k again for the restored step number
            self.arm(self._step.lr)

    def drop_residual_snapshot(self) -> None:
        if self._start.extra_passes is not None:
            self._start.extra_passes += max(self._count_pending_passes() - 1, 0)
        self._rollback = None
        self._adam.drop_snapshot()
        for part in self._shards.iter_objects_with_residual():
            part.drop_residual_snapshot()
        # `attach` arms before it knows that the optimizer steps, which may end the dense start.
        if self._armed and self._policy.is_in_start and self._steps_after_start() >= 0:
            self.arm(self._step.lr)

    def metrics_to_log(self) -> dict[str, float]:
        return self._metrics

    def remove_hooks(self) -> None:
        self._bucket_hooks.close()

    def close(self) -> None:
        """Remove the hooks, stop the background thread, and free shared memory. Collective."""
        self._bucket_hooks.close()
        self._pipeline.close()
        self._node_sum.close()
        self._gradients.close()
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
        self._step.number = int(state.counters["step"] or 0)
        self._start = StartSchedule.from_counters(state.counters)
        unpack_state(self._shards, state, norm_tracked=tracks_norm(self._step.number - 1))
        self._defaults.load_counters(state.counters)
        self._adam.keep_rule_of(state)
        if self._chosen is not self._defaults.chosen or self.adam_rule is not self._adam.rule:
            self._use_chosen_settings()
        self._adam.load_state(state)
        if self._step.low_rank:
            self._step.low_rank.load_state(state)
        self._policy.restore_k_and_modes(state.counters)
        if self._armed:  # a change of the loss scale loads a state, and may have reset each k
            self._policy.counts.set_counts_for_step(self._step.number)

    def _on_bucket_ready(self, bucket: int) -> None:
        """Start communicating a gradient bucket, once backward has computed all its gradients."""
        is_timed = self._pipeline.sequential
        self._step.take_bucket(bucket, is_timed=is_timed)
        if own := self._shards.own.get(bucket):
            # An unused parameter keeps its old residual, but its bucket starts only in `finish`.
            overwrites = self.route.overwrites_residual and self._bucket_hooks.armed
            borrowed = self._gradients.locate(bucket)
            own.feedback.receive_gradient(borrowed, overwrites_residual=overwrites)
        if self._bundles.take(bucket):
            return
        if self._clips:
            # The clipping factor depends on the buckets that are still to come.
            self._deferred.append(bucket)
        elif self._gpu_sums and self._policy.mode(bucket) == "dense" and not is_timed:
            self._start_dense_gpu_bucket(self._gpu_sums, bucket)
        else:
            self._pipeline.start(bucket, self._sum_buckets([bucket]))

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
        self._step.clip_factor = self._shards.compute_clip_factor()
        if bundle := self._bundles.last:
            self._pipeline.start(bundle[0], self._sum_buckets(bundle), after_backward=True)
        for bucket in self._deferred:
            self._pipeline.start(bucket, self._sum_buckets([bucket]), after_backward=True)
        self._deferred.clear()

    def _sum_buckets(self, buckets: Sequence[int]) -> BucketTask:
        """Return the task that sums these buckets over all ranks. Collective."""
        divisor = 1
        if self._divisor is not None:  # a custom loop has not averaged its gradient yet
            divisor = yield from self._divisor()
        yield from self._step.sum_buckets(buckets, divisor)

    def _record_metrics(self, modes: Sequence[BucketMode]) -> None:
        n_factors = bases.layout.length if (bases := self._step.bases) else 0
        self._metrics = self._traffic.measure(modes, n_factors, self._stats)
        self._metrics |= self._policy.timing_overhead_metrics()
        self._metrics |= self._node_sum.metrics_to_log()

    def _describe_algorithm(self) -> str:
        """Describe the collective, the selection and the dense sums in one log line. Local."""
        text = self._shards.describe_algorithm(uses_nccl=self._gpu_sums is not None)
        if self._senders.count > 1:
            text += f", selected with {self._shards.kernels.name_for(self._chosen_config.coding)}"
        if self._kernel_failure:
            text += f" ({self._kernel_failure})"
        if self._senders.count > 1 and self.route.source == "gathered":
            text += f"; dense sums {'by NCCL' if self._gpu_sums else 'on the host'}"
        if self._node_sum.description:
            text += f"; inside a node {self._node_sum.description}"
        if self._config.dense_backend != self._requested_backend:
            text += " (top-k does not use Horovod on GPUs)"
        if self._routing.note:
            text += f"; {self._routing.note}"
        if self.adam_rule and self.selects:
            text += "; with the rule for Adam"
        if self._resets_choice:
            text += "; without a low-rank part, because the job has GPUs of several models"
        return text


def _make_buckets(config: TopkSettings, context: ExchangeContext) -> Sequence[GradientBucket]:
    """Cut the flat gradient into buckets, keeping the always dense parameters apart. Local."""
    flat = context.flat
    sizes = [region.stop - region.start for region in flat.slices]
    always_dense = [config.comes_last(shape) for shape in flat.whole_shapes]
    itemsize = flat.grads_P.element_size()
    limit_bytes = context.bucket_sizing.limit_bytes("topk", flat.grads_P, config.bucket_mib)
    return make_topk_buckets(flat.names, sizes, always_dense, itemsize, limit_bytes)
