"""Hang detection for a custom training loop: one watchdog per process, for all its models.

hpctrain does not know what a script does between two steps, and a validation on rank 0 may take
hours. A late rank therefore only causes a warning. The job is aborted if a rank's process stops
responding, if `--stall` or a timeout of the user expires, or if the replicas are deadlocked.
Without such a timeout, PyTorch's default counts from when the last rank has entered a collective.
"""

from __future__ import annotations

import enum
import time
from collections.abc import Callable
from dataclasses import replace

import torch

from hpctrain.errors import EXIT_PROCESS_LOST, EXIT_USAGE, warn_user
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.failure_detection.stall_diagnosis import RankProgressStatus, StallReport
from hpctrain.transport.failure_detection.thread_stacks import is_still_in_same_wait
from hpctrain.transport.failure_detection.watchdog import Watchdog
from hpctrain.transport.group_timeouts import chosen_timeout_s, torch_timeout_s

SYNC_ROUND_PHASE = "a synchronization round in optimizer.step()"
"""The phase in which a replica waits for the other replicas."""

_WARN_S = 60.0
_HEARTBEAT_S = 2.5
_UNEVEN_WARN_S = 10.0
_UNEVEN_ABORT_S = 30.0
"""Seconds that replicas with unequal step counts may all wait before a warning and an abort."""


class SyncPoint(enum.IntEnum):
    """A place in the training loop where the ranks wait for each other, such as `backward()`.

    Each rank sends its place in an all-reduce, which reveals ranks that are out of step.
    """

    description: str
    """Human-readable name of the point, for error messages and the watchdog."""

    def __new__(cls, description: str) -> SyncPoint:
        """Create an enum member from its description, numbering the members from 0."""
        point = int.__new__(cls, len(cls.__members__))
        point._value_ = int(point)
        point.description = description
        return point

    BACKWARD = "backward()"
    STEP = "sync.step()"
    JOIN = "sync.join()"
    COLLECTIVE = "sync.mean(), sum(), gather() or broadcast()"
    PARAM_CHECK = "optimizer.step()"
    NEXT_BATCH = "the next batch or step of the loop"
    GATHER_BACKWARD = "the gradient of sync.gather()"
    DOUBLE_BACKWARD = "a derivative of the gradients"


