"""One training step: forward and backward, gradient exchange, optimizer step and logging.

There are two step runners, because the order of their collectives differs:

- `BlockingStepRunner` (on a CPU, or with sync rules) all-reduces the loss before the optimizer
  step, and skips the update if any rank found inf or NaN.
- `NonBlockingGpuStepRunner` enqueues the optimizer step first, and the GPU itself skips a
  non-finite update. The host reads the loss afterwards, if possible only in the next step.
"""

from __future__ import annotations

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import torch
from torch import Tensor

from hpctrain.clock import ProgressSnapshot
from hpctrain.control.control_plane import ReducedStepStats
from hpctrain.data.loading.loader import RankBatch
from hpctrain.data.loading.nested_batch import BatchData
from hpctrain.errors import ConfigError, DataError, NonFinite
from hpctrain.exchange.dense_allreduce import has_gpu_residual
from hpctrain.models.custom_loss import LossTerms
from hpctrain.models.loss import count_loss_targets, is_loss_per_token_or_pixel, per_sample_loss
from hpctrain.noise.noise_monitor import StepGradNormMeasurement
from hpctrain.sync.rule import TrainingStepInfo
from hpctrain.sync.sync_schedule import ElapsedStepsAndTime
from hpctrain.trainer.step_logger import StepLogger
from hpctrain.trainer.training_context import TrainingContext
from hpctrain.transport import profile_marks
from hpctrain.transport.control_allreduce import MaxReducedFlags, SummedStepStats


