"""Measures the gradient diversity and the times of a script's updates, for the metrics file."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler

from hpctrain.batch import Decision
from hpctrain.batch.scaling_efficiency import optimal_batch_size
from hpctrain.batch.step_time_model import StepTimeEstimator
from hpctrain.control.control_plane import REDUCE_EVERY_STEPS
from hpctrain.custom_loop.batch_size.arguments import BatchOptions
from hpctrain.custom_loop.batch_size.diversity import LoopDiversityMonitor
from hpctrain.custom_loop.loader.base import PositionTrackingLoader
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel
from hpctrain.custom_loop.model.step_observer import StepObserver
from hpctrain.data.loading.nested_batch import iter_leaves
from hpctrain.errors import UsageError
from hpctrain.state import State
from hpctrain.transport import profile_marks
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_allreduce import StepStatsAllreduce, SummedStepStats


@dataclass(frozen=True)
class ScriptLoop:
    """The objects of a script that are needed to measure diversity and adapt the batch size."""

    comm: Communicator
    model: CheckpointedModel
    called_model: nn.Module
    """The model as the script calls it, with its wrappers."""
    objects: Iterable[Any]
    scaler: GradScaler | None
    observer: StepObserver | None
    no_sync: Callable[[], AbstractContextManager[Any]]
    call_after_updates: Callable[[Callable[[], None]], Callable[[], None]]
    """Registers a function that runs after each update, and returns one that removes it."""


class DiversityMeasurement:
    """Measures the gradient diversity and the times of a script's updates, and logs the result.

    Collective to create.

    Args:
        loop: The script.
        options: The metric, and the policy if there is one.
        loaders: The tracked loaders, which count the samples. Without any, the samples are counted
            along the first dimension of the model's first input.
    """

    lr_factor = 1.0
    """The factor by which hpctrain has multiplied the learning rate of the last update."""
    logs_decisions = False

    def __init__(
        self, loop: ScriptLoop, options: BatchOptions, loaders: list[PositionTrackingLoader]
    ) -> None:
        self._loop = loop
        self._loaders = loaders
        self._measures = bool(options.metric)
        comm = loop.comm
        model = loop.model
        scheduled = options.policy is not None and options.policy.measures_on_schedule
        self._monitor = LoopDiversityMonitor(
            comm.duplicate(),
            model.hooks,
            follows_steps=options.policy is None,
            scaled=options.metric == "optimizer",
            throttled=options.policy is None or options.policy.measure == "auto",
            has_replicas=model.replicas is not None,
            on_discard=self._forget_earlier_batches,
            scheduled=scheduled,
        )
        self._updates = 0
        self._message = StepStatsAllreduce(comm.duplicate())
        may_use_times = options.policy is not None and not scheduled
        # A policy needs fresh times, but replicas must not wait for each other at every update.
        if may_use_times and not model.replicas:
            self._reduce_every = 1
        else:
            self._reduce_every = REDUCE_EVERY_STEPS
        self._totals = SummedStepStats()
        self._reduced = SummedStepStats()
        self._time_model = StepTimeEstimator()
        self._last_update_s: float | None = None
        self._samples_before = 0
        self._input_samples = 0
        self._last_input_samples = 0
        self._cleanup = ExitStack()
        self._cleanup.callback(self._monitor.close)
        if loop.observer:
            loop.observer.sums_compute_time = True

    def start(self, log_decision: Callable[[int, Decision, bool], None]) -> None:
        """Begin with the first update, after a checkpoint may have been restored. Collective.

        Args:
            log_decision: Logs a decision with the samples before it; True also announces it.
        """
        self._cleanup.callback(self._loop.call_after_updates(self._end_update))
        if not self._loaders:
            count = torch.compiler.disable(self._count_input_samples)
            hook = self._loop.called_model.register_forward_pre_hook(count, with_kwargs=True)
            self._cleanup.callback(hook.remove)
        self._begin_update()

    def update_due(self) -> bool:
        """Return True, because the script's batch size stays as it is. Local."""
        return True

    def record_loss(self, loss: Any) -> None:
        """Note a training loss, for a policy that watches it. Local."""

    def on_batch_boundary(self, *, is_last: bool) -> None:
        """Check the loop before a batch; `is_last` if training ends with it. Local."""

    def note_weighted_loss(self) -> None:
        """Note that `sync.backward(loss, samples)` averages over all passes by itself. Local."""

    def collect_metrics(self) -> dict[str, Any]:
        """Return the noise estimate and the suggested batch size for the metrics file. Local."""
        metrics: dict[str, Any] = self._monitor.collect_metrics()
        times = self._time_model.step_times
        if metrics and times:
            # Without an estimate of the batch size bound, use the lower end of its interval.
            batch_bound = metrics["bs_bound"] or metrics["bs_low"]
            metrics["batch_suggested"] = max(round(optimal_batch_size(batch_bound, times)), 1)
        return metrics

    def state(self) -> State:
        """Return the measurements for a checkpoint. Collective."""
        state = State.nested({"noise": self._monitor.state()})
        state.counters["updates"] = self._updates
        return state

    def load_state(self, state: State) -> None:
        """Restore the measurements from a checkpoint, which was taken between updates. Local."""
        self._monitor.load_state(state.below("noise"))
        self._updates = int(state.counters["updates"] or 0)

    def restart_update(self) -> None:
        """Begin the running update anew, after a checkpoint was restored once more. Local."""
        self._begin_update()

    def close(self, *, collective: bool) -> None:
        """Remove all hooks; with `collective`, all ranks also complete their all-reduces."""
        self._cleanup.close()
        if collective:
            self._monitor.finish_pending()
            self._message.wait_sum_allreduce()

    @property
    def _counted_samples(self) -> int:
        """The samples of all ranks so far, assuming that all ranks have equal batch sizes."""
        return sum(loader.samples for loader in self._loaders) + self._input_samples

    def _samples_of_update(self) -> int:
        """Return the samples of all ranks in the update that is ending."""
        samples = self._counted_samples - self._samples_before
        if not self._loaders and not self._input_samples:
            raise UsageError(
                "diversity= must know the batch size, but track has no loader, and the model has "
                "not been called with a tensor. Give track the loader: loader=loader"
            )
        return samples

    def _gradient_scale(self) -> float:
        """Return the factor by which the sum of an update's passes exceeds its mean gradient."""
        return float(self._loop.scaler.get_scale()) if self._loop.scaler else 1.0

    def _begin_update(self) -> None:
        self._samples_before = self._counted_samples
        if self._measures:
            self._monitor.begin_update(self._updates)

    def _end_update(self) -> None:
        """Finish measuring an update, and begin the next. Collective."""
        loop = self._loop
        samples = self._samples_of_update() / loop.comm.size
        self._monitor.end_update(samples, self._gradient_scale)
        self._updates += 1

        now_s = time.perf_counter()
        totals = self._totals
        compute_s = loop.observer.pop_compute_seconds() if loop.observer else 0.0
        if self._last_update_s is not None:  # the first update has no known start
            totals.step_s += now_s - self._last_update_s
            totals.compute_s += compute_s
            totals.steps_timed += 1
            if profile_marks.distorts_times:
                totals.steps_profiled += 1
            totals.samples_timed += samples
        self._last_update_s = now_s
        if self._updates % self._reduce_every == 0:
            self._reduce_totals()
        self._begin_update()

    def _reduce_totals(self) -> None:
        """Read the previous all-reduce of the times and losses, and start the next. Collective."""
        if sums := self._message.wait_sum_allreduce():
            self._use_reduced_totals(sums)
        totals = self._totals
        totals.measure_s = self._monitor.elapsed_s
        if synchronizer := self._loop.model.synchronizer:
            totals.sync_s = synchronizer.elapsed_s
        self._message.start_sum_allreduce(totals)
        # The loss and the sample count cover one interval, whereas the times are running totals.
        totals.loss = 0.0
        totals.samples = 0.0

    def _use_reduced_totals(self, sums: SummedStepStats) -> None:
        self._monitor.adjust_measuring_interval(sums)
        self._time_model.record_reduced_totals(self._reduced, sums, self._loop.comm.size, None)
        self._reduced = sums

    def _forget_earlier_batches(self) -> None:
        """Count only the latest batch for this update, because the loop has dropped gradients."""
        latest = sum(loader.last_batch_samples for loader in self._loaders)
        self._samples_before = self._counted_samples - latest - self._last_input_samples

    def _count_input_samples(self, _: nn.Module, args: Any, kwargs: Any) -> None:
        leaves = (leaf for leaf in iter_leaves([args, kwargs]) if isinstance(leaf, Tensor))
        first = next((leaf for leaf in leaves if leaf.ndim), None)
        if first is not None and torch.is_grad_enabled():  # a validation does not count
            self._last_input_samples = len(first) * self._loop.comm.size
            self._input_samples += self._last_input_samples
