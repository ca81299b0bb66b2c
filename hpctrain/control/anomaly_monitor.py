"""Carries each rank's step times and high losses to rank 0, which warns of slow nodes and spikes.

The ranks post small messages to a mailbox, and nobody waits for them. So it does not matter if
ranks make different numbers of steps, and no decision of the training depends on them. Nothing is
kept in checkpoints: a resumed run starts to observe anew.
"""

from __future__ import annotations

import contextlib
import os
import weakref
from collections.abc import Callable

import numpy as np

from hpctrain.control import slow_node_detection
from hpctrain.control.loss_spike_detection import HighLoss, LossSpikeDetector, LossSpikeReporter
from hpctrain.control.slow_node_detection import RankSpeed, SlowNodeDetector, SpeedWindow
from hpctrain.transport import profile_marks
from hpctrain.transport.communicator import AsyncMailbox, Communicator

_SPEED = 0
_HIGH_LOSS = 1
"""The kinds of messages: (_SPEED, *RankSpeed, largest rise of the loss), (_HIGH_LOSS, *HighLoss).
"""


class AnomalyMonitor:
    """Watches a training for slow nodes and loss spikes; all entry points use it.

    The constructor is collective.

    Args:
        comm: All ranks, which must be processes of their own.
        warn: Called on rank 0 with the text of each warning.
    """

    def __init__(self, comm: Communicator, warn: Callable[[str], None]) -> None:
        self._rank = comm.rank
        self._warn = warn
        self._mailbox = comm.mailbox() if comm.size > 1 else None
        self._window = SpeedWindow()
        self._losses = LossSpikeDetector()
        self._slow_nodes = SlowNodeDetector(comm.topology)
        self._spikes = LossSpikeReporter(comm.topology)
        self._core_waits = _CoreWaitClock() if comm.size > 1 else None
        """None for a single rank, whose speed is compared with no other."""
        self._waited_before_s = self._waited_s = 0.0

    def begin_own_work(self) -> None:
        """Start measuring how long this rank waits for a CPU core during a step. Local."""
        if self._core_waits:
            self._waited_before_s = self._core_waits.total_s()

    def end_own_work(self) -> None:
        """Stop measuring the wait for a CPU core. A step's last call takes effect. Local."""
        if self._core_waits:
            self._waited_s = self._core_waits.total_s() - self._waited_before_s

    def record_loss(self, step: int, loss: float, samples: float) -> None:
        """Check this rank's mean loss over the `samples` samples of a step. Local."""
        if high := self._losses.check_loss(step, loss, samples):
            self._send(_HIGH_LOSS, *high)

    def end_step(self, own_s: float | None, samples: float) -> None:
        """Count a step of this rank, and give the warnings that are due on rank 0. Local.

        Args:
            own_s: The time until this rank had its gradients; None if it was not measured.
            samples: The size of this rank's batch.
        """
        if profile_marks.distorts_times:
            own_s = None
        if self._mailbox:
            self._compare_speeds(self._mailbox, own_s, samples)
        for warning in self._spikes.collect_warnings():
            self._warn(warning)

    def _compare_speeds(self, mailbox: AsyncMailbox, own_s: float | None, samples: float) -> None:
        speed = None if own_s is None else RankSpeed(own_s, own_s - self._waited_s, samples)
        if medians := self._window.add_step(speed):
            self._send(_SPEED, *medians, self._losses.largest_rise)
        if self._rank != 0:
            return
        self._receive(mailbox.poll())
        window_steps = slow_node_detection.WINDOW_STEPS
        # Compare the speeds a few steps after a window's end, so that the other ranks' messages
        # have had time to arrive.
        is_due = self._window.n_steps % window_steps == window_steps // 5
        if is_due and (warning := self._slow_nodes.find_warning()):
            self._warn(warning)

    def flush(self, *, collective: bool) -> None:
        """Report the pending loss spikes when training ends.

        With `collective` all ranks make the call, and all messages arrive first. Otherwise it is
        local, as is needed after an error.
        """
        if self._mailbox:
            self._receive(self._mailbox.drain() if collective else self._mailbox.poll())
        for warning in self._spikes.collect_warnings(final=True):
            self._warn(warning)

    def _send(self, *numbers: float) -> None:
        message = np.array(numbers, np.float64)
        if self._rank != 0 and self._mailbox:
            self._mailbox.post(0, message)
        else:
            self._receive([(0, message)])

    def _receive(self, messages: list[tuple[int, np.ndarray]]) -> None:
        for rank, payload in messages:
            kind, *numbers = payload.view(np.float64).tolist()
            if kind == _HIGH_LOSS:
                self._spikes.record_high_loss(rank, HighLoss(*numbers))
            else:
                largest_rise = numbers.pop()
                self._spikes.largest_rise = max(self._spikes.largest_rise, largest_rise)
                self._slow_nodes.record_speed(rank, RankSpeed(*numbers))


class _CoreWaitClock:
    """Measures how long the creating thread was runnable but waited for a CPU core. Local."""

    def __init__(self) -> None:
        self._file: int | None = None
        self._total_ns = 0
        with contextlib.suppress(OSError):
            self._file = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
            weakref.finalize(self, os.close, self._file)

    def total_s(self) -> float:
        """Return the seconds waited so far; 0 if the kernel does not count them."""
        if self._file is not None:
            with contextlib.suppress(OSError):  # the thread may have ended
                # The file is one short line: the time running, the time waiting, and a count.
                self._total_ns = int(os.pread(self._file, 128, 0).split()[1])
        return self._total_ns / 1e9
