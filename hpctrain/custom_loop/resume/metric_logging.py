"""Aggregation and logging of a custom loop's metrics: `track.record(loss=loss, f1=f1)`.

Each rank sums its values per step, on a GPU without a host sync. After a window of a few steps, one
small non-blocking all-reduce adds the windows of all ranks, and rank 0 writes the rows of
metrics.jsonl.

A value that is recorded at every step is averaged over the steps since the previous row. Any other
value, such as a validation accuracy, gets a row at its own step. No row spans two epochs.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from numbers import Real
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpctrain.clock import IntervalTrigger, ProgressSnapshot, TrainingProgress
from hpctrain.errors import UsageError
from hpctrain.runs.metrics.metric_name_checks import REFUSING_STEPS, MetricNameFilter
from hpctrain.runs.metrics.run_logger import RunLogger
from hpctrain.transport.communicator import AsyncOpHandle, Communicator
from hpctrain.transport.pinned_memory import AsyncHostCopy

_TOP_LEVEL_METRICS = ("loss", "accuracy")
"""Metrics with a top-level field in a metrics row; all others are nested under `metrics`."""
_NEW_NAMES_FLAG = (0, 0)
_BYTES_ROW = 1
_FIRST_METRIC_ROW = 2
"""Positions in the message of `MetricLogger._start_allreduce`."""
_GPU_LAG_STEPS = 2
"""A window's values are read so many steps after it closes, when the GPU has computed them."""

WeightedSums = dict[str, tuple[Any, float]]
"""Maps a metric's name to (weighted sum, total weight); the sum is a float or a GPU tensor."""


@dataclass
class _StepMetrics:
    """The metric values, learning rate and training progress that were logged for one step."""

    progress: ProgressSnapshot
    lr: float | None
    sums: WeightedSums
    ends_epoch: bool = False


@dataclass
class _MetricsWindow:
    """Consecutive steps whose metrics are all-reduced in one message."""

    rows: dict[int, _StepMetrics]
    """Per-step metrics by offset from the previous window; row 0 has late values of its last step.
    """
    fields: dict[str, Any]
    """Timing and batch size, shared by all metrics rows of the window."""
    n_steps: int
    bytes_sent: list[float]
    """Bytes sent during the window: intra-node and inter-node."""
    gpu_totals: AsyncHostCopy | None = None
    """The totals that are tensors, in the order of the rows."""
    lag_steps: int = 0
    """Steps to wait before the all-reduce starts."""
    is_written: bool = False


