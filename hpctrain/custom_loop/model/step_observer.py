"""Measures the steps of a script's own loop for the warnings of slow nodes and loss spikes.

Under DDP and `attach`, `backward()` returns only when all ranks have their gradients. So a rank is
timed until autograd has produced its last gradient, from the previous update or batch boundary. The
ranks start together, and a collective in between only makes their times more equal: it can hide a
slow rank, but does not make the waiting ones look slow.

The hooks are on two parameters and on the optimizer, and not on the module, which may be compiled,
copied or pickled. Nothing waits for a GPU.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Protocol

import torch
from torch import Tensor

from hpctrain.control.anomaly_monitor import AnomalyMonitor
from hpctrain.control.stopwatch import Moment, Stopwatch
from hpctrain.custom_loop.core.multi_optimizer import optimizer_params
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel
from hpctrain.custom_loop.updates.counter import call_after_updates
from hpctrain.custom_loop.updates.hooks import Stage
from hpctrain.errors import warn_user
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.pinned_memory import AsyncHostCopy


class TrackedRun(Protocol):
    """The part of `RunReporter`'s interface that `StepObserver` uses."""

    @property
    def running_step(self) -> int:
        """The number that the step in progress will have in the metrics file."""

    @property
    def last_batch_samples(self) -> int:
        """The size of the tracked loaders' last batches; 0 if there are none."""

    def log_warning(self, text: str) -> bool:
        """Print a warning and write it to metrics.jsonl; False if the run has ended."""


class StepObserver:
    """Passes the step times and losses of a script's first model to an `AnomalyMonitor`.

    The constructor is collective; the methods are local unless they say otherwise.

    Attributes:
        manager: Knows the step number and the batch size, and writes to metrics.jsonl; None until
            the script calls `track`.
        share: This rank's relative share of the batch from `hpctrain.share`.
        samples: The size of this rank's batch, if the script states it.
    """

    def __init__(self, comm: Communicator, model: CheckpointedModel) -> None:
        self.manager: TrackedRun | None = None
        self.share = 1.0
        self.samples: int | None = None
        self._monitor = AnomalyMonitor(comm, self._warn)
        self._model = model.user_model
        self._start: Moment | None = None
        self._end: Moment | None = None
        """The moment of the latest gradient; `_start` is that of the step's start."""
        self._timed_steps: deque[tuple[Moment, Moment, float]] = deque()
        self._losses: deque[tuple[int, AsyncHostCopy, float]] = deque()
        """The losses that wait for the GPU to compute them, with their steps and batch sizes."""
        self.sums_compute_time = False
        """True if the times of the passes are kept for `pop_compute_seconds`."""
        self._timed_passes: deque[tuple[Moment, Moment]] = deque()
        self._has_trained = False
        """True if a gradient or an update was made since the last loss."""
        params = [p for p in optimizer_params(model.optimizer) if p.requires_grad and p.is_leaf]
        self._stopwatch = Stopwatch(params[0].device if params else None)
        call_after_updates(model.hooks, Stage.TIMING, self._end_step)
        # The first parameter's gradient comes last, unless it is unused or gets frozen.
        watched = params[:1]
        if len(params) > 1:
            watched.append(params[-1])
        for parameter in watched:
            mark = torch.compiler.disable(self._mark_gradient)
            model.cleanup.enter_context(parameter.register_post_accumulate_grad_hook(mark))

    def restart_timer(self) -> None:
        """Start timing anew, after this rank may have waited for others."""
        self._monitor.begin_own_work()
        if self.sums_compute_time and self._start is not None and self._end is not None:
            self._timed_passes.append((self._start, self._end))
        self._start = self._record_moment()
        self._end = None

    def pop_compute_seconds(self) -> float:
        """Return the seconds of the forward and backward passes timed since the last call."""
        seconds = 0.0
        while self._timed_passes:
            start, end = self._timed_passes[0]
            if not self._stopwatch.has_passed(end):
                break
            self._timed_passes.popleft()
            seconds += self._stopwatch.seconds_between(start, end)
        return seconds

    def record_loss(self, loss: Any) -> None:
        """Check a loss that the script has logged, unless it is that of a validation."""
        if self.manager is None or not (self._has_trained and self._model.training):
            return
        self._has_trained = False
        step = self.manager.running_step
        samples = self._batch_size
        if isinstance(loss, Tensor) and loss.is_cuda:
            self._losses.append((step, AsyncHostCopy(loss.detach()), samples))
        else:
            value = loss.item() if isinstance(loss, Tensor) else float(loss)
            self._monitor.record_loss(step, value, samples)

    def flush(self, *, collective: bool) -> None:
        """Give the remaining warnings; with `collective`, all ranks make the call."""
        if collective:  # after an error the GPU may be unusable
            self._read_gpu_losses(wait=True)
        self._monitor.flush(collective=collective)

    @property
    def _batch_size(self) -> float:
        """The size of this rank's batch, in a unit that is the same on all ranks."""
        if self.samples is not None:
            return self.samples if self.share else 0.0
        if self.manager is None:
            return self.share
        return self.share * max(self.manager.last_batch_samples, 1)

    def _mark_gradient(self, _: Tensor) -> None:
        self._end = self._record_moment()
        self._has_trained = True
        self._monitor.end_own_work()

    def _end_step(self) -> None:
        """After an update, report the time of the latest finished step to the monitor."""
        if self._stopwatch.is_capturing_graph():
            return
        if self._end is None:  # the hooks have seen no gradient
            self._has_trained = True
        if self._start is not None and self._end is not None:
            self._timed_steps.append((self._start, self._end, self._batch_size))
        own_s = None
        samples = 0.0
        # A GPU is some steps behind the host, and reading an unfinished step would wait for it.
        while self._timed_steps:
            _, oldest_end, _ = self._timed_steps[0]
            if not self._stopwatch.has_passed(oldest_end):
                break
            start, end, samples = self._timed_steps.popleft()
            own_s = self._stopwatch.seconds_between(start, end)
        self._read_gpu_losses(wait=False)
        self._monitor.end_step(own_s, samples)
        self.restart_timer()

    def _read_gpu_losses(self, *, wait: bool) -> None:
        while self._losses:
            step, copy, samples = self._losses[0]
            if not wait and not copy.test():
                break
            self._losses.popleft()
            self._monitor.record_loss(step, copy.wait_and_get_tensor().item(), samples)

    def _record_moment(self) -> Moment | None:
        if self._stopwatch.is_capturing_graph():
            return None
        return self._stopwatch.record_moment()

    def _warn(self, text: str) -> None:
        if not (self.manager and self.manager.log_warning(text)):
            warn_user(f"warning: {text}")