class TrainingLoopWatchdog(Watchdog):
    """Background watchdog that reports late ranks of a custom training loop and aborts hangs.

    Creating and closing it are collective.

    Args:
        comm: The communicator.
        abort: Aborts all ranks with an exit code.
    """

    def __init__(self, comm: Communicator, abort: Callable[[int], object]) -> None:
        self.replica_handle_name = ""
        """The handle's name in messages if ranks train independently between rounds, else empty."""
        self.has_script_ended = False
        """True once this rank has run the last line of its script."""
        self._group_timeout_s: float | None = None
        self._torch_timeout_s = torch_timeout_s()
        self._wait_seen_at_s = time.monotonic()
        self._gpu_wait: tuple[torch.device, torch.cuda.Event, float] | None = None
        """The GPU, an event recorded after its latest collective, and the time of recording."""
        self._report_from_s = _WARN_S
        self._reported_s = 0.0
        self._uneven_reported = False
        super().__init__(comm, (), _WARN_S, None, warn_user, abort, heartbeat_s=_HEARTBEAT_S)

    def update_timeouts(self, warn_s: float | None = None, abort_s: float | None = None) -> None:
        """Set how long ranks may stall before a warning and before the job is aborted. Local.

        None keeps the current value. All ranks must pass the same values.

        Args:
            warn_s: Seconds without progress after which a warning names the late ranks.
            abort_s: Seconds without progress after which all ranks are aborted.
        """
        self._report_from_s = warn_s or self._report_from_s
        self._abort_s = abort_s or self._abort_s
        limits = (self._report_from_s, self._abort_s, self._group_timeout_s)
        self._warn_s = min(limit for limit in limits if limit)
        # At least four heartbeats must fit into the shortest limit.
        self._heartbeat_s = min(self._heartbeat_s, self._warn_s / 4)
        if self._abort_s and self._comm.size == 1 and self._thread is None:
            self._start_thread()

    @property
    def timeouts_s(self) -> dict[str, float | None]:
        """The timeouts that end the job, including that of the script's process group."""
        return super().timeouts_s | {"the process group's timeout": self._group_timeout_s}

    def count_ddp_as_waiting(self) -> None:
        """Report a rank in DDP's forward or backward pass as one that waits for others. Local."""
        self._uses_ddp = True

    def adopt_process_group_timeout(self) -> None:
        """Apply the timeout of the script's process group to the waits in hpctrain. Local.

        Ranks wait for a late one in MPI or in hpctrain's NCCL groups, where torch cannot apply it.
        """
        self._group_timeout_s = chosen_timeout_s()
        self._torch_timeout_s = torch_timeout_s()
        self.update_timeouts()

    def _watch_stream(self, device: torch.device) -> None:
        """Record an event that completes once the GPU has passed its queued collectives."""
        if not self._comm.is_simulated:
            event = torch.cuda.current_stream(device).record_event()
            self._gpu_wait = device, event, time.monotonic()

    def _main_thread_status(self) -> RankProgressStatus:
        """Return the status for a heartbeat, with the duration of the present wait."""
        status = super()._main_thread_status()
        # A simulated rank runs inside the transport package, so it would always seem to wait.
        if self._comm.size == 1 or self._comm.is_simulated:
            return status
        now_s = time.monotonic()
        if not is_still_in_same_wait(self._main_thread):
            self._wait_seen_at_s = now_s
        wait_s = now_s - self._wait_seen_at_s
        # Query the GPU from this thread only if training has already stalled.
        if status.idle_s >= self._warn_s:
            wait_s = max(wait_s, self._measure_gpu_wait_s())
        return replace(
            status,
            waits=status.waits or wait_s > 0,
            wait_s=min(wait_s, status.idle_s),  # the idle time leaves out a suspension of the job
            has_ended=self.has_script_ended,
        )

    def _measure_gpu_wait_s(self) -> float:
        """Return for how long the GPU's latest collective has been unfinished, or 0."""
        if self._gpu_wait is None:
            return 0.0
        device, event, queued_at_s = self._gpu_wait
        torch.cuda.set_device(device)  # a new thread would create a context on GPU 0
        return 0.0 if event.query() else time.monotonic() - queued_at_s

    def _report_stall_or_abort(self, stall: StallReport | None) -> None:
        """Warn that some ranks make no progress, or abort the job once a timeout has expired."""
        positions = [position for position, _ in self._routes.statuses if position is not None]
        if self.replica_handle_name and len(positions) == self._comm.size:  # on rank 0 only
            self.detect_uneven_step_deadlock(positions)
        if stall is None:
            # Raise the threshold to twice the last reported pause, so that a recurring evaluation
            # is reported only once, but a real hang still is.
            self._report_from_s = max(self._report_from_s, 2 * self._reported_s)
            self._last_key = None
        elif limit := self._describe_expired_timeout(stall):
            message = f"{stall.message}\n  ending all ranks after {limit}"
            self._report_and_abort(EXIT_PROCESS_LOST, message)
        elif stall.duration_s >= self._report_from_s:
            self._reported_s = stall.duration_s
            self._report_stall_if_new(stall)

    def _describe_expired_timeout(self, stall: StallReport) -> str | None:
        """Return a description of the timeout that stalled ranks have exceeded, or None."""
        if self._abort_s and stall.duration_s >= self._abort_s:
            return f"{self._abort_s:g} s (abort_s)"
        statuses = [status for status, _ in self._routes.statuses]
        # The shortest wait is the time for which all ranks have been waiting.
        all_wait_s = min(status.wait_s if status else 0.0 for status in statuses)
        if timeout_s := self._group_timeout_s:
            # Without hpctrain, a rank at the script's end would have exited instead of waiting.
            waits_s = [status.wait_s for status in statuses if status and not status.has_ended]
            if max(waits_s, default=all_wait_s) >= timeout_s:
                return f"{timeout_s:g} s (the timeout of the script's process group)"
        elif not self._abort_s and all_wait_s >= self._torch_timeout_s:
            return (
                f"{self._torch_timeout_s:g} s in which all of them have waited (PyTorch's default "
                "timeout; abort_s overrides it)"
            )
        return None

    def detect_uneven_step_deadlock(self, ranks: list[RankProgressStatus]) -> None:
        """Warn, and later abort, if replicas deadlock after unequal numbers of steps. Local.

        Replicas do not communicate between two rounds, so a replica that has finished too early is
        only noticed when all of them wait.
        """
        waited_s = min(position.idle_s for position in ranks)
        max_step = max(position.step for position in ranks)
        outside_round = [rank for rank, p in enumerate(ranks) if p.phase != SYNC_ROUND_PHASE]
        behind = [rank for rank in outside_round if ranks[rank].step < max_step]
        if not behind or waited_s < _UNEVEN_WARN_S or not all(position.waits for position in ranks):
            self._uneven_reported = False
            return
        steps = ", ".join(f"rank {rank} {position.step}" for rank, position in enumerate(ranks))
        text = (
            "the replicas wait for each other: they have made different numbers of steps "
            f"({steps}), and rank {behind[0]} is in {ranks[behind[0]].phase}. All ranks need the "
            "same number of batches, as from hpctrain.share(loader), and none may skip a step. "
            "Each replica also has its own validation loss, so for early stopping, validate inside "
            f"`with {self.replica_handle_name}.average():`"
        )
        if waited_s >= _UNEVEN_ABORT_S:
            self._report_and_abort(EXIT_USAGE, f"{text}; ending all ranks")
        elif not self._uneven_reported:
            self._report(text)
            self._uneven_reported = True