class StepRunner(ABC):
    """Base class that runs one training step: forward, backward, gradient reduction and update.

    Its subclasses differ in whether the host reads the loss before or after the optimizer step.
    """

    defers_readback = False
    """True if `run_step` returns the previous step's reduced statistics instead of its own."""

    def __init__(self, ctx: TrainingContext) -> None:
        self._ctx = ctx
        self._step_logger = StepLogger(ctx)
        self._created_s = time.monotonic()
        self._has_own_loss = hasattr(ctx.flat.module, "per_sample_loss")
        self._has_token_loss = is_loss_per_token_or_pixel(ctx.flat.module, ctx.spec)
        self._needs_grad_norm = ctx.device.type == "cuda" and ctx.config.exchange.exact
        """True if only the norm of the reduced gradient reveals inf and NaN in it."""

    @abstractmethod
    def run_step(self, batch: RankBatch, lr: float, started_s: float) -> ReducedStepStats:
        """Train on one global batch, advance the step and sample counters, and log the step.

        Collective.

        Ranks wait for the other ranks of their replica, and for the members of each sync rule
        that is due.

        Args:
            batch: This rank's micro-batches, of which there may be none.
            lr: The learning rate.
            started_s: `time.perf_counter()` before the batch was fetched.

        Returns:
            The losses, timings and stop requests whose all-reduce completed since the last call.

        Raises:
            NonFinite: A loss or gradient is inf or NaN. All ranks raise it, and the update was
                skipped. With several replicas it is raised some steps later.
        """

    def log_pending_step(self) -> ReducedStepStats:
        """Fetch from the GPU and log the loss of the last training step, if that was postponed.

        Collective.
        """
        return ReducedStepStats()

    def _normalize_by_token_count(self, batch: RankBatch) -> RankBatch:
        """Scale the loss so that it is a mean over the unmasked tokens or pixels of all ranks.

        Samples and ranks have different numbers of them. Scaling each sample's summed loss by
        samples / tokens turns the mean over samples, which all other code takes, into the mean
        over tokens. Collective over the replica for such losses, otherwise local.
        """
        if not self._has_token_loss:
            return batch
        ctx = self._ctx
        module = ctx.flat.module
        micro = batch.micro_batches
        n_targets = 0.0
        if micro:  # a rank without samples still takes part in the all-reduce
            for inputs, targets in micro.host_batches():
                n_targets += count_loss_targets(module, ctx.spec, inputs, targets)
        total = np.array([n_targets])
        ctx.replicas.replica_comm.allreduce(total)
        if not total[0]:
            return replace(batch, scale=0.0)
        return replace(batch, scale=batch.batch_replica / total[0])

    def _forward_backward(self, batch: RankBatch, lr: float) -> None:
        """Run forward and backward on this rank's micro-batches, accumulating their gradients.

        Local, except that the last backward pass starts the gradient exchange.
        """
        ctx = self._ctx
        ctx.flat.begin_accumulation()
        ctx.exchange.shift_parameters()
        ctx.regularizers.perturb_parameters(
            ctx.clock.local_step, partial(accumulate_gradients, ctx, batch)
        )
        losses: list[Tensor] = []
        micro_batches = ctx.measurement.begin_step(ctx.clock.step, batch)
        with ctx.batchnorm_sync.synchronize_passes(len(micro_batches)) as n_missing:
            for _ in range(n_missing):
                ctx.batchnorm_sync.pass_padding(ctx.autocast())
            # The passes of a regularizer and those on padding must not count.
            ctx.unused_params.clear_used_flags()
            if not micro_batches:  # this rank still takes part in the exchange, with zeros
                ctx.clipping.scale_residual_if_outlier()
                ctx.exchange.arm(lr)
            for position, (inputs, targets) in enumerate(micro_batches, start=1):
                ctx.send_watchdog_heartbeat("compute")
                ctx.measurement.begin_micro_batch(len(targets))
                if position == len(micro_batches):  # earlier micro-batches only accumulate
                    ctx.exchange.arm(lr)
                losses.append(_backward_micro_batch(ctx, inputs, targets, batch, logs_terms=True))
        ctx.flat.end_accumulation()
        if not losses:
            losses.append(ctx.flat.grads_P.new_zeros(2).double())  # no loss, no correct answer
        loss_sums = torch.stack(losses).sum(0) if len(losses) > 1 else losses[0]
        if ctx.loss_terms.is_first_step:
            self._agree_on_terms()
        if term_sums := ctx.loss_terms.pop_sums():
            loss_sums = torch.cat([loss_sums, *term_sums])
        ctx.measurement.end_backward(batch, loss_sums)
        # Undo the regularizers' and the exchange's parameter shifts in reverse order.
        ctx.regularizers.restore_parameters()
        ctx.exchange.restore_shifted_parameters()
        ctx.timer.end_phase("compute")
        if ctx.anomalies:
            ctx.anomalies.end_own_work()
        ctx.send_watchdog_heartbeat("exchange")

    def _agree_on_terms(self) -> None:
        """Make room in the all-reduce for the terms that any rank has seen. Collective."""
        ctx = self._ctx
        if warning := ctx.loss_terms.agree_on_names(ctx.comm, is_new_run=ctx.clock.step == 0):
            ctx.logger.warn(ctx.clock, warning)
        ctx.control_plane.make_room_for_terms(len(ctx.loss_terms.names))

    def _optimizer_step(
        self, lr: float, batch: RankBatch, unused: Sequence[int], norm_sq: Tensor | None = None
    ) -> None:
        """Update the parameters from the reduced gradient. Collective with a sharded optimizer.

        The parameters at the positions `unused` got no gradient and stay as they are. A GPU skips
        the update by itself if the gradient's squared norm `norm_sq` is not finite.
        """
        ctx = self._ctx
        # The regularizers' gradients are added after the exchange, so they are neither compressed
        # nor summed over ranks.
        ctx.regularizers.add_regularizer_gradients(ctx.clock.local_step, batch.batch_replica)
        norm = ctx.optimizer.step(lr, batch.batch_replica, norm_sq, unused)
        ctx.clipping.record_gradient_clipping(norm, ctx.config.optimiser.clip_norm)
        ctx.exchange.all_gather_parameters()
        ctx.timer.end_phase("compute")

    def _make_grad_norm_reader(self) -> Callable[[], float | None]:
        """Return a function that gives the last update's gradient norm, and never waits. Local.

        It reads only values that reach the host anyway. The CPU's noise measurement is not among
        them, because its steps depend on timing.
        """
        ctx = self._ctx
        norm = ctx.optimizer.norm
        if isinstance(norm, float):
            return lambda: norm
        if ctx.device.type != "cuda" or ctx.config.optimiser.sharded:
            return lambda: None
        if squares := ctx.measurement.current_step.mean_sq:  # the loss is read after it
            return lambda: math.sqrt(squares.wait_and_get_tensor()[0])
        factor = ctx.clipping.factor_copy
        limit = ctx.config.optimiser.clip_norm or 0.0
        return lambda: (
            float(limit / factor.wait_and_get_tensor()) if factor and factor.test() else None
        )

    def _start_stats_allreduce(self, samples: int) -> None:
        """Start the all-reduce of this rank's loss, non-finite flag and stop request.

        Waits for the GPU, but not for other ranks. Collective over the replica.
        """
        ctx = self._ctx
        (loss, correct, *terms), squared_norms = ctx.measurement.read_grad_norms()
        if profile_marks.distorts_times:
            ctx.totals.steps_profiled += 1
        is_finite = math.isfinite(loss) and ctx.measurement.reduced_grad_is_finite
        sums = SummedStepStats(**vars(ctx.totals) | vars(squared_norms))
        sums.loss = loss
        sums.correct = correct
        sums.terms = (bool(ctx.loss_terms.new_names), *terms) if self._has_own_loss else ()
        sums.samples = samples
        sums.steps_done = ctx.clock.local_step + 1
        sums.samples_done = ctx.clock.local_samples + samples
        sums.non_finite = float(not is_finite)
        sums.reached_all = float(ctx.unused_params.all_used_locally)
        stop_code, progress = ctx.run_manager.poll_stop_and_save_status(
            ctx.control_plane.stop_request_delay_steps
        )
        maxima = MaxReducedFlags(stop_code, progress, time.monotonic() - self._created_s)
        maxima.profile_code = ctx.run_manager.profiler.code_for_allreduce
        ctx.control_plane.start_allreduce(sums, maxima)

    def _collect_reduced_stats(self) -> ReducedStepStats:
        """Fetch the all-reduced losses, timings and stop requests that have arrived.

        They are passed on to the progress counters, the gradient-noise measurement and the
        batch-size controller. Collective.

        Raises:
            NonFinite: A replica has inf or NaN, and no sync rule can restore it.
        """
        ctx = self._ctx
        control = ctx.control_plane.collect_finished_allreduces(ctx.clock.step, ctx.clock.done)
        if control.maxima:
            ctx.clock.seconds = control.maxima.seconds
            ctx.run_manager.profiler.receive(control.maxima.profile_code)
            if ctx.budget and control.maxima.profile_code:
                ctx.budget.ignore_current_speed()
        if sums := control.sums:
            ctx.clock.set_from_allreduced_counts(sums.steps_done, sums.samples_done, ctx.comm.size)
            ctx.measurement.adjust_measuring_interval(sums)
            ctx.batch_controller.record_loss_and_step_times(ctx.clock.step, sums)
            # Asynchronous ranks never meet again, so they keep the terms of their first step.
            if any(sums.terms[:1]) and not ctx.control_plane.asynchronous:
                self._agree_on_terms()
        has_non_finite = sums is not None and (sums.non_finite or sums.left_out)
        if has_non_finite and not ctx.sync_rules.recovers_non_finite_params:
            # The checkpoint that is being written is the last good one, so it must complete.
            ctx.control_plane.wait_for_allreduces()
            ctx.run_manager.wait_for_checkpoint(ctx.clock)
            raise NonFinite(
                f"the loss or a gradient of an update up to step {ctx.clock.step} was inf or NaN "
                "on some rank, which skipped the update. Lower lr.base, lengthen lr.warmup_epochs "
                "or set optimizer.clip_norm; --resume auto starts again from the last checkpoint"
            )
        return control

    def _raise_non_finite_error(self, step: int, batch: RankBatch, local_loss: float) -> None:
        """Raise an error on all ranks that says which ranks had inf or NaN in their loss or data.

        It first waits for any checkpoint that is being written. Collective.

        Raises:
            DataError: The samples themselves hold inf or NaN.
            NonFinite: The samples are finite. All ranks raise the same error.
        """
        ctx = self._ctx
        micro = batch.micro_batches
        bad_loss = ctx.control_plane.gather_ranks_where(not math.isfinite(local_loss))
        has_bad_data = False
        if micro:
            has_bad_data = not micro.is_finite(has_gaps=ctx.spec.has_gaps)
        bad_data = ctx.control_plane.gather_ranks_where(has_bad_data)
        ctx.run_manager.wait_for_checkpoint(ctx.clock)
        if bad_data:
            raise DataError(
                f"samples of step {step} hold inf or NaN, on rank(s) {bad_data}; these are usually "
                "missing values. Fill them in, or remove these samples and start a new run"
            )
        problem = f"the loss of step {step} is inf or NaN on rank(s) {bad_loss}"
        if not bad_loss:
            problem = f"a gradient of step {step} is inf or NaN (the losses are finite)"
        if ctx.spec.has_gaps and hasattr(ctx.flat.module, "per_sample_loss"):
            problem += "; note that gaps in the targets are NaN, which per_sample_loss must mask"
        raise NonFinite(
            f"{problem}; stopped before the update. Lower lr.base, lengthen lr.warmup_epochs, set "
            "optimizer.clip_norm, or check the data; --resume auto starts again from the last "
            "checkpoint"
        )


