"""Metrics of a custom training loop: `track.record(loss=loss, f1=f1)`.

Each rank adds up its values per step, on a GPU without synchronizing. After a window of a few steps
one small non-blocking all-reduce adds the windows of all ranks, and rank 0 writes the lines.

A value that is recorded at every step is averaged over the steps since the previous line. Any other
value, such as a validation accuracy, gets a line at its own step. No line spans two epochs.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from numbers import Real
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpctrain.clock import Every, Reached, Stand
from hpctrain.errors import UsageError
from hpctrain.runs.metrics.name_checks import MetricNames
from hpctrain.runs.metrics.run_logger import Journal
from hpctrain.transport.communicator import Communicator, Handle
from hpctrain.transport.pinned_memory import HostCopy

_COLUMNS = ("loss", "accuracy")
"""Names that have a field of their own in a line; the others stand under `metrics`."""
_GPU_LAG_STEPS = 2
"""A window's values are read so many steps after it closes, when the GPU has computed them."""

Sums = dict[str, tuple[Any, float]]
"""By name: the sum of values times weights (a float, or a tensor on a GPU), and of the weights."""


@dataclass
class _Row:
    """One step of a window."""

    reached: Stand
    lr: float | None
    sums: Sums = field(default_factory=dict)
    ends_epoch: bool = False


@dataclass
class _Window:
    """Consecutive steps whose values are reduced together."""

    rows: dict[int, _Row]
    """By the number of steps since the previous window; row 0 has late values of its last step."""
    fields: dict[str, Any]
    """Timing and batch size, which all lines of the window share."""
    n_steps: int
    bytes_sent: list[float]
    """Inside nodes and between nodes."""
    gpu_totals: HostCopy | None = None
    """The totals that are tensors, in the order of the rows."""
    lag_steps: int = 0
    """Steps to wait before the all-reduce starts."""
    is_written: bool = False