class MetricLogger:
    """Averages recorded metrics over the ranks and logs them. Collective to create.

    Args:
        comm: The communicator of the training ranks.
        logger: Writes the rows, on rank 0.
        every: Number of steps in a logging window.
        extra_fields: Returns further fields of a row, such as gradient exchange statistics.
        progress: The training progress at the start of the loop.
        synchronous: True if the ranks wait for each other at every step anyway.
        on_gpu: True if the model is on a GPU; must be equal on all ranks.
    """

    def __init__(
        self,
        comm: Communicator,
        logger: RunLogger,
        every: int,
        extra_fields: Callable[[], Mapping[str, Any]],
        progress: TrainingProgress,
        *,
        synchronous: bool,
        on_gpu: bool,
    ) -> None:
        self._comm = comm.duplicate()
        self._logger = logger
        self._extra_fields = extra_fields
        self._every = every
        self._synchronous = synchronous
        self._on_gpu = on_gpu
        self._trigger = IntervalTrigger(every)
        self._trigger.should_fire(progress.step)  # skips the intervals before a resume
        self._names = list(_TOP_LEVEL_METRICS)
        """The metric names that all ranks know, in the order of the all-reduce message."""
        self._local_names = MetricNameFilter()
        self._all_names = MetricNameFilter()
        """Enforce the limits on metric names: for this rank, and for all ranks together."""
        self._exceeded_limits: set[str] = set()
        self._pending: WeightedSums = {}
        """Values recorded since the end of the previous step."""
        self._rows: dict[int, _StepMetrics] = {}
        self._epoch: object = None
        self._closed_window: _MetricsWindow | None = None
        self._in_flight: tuple[_MetricsWindow, np.ndarray, AsyncOpHandle] | None = None
        # The step and the means of the row that was written last.
        self._last_row: tuple[int, dict[str, float]] = -1, {}
        self._first_step = progress.step + 1
        self._window_start_step = progress.step
        self._window_start_samples = progress.samples
        self._window_start_s = time.monotonic()
        self._samples = progress.samples
        self._batch = 0
        self._bytes = self._bytes_sent()

    def add_values(self, values: Mapping[str, Any], samples: float) -> None:
        """Add metric values, weighted by `samples`, to the current step. Local; no GPU sync."""
        sums: WeightedSums = {}
        for name, value in values.items():
            if isinstance(value, Tensor) and value.numel() == 1:
                number = value.detach().reshape(()).double() if value.is_cuda else value.item()
            elif isinstance(value, (Real, np.generic)):
                number = float(value)
            else:
                raise UsageError(
                    f"record({name}=...) takes a number or a tensor of one element; got "
                    f"{value!r:.60}. Give each number a name of its own"
                )
            if (admitted := self._local_names.sanitize_or_reject(name)) is not None:
                sums[admitted] = number * samples, samples
        _add_weighted_sums(self._pending, sums)

    def discard_current_step_values(self) -> None:
        """Drop the metric values that were logged since the last training step ended. Local."""
        self._pending = {}

    def finish_step_metrics(
        self, progress: TrainingProgress, lr: float | None, epoch: object, *, complete: bool
    ) -> None:
        """Close the metrics of the training step that has just ended. Collective.

        Every few steps this starts a non-blocking all-reduce of the collected metrics, and rank 0
        writes them to the metrics file once it has finished.

        Args:
            progress: The step that has just ended.
            lr: Its learning rate.
            epoch: Any value that changes when a new epoch begins.
            complete: False if more values may follow for this step, as after an epoch's last batch.
        """
        row = self._store_step_metrics(progress, lr)
        progress = row.progress  # a snapshot is faster to read
        if epoch != self._epoch:
            row.ends_epoch = True
        self._epoch = epoch
        # The first step is logged at once, unless a window has already been closed after it.
        is_first = progress.step == self._first_step and progress.step > self._window_start_step
        if complete and (self._trigger.should_fire(progress.step) or is_first):
            self._start_allreduce()
            self._closed_window = self._close_metrics_window(progress)
        elif self._synchronous:
            self._finish_allreduce()  # all ranks have started it, so this does not wait long
        elif self._in_flight and self._comm.rank == 0:
            window, message, handle = self._in_flight
            if handle.test() and not message[_NEW_NAMES_FLAG]:
                self._write_reduced_metrics(window, message, [])
        if self._closed_window:
            self._closed_window.lag_steps -= 1
            if self._closed_window.lag_steps < 0:
                self._start_allreduce()

    def flush(self, progress: TrainingProgress, lr: float | None) -> None:
        """All-reduce and write all metrics recorded so far. Collective."""
        self._store_step_metrics(progress, lr)
        self._start_allreduce()
        has_steps = progress.step > self._window_start_step
        has_data = has_steps or any(row.sums for row in self._rows.values())
        if any(self._comm.allgather_json(has_data or self._local_names.has_problems)):
            self._closed_window = self._close_metrics_window(progress)
            self._start_allreduce()
        self._finish_allreduce()

    def _store_step_metrics(self, progress: TrainingProgress, lr: float | None) -> _StepMetrics:
        """Store the metric values logged since the previous step under the given step.

        Returns all metrics of that step.
        """
        snapshot = ProgressSnapshot(progress.step, progress.samples, progress.epoch)
        # The last batch of an epoch is smaller, so a line has the largest batch of its window.
        self._batch = max(self._batch, snapshot.samples - self._samples)
        self._samples = snapshot.samples
        row = _StepMetrics(snapshot, lr, self._pending)
        self._pending = {}
        # The message has a fixed size, so the extra steps of a longer window share its last row.
        index = min(snapshot.step - self._window_start_step, self._every)
        if earlier := self._rows.get(index):
            _add_weighted_sums(earlier.sums, row.sums)
            row = _StepMetrics(snapshot, lr, earlier.sums, earlier.ends_epoch)
        self._rows[index] = row
        return row

    def _close_metrics_window(self, progress: TrainingProgress) -> _MetricsWindow:
        """Close the current group of steps whose metrics are all-reduced together, and return it.

        This computes their throughput, and starts copying metric sums from the GPU to the host.
        """
        step = progress.step
        samples = progress.samples
        now_s = time.monotonic()
        n_steps = max(step - self._window_start_step, 1)
        elapsed_s = now_s - self._window_start_s
        n_samples = samples - self._window_start_samples
        fields = {
            "step_s": elapsed_s / n_steps,
            "samples_per_s": n_samples / elapsed_s if n_samples else None,
            "batch_global": self._batch or None,
            "bytes_source": self._comm.ledger.source,
            **self._extra_fields(),
        }
        bytes_before = self._bytes
        self._bytes = self._bytes_sent()
        window = _MetricsWindow(self._rows, fields, n_steps, (self._bytes - bytes_before).tolist())
        self._rows = {}
        self._batch = 0
        self._window_start_step = step
        self._window_start_samples = samples
        self._window_start_s = now_s
        totals = [total for row in window.rows.values() for total, _ in row.sums.values()]
        if tensors := [total for total in totals if isinstance(total, Tensor)]:
            stacked = torch.stack([t.to(tensors[0].device) for t in tensors])
            window.gpu_totals = AsyncHostCopy(stacked)
        window.lag_steps = _GPU_LAG_STEPS if self._on_gpu else 0
        return window

    def _start_allreduce(self) -> None:
        """Start a non-blocking all-reduce of the metrics of the last few steps. Collective.

        Does nothing unless such a window of steps has been closed and not yet sent. The message has
        shape (2 + (every + 1) * names, 2): whether a rank has new or refused names, the bytes sent,
        and the total and weight of each name in each row.
        """
        window = self._closed_window
        self._closed_window = None
        if window is None:
            return
        self._finish_allreduce()
        copied = iter(window.gpu_totals.wait_and_get_tensor().tolist() if window.gpu_totals else ())
        columns = {name: column for column, name in enumerate(self._names)}
        table = np.zeros((self._every + 1, len(columns), 2))
        for index, row in window.rows.items():
            sums = row.sums
            row.sums = {}
            for name, (total, weight) in sums.items():
                host_total = next(copied) if isinstance(total, Tensor) else total
                pair = (host_total, weight)
                if name in columns:
                    table[index, columns[name]] = pair
                else:
                    row.sums[name] = pair  # sent as text when the reduction has ended
        has_new_names = any(row.sums for row in window.rows.values())
        has_new_names |= self._local_names.has_problems
        message = np.concatenate([[(has_new_names, 0), window.bytes_sent], table.reshape(-1, 2)])
        self._in_flight = window, message, self._comm.iallreduce(message)

    def _finish_allreduce(self) -> None:
        """Wait for the running all-reduce of metrics, if any, and write the result. Collective."""
        if self._in_flight is None:
            return
        window, message, handle = self._in_flight
        self._in_flight = None
        handle.wait()
        new = self._allgather_new_metrics(window) if message[_NEW_NAMES_FLAG] else []
        if self._comm.rank == 0:
            self._write_reduced_metrics(window, message, new)
        new_names = {name for _, sums in new for name in sums}
        self._names = sorted(new_names.union(self._names))

    def _allgather_new_metrics(self, window: _MetricsWindow) -> list[tuple[int, WeightedSums]]:
        """All-gather the metrics logged under names that not all ranks know yet. Collective.

        They have no slot in the all-reduce message.

        Raises:
            UsageError: On all ranks, if a name exceeds a limit in the first steps of a new run.
        """
        local = [(index, row.sums) for index, row in window.rows.items() if row.sums]
        progress = window.rows[max(window.rows)].progress
        is_early = self._first_step == 1 and progress.step <= REFUSING_STEPS
        gathered = self._comm.allgather_json([local, self._local_names.pop_problems(), is_early])
        admit = self._all_names.sanitize_or_reject
        new: list[tuple[int, WeightedSums]] = []
        problems: dict[str, str] = {}
        for rows, problems_of_rank, _ in gathered:
            problems = problems_of_rank | problems
            for index, sums in rows:
                admitted = {name: pair for name, pair in sums.items() if admit(name) is not None}
                new.append((index, admitted))
        problems = self._all_names.pop_problems() | problems
        for limit in sorted(problems.keys() - self._exceeded_limits):
            if all(is_early for _, _, is_early in gathered):
                raise UsageError(problems[limit])
            self._exceeded_limits.add(limit)
            self._logger.warn(window.rows[min(window.rows)].progress, problems[limit])
        return new

    def _write_reduced_metrics(
        self, window: _MetricsWindow, message: np.ndarray, new: list[tuple[int, WeightedSums]]
    ) -> None:
        """Write the all-reduced metrics of a few steps to the metrics file, at most once.

        Local, on rank 0.
        """
        if window.is_written:
            return
        window.is_written = True
        rows = window.rows
        last = max(window.rows)
        table: Any = message[_FIRST_METRIC_ROW:].reshape(self._every + 1, -1, 2).tolist()
        known: list[WeightedSums] = [dict(zip(self._names, pairs, strict=True)) for pairs in table]
        reduced: dict[int, WeightedSums] = {index: {} for index in rows}
        for index, sums in [*enumerate(known), *new]:
            weighted = {name: (total, weight) for name, (total, weight) in sums.items() if weight}
            # Values for a step that rank 0 has no row for go into its last row.
            _add_weighted_sums(reduced.get(index, reduced[last]), weighted)
        # Row 0 is no step of this window: it has late values of the previous one.
        names_by_step = [set(sums) for index, sums in reduced.items() if index != 0]
        at_every_step = set.intersection(*names_by_step) if names_by_step else set()
        intra, inter = (round(count / window.n_steps) for count in message[_BYTES_ROW].tolist())
        fields = {"bytes_sent_intra": intra, "bytes_sent_inter": inter} | window.fields
        since_row: WeightedSums = {}
        for index, row in rows.items():
            _add_weighted_sums(since_row, reduced[index])
            is_of_previous_window = index == 0
            has_occasional_metric = bool(since_row.keys() - at_every_step)
            is_boundary = row.ends_epoch or is_of_previous_window or has_occasional_metric
            ends_window = index == last and last > 0
            if (is_boundary and since_row) or ends_window:
                self._write_row(row, since_row, fields)
                since_row = {}

    def _write_row(self, row: _StepMetrics, sums: WeightedSums, fields: Mapping[str, Any]) -> None:
        means = {name: total / weight for name, (total, weight) in sums.items()}
        last_step, last_means = self._last_row
        if row.progress.step == last_step:  # such as an evaluation after the last save
            means = last_means | means
        self._last_row = row.progress.step, dict(means)
        columns = {name: means.pop(name, None) for name in _TOP_LEVEL_METRICS} | dict(fields)
        self._logger.log_custom_loop_step(row.progress, **columns, lr=row.lr, metrics=means or None)

    def _bytes_sent(self) -> np.ndarray:
        """Return the bytes sent so far inside nodes and between nodes, shape (2,). Local."""
        ledger = self._comm.ledger
        return np.array([ledger.bytes_sent_intra, ledger.bytes_sent_inter], np.float64)


def _add_weighted_sums(sums: WeightedSums, addends: WeightedSums) -> None:
    for name, (total, weight) in addends.items():
        before, weights = sums.get(name, (None, 0.0))
        new_total = total if before is None else before + total
        sums[name] = (new_total, weight + weights)