class BlockingStepRunner(StepRunner):
    """Runs training steps that wait for the all-reduced loss before the optimizer step.

    The host can then skip the update if any rank has found inf or NaN.
    """

    def run_step(self, batch: RankBatch, lr: float, started_s: float) -> ReducedStepStats:
        ctx = self._ctx
        clock = self._ctx.clock
        on_gpu = self._ctx.device.type == "cuda"
        ctx.timer.begin_step(started_s)
        batch = self._normalize_by_token_count(batch)
        saved_buffers = {}
        if not ctx.control_plane.reduces_every_step:  # one of several replicas may skip its update
            saved_buffers = {name: buffer.clone() for name, buffer in ctx.flat.buffers.items()}
        self._forward_backward(batch, lr)

        # On a CPU the all-reduce of the loss overlaps with the gradient exchange. A GPU has not
        # computed the loss yet, and waiting for it would delay the exchange.
        if not on_gpu:
            self._start_stats_allreduce(batch.batch_local)
        finite = ctx.exchange.finish()
        ctx.measurement.measure_reduced_grad_norm(needed=self._needs_grad_norm)
        if on_gpu:
            self._start_stats_allreduce(batch.batch_local)
        # All ranks of the replica must know of an inf or NaN before any of them updates.
        local, replica = ctx.control_plane.wait_for_replica_sums()
        ctx.unused_params.allreduce_used_flags(all_used=replica.reached_all > 0)
        finite = finite and ctx.measurement.reduced_grad_is_finite and not replica.non_finite
        updates = finite and batch.batch_replica > 0
        # Commit the residual only after this check, since a skipped step must not change it.
        unused = ctx.exchange.apply(keep=updates, unreached=ctx.unused_params.positions)
        if not finite:
            if ctx.control_plane.reduces_every_step:
                self._raise_non_finite_error(clock.step, batch, local.loss)
            ctx.totals.left_out += 1
            for name, buffer in ctx.flat.buffers.items():  # running statistics have overflowed
                buffer.copy_(saved_buffers[name])
        ctx.batch_controller.accumulate_epoch_diversity(
            ctx.measurement.record_reduced_grad_norms(replica, batch.batch_replica),
            batch.batch_replica,
        )
        ctx.timer.end_phase("exchange")

        ctx.send_watchdog_heartbeat("sync")
        elapsed = ElapsedStepsAndTime(clock.local_step + 1, clock.epoch, clock.step, clock.seconds)
        step_info = TrainingStepInfo(elapsed, lr, local.loss, batch.batch_local)
        # Sync rules run even if this replica skips its update, or the other replicas would hang.
        ctx.sync_rules.before_optimizer_step(step_info)
        ctx.timer.end_phase("sync")
        ctx.logger.read_grad_norm = lambda: None
        if updates and len(unused) < len(ctx.flat.parameters):
            self._optimizer_step(lr, batch, unused)
            ctx.logger.read_grad_norm = self._make_grad_norm_reader()
        ctx.sync_rules.after_optimizer_step(step_info)
        # The moving average is updated after the sync rules, so it sees the synchronized weights.
        ctx.ema.update()
        ctx.timer.end_phase("sync")
        ctx.timer.end_step(batch.batch_local)

        # Count the step first, because the step number decides which all-reduces are due.
        clock.count_step(batch.batch_global, batch.batch_local)
        control = self._collect_reduced_stats()
        self._step_logger.log_step(control.sums, clock, batch, lr)
        return control


