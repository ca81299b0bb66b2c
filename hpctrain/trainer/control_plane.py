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
    """The statistics whose all-reduce over all ranks completed at a training step.

    `sums` has the loss, sample counts and timings, and `maxima` the stop request and checkpoint
    progress. A field is None if its all-reduce did not complete at this step.
    """

    sums: SumStats | None = None
    maxima: MaxStats | None = None

    @property
    def stop_reason(self) -> str | None:
        """Why all ranks must stop training after this step, such as "SIGTERM"; None to continue."""
        return (
            describe_stop_reason(int(self.maxima.stop_code))
            if self.maxima and self.maxima.stop_code
            else None
        )


class StopPoller:
    """All-reduces stop requests and checkpoint progress, so that all ranks act at the same step.

    It does so at every training step, or only every few seconds if the ranks do not run in
    lockstep.

    Args:
        message: Carries the all-reduces.
        synchronous: True if all ranks wait for each other at every step anyway. Otherwise an
            all-reduce starts every `POLL_INTERVAL_S` seconds and is read when the next one starts.
    """

    def __init__(self, message: ControlMessage, *, synchronous: bool) -> None:
        self._message, self._synchronous = message, synchronous
        self.reset()

    def reset(self) -> None:
        """Forget when stop requests were last all-reduced, and poll for them at every step again.

        This is needed when training has been rolled back to an earlier step.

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
        """The number of training steps until a stop request made on one rank is known to all."""
        return 0 if self._synchronous else 2 * self._interval_steps

    def poll(self, step: int, maxima: MaxStats, *, done: bool = False) -> MaxStats | None:
        """Start an all-reduce of this rank's stop request and checkpoint progress, if one is due.

        Returns the maxima over all ranks from an all-reduce that has completed, or None.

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
        """Choose how many steps lie between two all-reduces of stop requests.

        The aim is one every `POLL_INTERVAL_S` seconds. The elapsed time `seconds` is itself
        all-reduced, so every rank chooses the same number.
        """
        step, (step_before, seconds_before) = self._last_poll_step, self._previous_poll
        self._previous_poll = step, seconds
        if step_before:
            steps = POLL_INTERVAL_S * (step - step_before) / max(seconds - seconds_before, 1e-9)
            self._interval_steps = min(max(int(steps), 1), REDUCE_EVERY_STEPS)


class ControlPlane:
    """All-reduces each training step's loss, inf/NaN flag, stop request and checkpoint progress.

    This lets all ranks log the same values and take the same decisions. The constructor is
    collective.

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
        """True if all ranks train one copy of the model, and all-reduce the loss at every step."""
        return self._world_message is self._replica_message

    def start_allreduce(self, sums: SumStats, maxima: MaxStats) -> None:
        """Start a non-blocking all-reduce of this step's loss, counters and stop request.

        Collective over the replica, which is the group of ranks that hold identical parameters.
        """
        self._local = sums, maxima
        pending = (
            self.asynchronous and self._world_message.in_flight and not self._world_message.test()
        )
        self._replica_message.start(sums, replace(maxima, pending=float(pending)))

    def wait_for_replica(self) -> tuple[SumStats, SumStats]:
        """Wait for the all-reduce of this step's loss and sample counts.

        Returns this rank's own values, and their sums over its replica (the ranks that hold
        identical parameters). Collective over the replica.
        """
        self._replica = self._replica_message.wait()
        return self._local[0], self._replica[0]

    @property
    def local_sums(self) -> SumStats:
        """The loss, sample counts and timings that this rank last passed to an all-reduce.

        Local.
        """
        return self._local[0]

    @property
    def poll_delay_steps(self) -> int:
        """The number of training steps until a stop request made on one rank is known to all."""
        if self.synchronous:
            return 0
        return 2 if self.asynchronous else self._poller.delay_steps

    def collect_reduced(self, step: int, done: bool) -> ControlUpdate:
        """Return the loss sums and stop requests whose all-reduce completed since the last call.

        It also starts the next all-reduce over all ranks if one is due. Collective.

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
        """All-reduce and return the loss and sample counts of steps that are not yet logged.

        It is called when training ends early, and returns None if every step is all-reduced at once
        anyway. Collective.
        """
        return None if self.synchronous else self._collect_sums(done=True)

    def state(self) -> State:
        """Return this rank's not yet logged loss, accuracy and sample sums, for a checkpoint.

        Training that resumes from the checkpoint then still logs them. Local.
        """
        if self.synchronous:
            return State()
        pending = [
            [getattr(sums, name) for name in _LOGGED_FIELDS]
            for sums in (self._in_flight, self._accumulated)
        ]
        tensor = torch.tensor(pending, dtype=torch.float64)
        return State({"unheard": Placed(tensor, "per_rank", "sum")})

    def load_state(self, state: State) -> None:
        """Restore the loss, accuracy and sample sums that were not yet logged at a checkpoint.

        They enter the next all-reduce. Checkpoints of earlier releases do not have them. Local.
        """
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
        """Finish the previous all-reduce of loss and sample sums, and start the next one.

        Returns the previous result. If training is `done`, it waits for the new all-reduce too and
        includes it. Collective.
        """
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
        """Advance the global all-reduce of losses and stop requests in asynchronous training.

        It starts one if none is in flight. Otherwise it returns the result once that has arrived on
        all ranks that share this rank's copy of the model.
        """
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
        """Wait for any unfinished all-reduces of losses and stop requests; return their results.

        Collective.
        """
        return ControlUpdate(self._world_message.wait_sums(), self._world_message.wait_maxima())

    def reset(self) -> None:
        """Discard the loss and sample sums not yet logged, after a rollback to an earlier step.

        Call `drain` first, so that no all-reduce is in flight. Local.
        """
        self._in_flight, self._accumulated = SumStats(), SumStats()
        self._poller.reset()

    def allreduce_totals(self, sums: SumStats) -> SumStats:
        """Sum statistics such as timings and bytes sent over all ranks, in a blocking all-reduce.

        It is for use outside the training loop. Collective.
        """
        self.drain()
        self._world_message.start(sums, MaxStats())
        return self._world_message.wait()[0]

    def ranks_with(self, condition: bool) -> list[int]:
        """Return the ranks on which `condition` is true. Collective."""
        self.drain()
        return self._world_message.gather_ranks_where(condition)


def _accumulate(before: SumStats, after: SumStats) -> SumStats:
    """Add the loss, correct-answer, sample and inf/NaN counts of `before` to those of `after`.

    All other fields are running totals already, so the result takes them from `after`.
    """
    both = {name: getattr(before, name) + getattr(after, name) for name in _PER_INTERVAL_FIELDS}
    return replace(after, **both)