class MetricLogger:
    """Reduces recorded values over the ranks and writes the step lines. Collective to create.

    Args:
        comm: The ranks.
        journal: Takes the lines, on rank 0.
        every: Steps in a window.
        more_fields: Returns further fields of a line, such as the exchange's statistics.
        reached: How far the loop is when it begins.
        in_step: Whether the ranks wait for each other at every step anyway.
        on_gpu: Whether the model is on a GPU; equal on all ranks.
    """

    def __init__(
        self,
        comm: Communicator,
        journal: Journal,
        every: int,
        more_fields: Callable[[], Mapping[str, Any]],
        reached: Reached,
        *,
        in_step: bool,
        on_gpu: bool,
    ) -> None:
        self._comm, self._journal, self._more_fields = comm.duplicate(), journal, more_fields
        self._every, self._in_step, self._on_gpu = every, in_step, on_gpu
        self._due = Every(every)
        self._due.due(reached.step)
        self._names = list(_COLUMNS)
        """The names that all ranks know."""
        self._own_names, self._all_names = MetricNames(), MetricNames()
        """Apply the limits to the names of this rank, and to those of all ranks together."""
        self._exceeded_limits: set[str] = set()
        self._pending: Sums = {}
        """Recorded since the last call of `step`."""
        self._rows: dict[int, _Row] = {}
        self._epoch: object = None
        self._closed: _Window | None = None
        self._reducing: tuple[_Window, np.ndarray, Handle] | None = None
        self._last_line: tuple[int, dict[str, float]] = -1, {}
        self._first_step = reached.step + 1
        self._start = reached.step, reached.samples, time.monotonic()
        self._samples, self._batch = reached.samples, 0
        self._bytes = self._bytes_sent()

    def add(self, values: Mapping[str, Any], samples: float) -> None:
        """Add values to the present step, as `Door.record` takes them. Local; no GPU sync."""
        sums: Sums = {}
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
            if (admitted := self._own_names.admit(name)) is not None:
                sums[admitted] = number * samples, samples
        _accumulate(self._pending, sums)

    def discard_pending(self) -> None:
        """Forget the values that were added since the last step. Local."""
        self._pending = {}

    def step(self, reached: Reached, lr: float | None, epoch: object, *, complete: bool) -> None:
        """Assign the pending values to a step, and advance the reductions. Collective.

        Args:
            reached: The step that has just ended.
            lr: Its learning rate.
            epoch: Any value that changes when a new epoch begins.
            complete: False if more values may follow for this step, as after an epoch's last batch.
        """
        self._assign(reached, lr).ends_epoch |= epoch != self._epoch
        self._epoch = epoch
        is_first = reached.step == self._first_step > self._start[0]
        if complete and (self._due.due(reached.step) or is_first):
            self._start_reduction()
            self._closed = self._close_window(reached)
        elif self._in_step:
            self._finish_reduction()  # all ranks have started it, so this does not wait long
        elif self._reducing and self._comm.rank == 0:
            window, message, handle = self._reducing
            if handle.test() and not message[0, 0]:
                self._write(window, message, [])
        if self._closed:
            self._closed.lag_steps -= 1
            if self._closed.lag_steps < 0:
                self._start_reduction()

    def flush(self, reached: Reached, lr: float | None) -> None:
        """Write everything that was recorded up to here. Collective."""
        self._assign(reached, lr)
        self._start_reduction()
        has_news = reached.step > self._start[0] or any(row.sums for row in self._rows.values())
        if any(self._comm.allgather_json(has_news or self._own_names.has_warnings)):
            self._closed = self._close_window(reached)
            self._start_reduction()
        self._finish_reduction()

    def _assign(self, reached: Reached, lr: float | None) -> _Row:
        # The last batch of an epoch is smaller, so a line has the largest batch of its window.
        self._batch = max(self._batch, reached.samples - self._samples)
        self._samples = reached.samples
        stand = Stand(reached.step, reached.samples, reached.epoch)
        index = min(reached.step - self._start[0], self._every)
        row = self._rows.setdefault(index, _Row(stand, lr))
        row.reached, row.lr = stand, lr
        _accumulate(row.sums, self._pending)
        self._pending = {}
        return row

    def _close_window(self, reached: Reached) -> _Window:
        step, samples, now_s = reached.step, reached.samples, time.monotonic()
        n_steps, passed_s = max(step - self._start[0], 1), now_s - self._start[2]
        n_samples = samples - self._start[1]
        fields = {
            "step_s": passed_s / n_steps,
            "samples_per_s": n_samples / passed_s if n_samples else None,
            "batch_global": self._batch or None,
            "bytes_source": self._comm.ledger.source,
            **self._more_fields(),
        }
        bytes_before, self._bytes = self._bytes, self._bytes_sent()
        window = _Window(self._rows, fields, n_steps, (self._bytes - bytes_before).tolist())
        self._rows, self._batch, self._start = {}, 0, (step, samples, now_s)
        totals = [total for row in window.rows.values() for total, _ in row.sums.values()]
        if tensors := [total for total in totals if isinstance(total, Tensor)]:
            window.gpu_totals = HostCopy(torch.stack([t.to(tensors[0].device) for t in tensors]))
        window.lag_steps = _GPU_LAG_STEPS if self._on_gpu else 0
        return window

    def _start_reduction(self) -> None:
        """Start the all-reduce of the closed window, if there is one. Collective.

        The message has shape (2 + (every + 1) * names, 2): whether a rank has new or refused names,
        the bytes sent, and the total and weight of each name in each row.
        """
        window, self._closed = self._closed, None
        if window is None:
            return
        self._finish_reduction()
        copied = iter(window.gpu_totals.read().tolist() if window.gpu_totals else ())
        columns = {name: column for column, name in enumerate(self._names)}
        table = np.zeros((self._every + 1, len(columns), 2))
        for index, row in window.rows.items():
            sums, row.sums = row.sums, {}
            for name, (total, weight) in sums.items():
                pair = next(copied) if isinstance(total, Tensor) else total, weight
                if name in columns:
                    table[index, columns[name]] = pair
                else:
                    row.sums[name] = pair  # sent as text when the reduction has ended
        has_new_names = any(row.sums for row in window.rows.values())
        has_new_names |= self._own_names.has_warnings
        message = np.vstack([(has_new_names, 0), window.bytes_sent, table.reshape(-1, 2)])
        self._reducing = window, message, self._comm.iallreduce(message)

    def _finish_reduction(self) -> None:
        """Wait for the all-reduce under way, if any, and write its lines. Collective."""
        if self._reducing is None:
            return
        (window, message, handle), self._reducing = self._reducing, None
        handle.wait()
        new = self._gather_new_names(window) if message[0, 0] else []
        if self._comm.rank == 0:
            self._write(window, message, new)
        self._names = sorted({*self._names, *(name for _, sums in new for name in sums)})

    def _gather_new_names(self, window: _Window) -> list[tuple[int, Sums]]:
        """Return all ranks' sums under new names, by row, and warn of refused names. Collective."""
        own = [(index, row.sums) for index, row in window.rows.items() if row.sums]
        gathered = self._comm.allgather_json([own, self._own_names.take_warnings()])
        admit = self._all_names.admit
        new = [
            (index, {name: pair for name, pair in sums.items() if admit(name) is not None})
            for rows, _ in gathered
            for index, sums in rows
        ]
        for warnings in [*(warnings for _, warnings in gathered), self._all_names.take_warnings()]:
            for limit in sorted(warnings.keys() - self._exceeded_limits):
                self._exceeded_limits.add(limit)
                self._journal.warn(window.rows[min(window.rows)].reached, warnings[limit])
        return new

    def _write(self, window: _Window, message: np.ndarray, new: list[tuple[int, Sums]]) -> None:
        """Write the lines of a reduced window, unless they are written. Local, on rank 0."""
        if window.is_written:
            return
        window.is_written = True
        rows, last = window.rows, max(window.rows)
        table: Any = message[2:].reshape(self._every + 1, -1, 2).tolist()
        known: list[Sums] = [dict(zip(self._names, pairs, strict=True)) for pairs in table]
        reduced: dict[int, Sums] = {index: {} for index in rows}
        for index, sums in [*enumerate(known), *new]:
            weighted = {name: pair for name, pair in sums.items() if pair[1]}
            _accumulate(reduced.get(index, reduced[last]), weighted)
        of_steps = [set(sums) for index, sums in reduced.items() if index]
        at_every_step = set.intersection(*of_steps) if of_steps else set()
        intra, inter = (round(count / window.n_steps) for count in message[1])
        fields = {"bytes_sent_intra": intra, "bytes_sent_inter": inter} | window.fields
        since_line: Sums = {}
        for index, row in rows.items():
            _accumulate(since_line, reduced[index])
            is_boundary = row.ends_epoch or not index or bool(since_line.keys() - at_every_step)
            if (is_boundary and since_line) or index == last > 0:
                self._write_line(row, since_line, fields)
                since_line = {}

    def _write_line(self, row: _Row, sums: Sums, fields: Mapping[str, Any]) -> None:
        means = {name: total / weight for name, (total, weight) in sums.items()}
        if row.reached.step == self._last_line[0]:  # such as an evaluation after the last save
            means = self._last_line[1] | means
        self._last_line = row.reached.step, dict(means)
        columns = {name: means.pop(name, None) for name in _COLUMNS}
        self._journal.line(row.reached, **columns, **fields, lr=row.lr, metrics=means or None)

    def _bytes_sent(self) -> np.ndarray:
        """Return the bytes sent so far inside nodes and between nodes, shape (2,). Local."""
        ledger = self._comm.ledger
        return np.array([ledger.bytes_sent_intra, ledger.bytes_sent_inter], np.float64)


def _accumulate(sums: Sums, more: Sums) -> None:
    for name, (total, weight) in more.items():
        before, weights = sums.get(name, (None, 0.0))
        sums[name] = total if before is None else before + total, weight + weights