@dataclass(frozen=True)
class _EnqueuedGpuStep:
    """A step that is enqueued on the GPU, and whose loss the host has not read yet."""

    clock: ProgressSnapshot
    """The progress of the run including this step."""
    batch: RankBatch
    lr: float
    measured: StepGradNormMeasurement
    finite: bool
    """False if the exchange found inf or NaN; identical on all ranks."""
    read_grad_norm: Callable[[], float | None]


class NonBlockingGpuStepRunner(StepRunner):
    """Runs a step on a GPU without a host synchronization before the optimizer step."""

    def __init__(self, ctx: TrainingContext) -> None:
        super().__init__(ctx)
        # The next step can be enqueued first if its batch size depends on no measurement.
        self.defers_readback = not (ctx.config.batch.needs or ctx.config.needs_gradient_noise)
        self._pending: _EnqueuedGpuStep | None = None

    def run_step(self, batch: RankBatch, lr: float, started_s: float) -> ReducedStepStats:
        step = self._enqueue_step_on_gpu(batch, lr, started_s)
        if self.defers_readback:
            # Log the previous step, which the GPU has finished meanwhile.
            control = self.log_pending_step()
            self._pending = step
        else:
            control = self._read_loss_and_log_step(step)
        self._ctx.timer.end_step(batch.batch_local)
        return control

    def log_pending_step(self) -> ReducedStepStats:
        step = self._pending
        self._pending = None
        if step is None:
            return ReducedStepStats()
        return self._read_loss_and_log_step(step)

    def _enqueue_step_on_gpu(
        self, batch: RankBatch, lr: float, started_s: float
    ) -> _EnqueuedGpuStep:
        """Enqueue forward, backward, gradient exchange and update on the GPU. Collective."""
        ctx = self._ctx
        ctx.timer.begin_step(started_s)
        batch = self._normalize_by_token_count(batch)
        self._forward_backward(batch, lr)
        if batch.micro_batches:
            batch.micro_batches.first_transfer = None  # frees its GPU memory
        if ctx.optimizer.skips_non_finite and has_gpu_residual(ctx.exchange):
            ctx.exchange.finish_on_gpu()
            finite = True
            needs_norm = True  # the norm reveals inf and NaN, as without compression
        else:
            finite = ctx.exchange.finish()
            needs_norm = self._needs_grad_norm
        norm_sq = ctx.measurement.measure_reduced_grad_norm(needed=needs_norm)
        ctx.unused_params.allreduce_used_flags()
        unused = ctx.exchange.apply(keep=finite, unreached=ctx.unused_params.positions)
        ctx.timer.end_phase("exchange")
        if finite and len(unused) < len(ctx.flat.parameters):
            self._optimizer_step(lr, batch, unused, norm_sq)
        ctx.ema.update()
        ctx.timer.end_phase("sync")
        ctx.clock.count_step(batch.batch_global, batch.batch_local)
        read_norm = self._make_grad_norm_reader()
        return _EnqueuedGpuStep(
            ctx.clock.snapshot(), batch, lr, ctx.measurement.current_step, finite, read_norm
        )

    def _read_loss_and_log_step(self, step: _EnqueuedGpuStep) -> ReducedStepStats:
        """Wait for a step's loss on the GPU, all-reduce it and log the step. Collective."""
        ctx = self._ctx
        batch = step.batch
        ctx.measurement.current_step = step.measured
        ctx.logger.read_grad_norm = step.read_grad_norm
        self._start_stats_allreduce(batch.batch_local)
        local, replica = ctx.control_plane.wait_for_replica_sums()
        if replica.non_finite or not step.finite:
            # This clock has counted the step already, unlike that of `BlockingStepRunner`.
            self._raise_non_finite_error(step.clock.step - 1, batch, local.loss)
        ctx.batch_controller.accumulate_epoch_diversity(
            ctx.measurement.record_reduced_grad_norms(replica, batch.batch_replica),
            batch.batch_replica,
        )
        control = self._collect_reduced_stats()
        self._step_logger.log_step(control.sums, step.clock, batch, step.lr)
        return control


