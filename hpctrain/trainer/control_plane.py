"""All-reduces the control values of each step: loss, non-finite flag, stop request and more.

Sums (loss, samples, timings) and maxima (stop code, checkpoint progress) are reduced on one of
three schedules, so that the control traffic adds no synchronization to the training method:

- With one replica, all ranks step together and both are reduced at every step.
- With several replicas, each replica reduces internally at every step. All ranks start an
  all-reduce of the sums every `REDUCE_EVERY_STEPS` steps and wait for it one interval later, so
  nobody waits for a rank that is less than an interval behind. The maxima cannot wait for that many
  slow steps: they are reduced about every `POLL_INTERVAL_S` seconds, also one interval late.
- With asynchronous sync rules, an all-reduce starts when the previous one has been read. Each
  replica reads it at a step of its own, once it is complete on all of that replica's ranks.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch

from hpctrain.state import Placed, State
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.trainer.stop_request import describe_stop_reason
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_allreduce import ControlMessage, MaxStats, SumStats

REDUCE_EVERY_STEPS = 16
"""The number of steps between two all-reduces of the sums over several replicas."""
POLL_INTERVAL_S = 3.0
"""Seconds between two all-reduces of the maxima; between 1 and `REDUCE_EVERY_STEPS` steps."""

_PER_INTERVAL_FIELDS = ("loss", "correct", "samples", "non_finite")
"""The sums that restart from zero after each all-reduce; all others are cumulative."""
_LOGGED_FIELDS = ("loss", "correct", "samples")
"""The per-interval sums that appear in the metrics file."""


@dataclass(frozen=True)
class ControlUpdate:
    """The control all-reduces that completed at a step; a field is None if its own did not."""

    sums: SumStats | None = None
    maxima: MaxStats | None = None

    @property
    def stop_reason(self) -> str | None:
        """The reason for which all ranks stop after this step; None to continue."""
        return (
            describe_stop_reason(int(self.maxima.stop_code))
            if self.maxima and self.maxima.stop_code
            else None
        )


class StopPoller:
    """All-reduces stop requests and checkpoint progress, at every step or every few seconds.

    Args:
        message: Carries the all-reduces.
        synchronous: True if all ranks wait for each other at every step anyway. Otherwise an
            all-reduce starts every `POLL_INTERVAL_S` seconds and is read when the next one starts.
    """

    def __init__(self, message: ControlMessage, *, synchronous: bool) -> None:
        self._message, self._synchronous = message, synchronous
        self.reset()

    def reset(self) -> None:
        """Reset the schedule, because the run has gone back to an earlier step.

        No all-reduce may be in flight. Local.
        """
        self._interval_steps = 1
        """The number of steps from the last poll to the next."""
        self._last_poll_step = 0
        """The step at which the last all-reduce started."""
        self._previous_poll = (0, 0.0)
        """The step at which the all-reduce before that started, and the run's seconds at that time.
        """

    @property
    def delay_steps(self) -> int:
        """The number of further steps until all ranks know a value that one of them reports now."""
        return 0 if self._synchronous else 2 * self._interval_steps

    def poll(self, step: int, maxima: MaxStats, *, done: bool = False) -> MaxStats | None:
        """Contribute this rank's maxima if a poll is due, and return a completed result.

        Collective.

        Args:
            step: The number of finished steps, identical on all ranks.
            maxima: This rank's values.
            done: True after the last step; no all-reduce is then left in flight.
        """
        if self._synchronous:
            self._message.start_maxima(maxima)
            return self._message.wait_maxima()
        if not done and step < self._last_poll_step + self._interval_steps:
            return None
        reduced = self._message.wait_maxima()
        if reduced:
            self._adapt_interval(reduced.seconds)
        self._message.start_maxima(maxima)
        self._last_poll_step = step
        return self._message.wait_maxima() if done else reduced

    def _adapt_interval(self, seconds: float) -> None:
        """Set the polling interval from the all-reduced time, so that it is equal on all ranks."""
        step, (step_before, seconds_before) = self._last_poll_step, self._previous_poll
        self._previous_poll = step, seconds
        if step_before:
            steps = POLL_INTERVAL_S * (step - step_before) / max(seconds - seconds_before, 1e-9)
            self._interval_steps = min(max(int(steps), 1), REDUCE_EVERY_STEPS)


class ControlPlane:
    """Runs the all-reduces of each step's control values. The constructor is collective.

    Args:
        comm: All ranks.
        replicas: The groups of ranks that hold identical parameters.
        asynchronous: True if replicas make different numbers of steps.
    """

    def __init__(
        self, comm: Communicator, replicas: ReplicaLayout, *, asynchronous: bool = False
    ) -> None:
        self.asynchronous = asynchronous
        self._local = self._replica = SumStats(), MaxStats()
        """This rank's values of the last step; `_replica` has them reduced over its replica."""
        self._replica_message = ControlMessage(replicas.replica_comm.duplicate())
        self._world_message = (
            self._replica_message if replicas.n_replicas == 1 else ControlMessage(comm.duplicate())
        )
        self._accumulated = SumStats()
        """This rank's sums since it started its last all-reduce over all ranks."""
        self._in_flight = SumStats()
        """This rank's contribution to the all-reduce in flight, which a checkpoint must keep."""
        self._must_resend = False
        self._poller = StopPoller(self._world_message, synchronous=False)

    @property
    def synchronous(self) -> bool:
        """True if there is one replica, so that all ranks reduce together at every step."""
        return self._world_message is self._replica_message

    def start_allreduce(self, sums: SumStats, maxima: MaxStats) -> None:
        """Start the non-blocking all-reduce of a step's values. Collective over the replica."""
        self._local = sums, maxima
        pending = (
            self.asynchronous and self._world_message.in_flight and not self._world_message.test()
        )
        self._replica_message.start(sums, replace(maxima, pending=float(pending)))

    def wait_for_replica(self) -> tuple[SumStats, SumStats]:
        """Return this rank's sums and those of its replica. Collective over the replica."""
        self._replica = self._replica_message.wait()
        return self._local[0], self._replica[0]

    @property
    def local_sums(self) -> SumStats:
        """This rank's contribution to the most recent control all-reduce. Local."""
        return self._local[0]

    @property
    def poll_delay_steps(self) -> int:
        """The number of further steps until all ranks know a value that one of them reports now."""
        if self.synchronous:
            return 0
        return 2 if self.asynchronous else self._poller.delay_steps

    def collect_reduced(self, step: int, done: bool) -> ControlUpdate:
        """Return the all-reduces over all ranks that completed since the last call. Collective.

        Call it once per step, after `wait_for_replica`.

        Args:
            step: The number of finished steps; identical on all ranks unless they are asynchronous.
            done: True after the last step; no all-reduce is then left in flight.
        """
        if self.synchronous:
            return ControlUpdate(*self._replica)
        if self._must_resend:
            self._world_message.start_sums(self._in_flight)
            self._must_resend = False
        local, maxima = self._local
        self._accumulated = _accumulate(self._accumulated, local)
        if self.asynchronous:
            return self._collect_async()
        sums = self._collect_sums(done) if done or step % REDUCE_EVERY_STEPS == 0 else None
        return ControlUpdate(sums, self._poller.poll(step, maxima, done=done))

    def flush_sums(self) -> SumStats | None:
        """All-reduce and return the sums that are still pending when a run ends early.

        Collective.
        """
        return None if self.synchronous else self._collect_sums(done=True)

    def state(self) -> State:
        """Return the pending sums for a checkpoint, so that a resumed run logs them. Local."""
        if self.synchronous:
            return State()
        pending = [
            [getattr(sums, name) for name in _LOGGED_FIELDS]
            for sums in (self._in_flight, self._accumulated)
        ]
        tensor = torch.tensor(pending, dtype=torch.float64)
        return State({"unheard": Placed(tensor, "per_rank", "sum")})

    def load_state(self, state: State) -> None:
        """Restore the pending sums; checkpoints of earlier releases have none. Local."""
        if "unheard" in state.tensors and not self.synchronous:
            sent, local = state.tensors["unheard"].tensor.tolist()
            self._in_flight, self._accumulated = (
                SumStats(**dict(zip(_LOGGED_FIELDS, sums, strict=True))) for sums in (sent, local)
            )
            if self.asynchronous:
                self._in_flight, self._accumulated = (
                    SumStats(),
                    _accumulate(self._in_flight, self._accumulated),
                )
            self._must_resend = not self.asynchronous

    def _collect_sums(self, done: bool) -> SumStats | None:
        """Wait for the all-reduce of the previous interval and start the next one. Collective."""
        reduced = self._world_message.wait_sums()
        self._world_message.start_sums(self._accumulated)
        self._in_flight, self._accumulated = self._accumulated, SumStats()
        if done:
            last = self._world_message.wait_sums()
            self._in_flight = SumStats()
            assert last
            return last if reduced is None else _accumulate(reduced, last)
        return reduced

    def _collect_async(self) -> ControlUpdate:
        """Start an all-reduce if none is in flight, or read it once the whole replica has it."""
        if not self._world_message.in_flight:
            self._world_message.start(self._accumulated, self._local[1])
            self._in_flight, self._accumulated = self._accumulated, SumStats()
            return ControlUpdate()
        if self._replica[1].pending:
            return ControlUpdate()
        # The next all-reduce starts only at the next step, after this one has been acted on.
        self._in_flight = SumStats()
        return self.drain()

    def drain(self) -> ControlUpdate:
        """Wait for the all-reduces in flight, if any, and return their results. Collective."""
        return ControlUpdate(self._world_message.wait_sums(), self._world_message.wait_maxima())

    def reset(self) -> None:
        """Forget pending sums after `drain`, because the run has gone back to an earlier step.

        Local.
        """
        self._in_flight, self._accumulated = SumStats(), SumStats()
        self._poller.reset()

    def allreduce_totals(self, sums: SumStats) -> SumStats:
        """Return `sums` added over all ranks, outside the training loop. Collective."""
        self.drain()
        self._world_message.start(sums, MaxStats())
        return self._world_message.wait()[0]

    def ranks_with(self, condition: bool) -> list[int]:
        """Return the ranks on which `condition` is true. Collective."""
        self.drain()
        return self._world_message.gather_ranks_where(condition)


def _accumulate(before: SumStats, after: SumStats) -> SumStats:
    """Return `after` with the per-interval sums of `before` added to it."""
    both = {name: getattr(before, name) + getattr(after, name) for name in _PER_INTERVAL_FIELDS}
    return replace(after, **both)