def make_step_runner(ctx: TrainingContext) -> StepRunner:
    """Create the object that executes training steps, without GPU synchronization if possible.

    That is a `NonBlockingGpuStepRunner` where the device and the configuration allow the loss to be
    read after the optimizer step, and otherwise a `BlockingStepRunner`. Local.
    """
    can_defer = (
        ctx.device.type == "cuda"
        and ctx.control_plane.reduces_every_step
        and not ctx.config.sync  # sync rules need the step's loss, and act with one replica too
        # Either the optimizer skips a non-finite update, or a compressed exchange reports it.
        and (ctx.optimizer.skips_non_finite or not ctx.config.exchange.exact)
        and "epoch" not in ctx.config.batch.needs
    )
    return NonBlockingGpuStepRunner(ctx) if can_defer else BlockingStepRunner(ctx)


def accumulate_gradients(ctx: TrainingContext, batch: RankBatch) -> None:
    """Run forward and backward on this rank's micro-batches, adding to the existing gradients.

    Local.
    """
    for inputs, targets in batch.micro_batches:
        _backward_micro_batch(ctx, inputs, targets, batch)


def _backward_micro_batch(
    ctx: TrainingContext,
    inputs: BatchData,
    targets: BatchData,
    batch: RankBatch,
    *,
    logs_terms: bool = False,
) -> Tensor:
    """Run forward and backward on one micro-batch, adding to the existing gradients.

    The summed loss is divided by `batch.batch_replica`, the number of samples on all ranks that
    reduce their gradients together.

    Returns:
        A detached tensor of shape (2,): the sum of the losses and the number of correct answers.
    """
    module = ctx.flat.module
    terms: LossTerms = {}
    inspect = ctx.loss_terms.inspect_result if ctx.loss_terms.is_first_step else None
    with ctx.autocast():
        loss_B, correct_B = per_sample_loss(
            module,
            ctx.spec,
            inputs,
            targets,
            dtype=ctx.loss_dtype,
            compiles=ctx.compiles_loss,
            on_terms=terms.update,
            on_result=inspect,
        )
    if not loss_B.requires_grad:
        raise ConfigError(
            "the loss has no gradient. Return from forward or per_sample_loss a result of the "
            "trained parameters, without argmax(), detach() or item()"
        )
    if terms and logs_terms:
        ctx.loss_terms.add(terms, batch.scale, weight=len(loss_B))
    loss = loss_B.sum()
    correct = correct_B.sum()
    if batch.scale != 1:
        loss = loss * batch.scale
        correct = correct * batch.scale
    ctx.clipping.scale_residual_if_outlier()
    (loss / batch.batch_replica).backward()
    return torch.stack([loss.detach(), correct]).double()
