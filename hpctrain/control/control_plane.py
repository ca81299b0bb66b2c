"""All-reduces the control values of each step: loss, non-finite flag, stop request and more.

Sums (loss, samples, timings, and the squared norms for the gradient diversity) and maxima (stop
code, checkpoint progress) are reduced on one of three schedules, so that the control traffic adds
no synchronization to the training method:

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
from itertools import zip_longest
from typing import Any

import torch

from hpctrain.control.stop_request import describe_stop_reason
from hpctrain.state import Placed, State
from hpctrain.sync.replica_layout import ReplicaLayout
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_allreduce import (
    LockstepStatsAllreduce,
    MaxReducedFlags,
    StepStatsAllreduce,
    SummedStepStats,
)

REDUCE_EVERY_STEPS = 16
"""The number of steps between two all-reduces of the sums over several replicas."""
POLL_INTERVAL_S = 3.0
"""Seconds between two all-reduces of the maxima; between 1 and `REDUCE_EVERY_STEPS` steps."""

_PER_INTERVAL_FIELDS = ("loss", "correct", "samples", "non_finite")
"""The sums that restart from zero after each all-reduce; all others are cumulative."""
_LOGGED_FIELDS = ("loss", "correct", "samples")
"""The per-interval sums that appear in the metrics file."""

# This checkpoint key must not change, so that earlier checkpoints still load.
_UNLOGGED_SUMS_KEY = "unheard"


@dataclass(frozen=True)
class ReducedStepStats:
    """The statistics whose all-reduce over all ranks completed at a training step.

    `sums` has the loss, sample counts and timings, and `maxima` the stop request and checkpoint
    progress. A field is None if its all-reduce did not complete at this step.
    """

    sums: SummedStepStats | None = None
    maxima: MaxReducedFlags | None = None

    @property
    def stop_reason(self) -> str | None:
        """Why all ranks must stop training after this step, such as "SIGTERM"; None to continue."""
        if not self.maxima or not self.maxima.stop_code:
            return None
        return describe_stop_reason(int(self.maxima.stop_code))


class StopRequestAllreducer:
    """All-reduces stop requests and checkpoint progress, so that all ranks act at the same step.

    It does so at every training step, or only every few seconds if the ranks do not run in
    lockstep.

    Args:
        message: Carries the all-reduces.
        synchronous: True if all ranks wait for each other at every step anyway. Otherwise an
            all-reduce starts every `POLL_INTERVAL_S` seconds and is read when the next one starts.
    """

    def __init__(self, message: StepStatsAllreduce, *, synchronous: bool) -> None:
        self._message = message
        self._synchronous = synchronous
        self.reset_poll_interval()

    def reset_poll_interval(self) -> None:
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
    def steps_until_all_ranks_know(self) -> int:
        """The number of training steps until a stop request made on one rank is known to all."""
        if self._synchronous:
            return 0
        return 2 * self._interval_steps  # one interval until it is sent, and one until it is read

    def allreduce_if_due(
        self, step: int, maxima: MaxReducedFlags, *, done: bool = False
    ) -> MaxReducedFlags | None:
        """Start an all-reduce of this rank's stop request and checkpoint progress, if one is due.

        Returns the maxima over all ranks from an all-reduce that has completed, or None.

        Collective.

        Args:
            step: The number of finished steps, identical on all ranks.
            maxima: This rank's values.
            done: True after the last step; no all-reduce is then left in flight.
        """
        if self._synchronous:
            self._message.start_max_allreduce(maxima)
            return self._message.wait_max_allreduce()
        if not done and step < self._last_poll_step + self._interval_steps:
            return None
        # The previous all-reduce must end first, because the next one reuses its buffer.
        reduced = self._message.wait_max_allreduce()
        if reduced:
            self._adapt_poll_interval(reduced.seconds)
        self._message.start_max_allreduce(maxima)
        self._last_poll_step = step
        if done:
            return self._message.wait_max_allreduce()
        return reduced

    def _adapt_poll_interval(self, seconds: float) -> None:
        """Choose how many steps lie between two all-reduces of stop requests.

        The aim is one every `POLL_INTERVAL_S` seconds. The elapsed time `seconds` is itself
        all-reduced, so every rank chooses the same number.
        """
        step = self._last_poll_step
        step_before, seconds_before = self._previous_poll
        self._previous_poll = step, seconds
        if step_before:  # a speed needs two polls
            elapsed_steps = step - step_before
            elapsed_s = max(seconds - seconds_before, 1e-9)
            steps = POLL_INTERVAL_S * elapsed_steps / elapsed_s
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
        # This rank's values of the last step, and the same reduced over its replica.
        self._local_sums = SummedStepStats()
        self._local_maxima = MaxReducedFlags()
        self._replica_sums = SummedStepStats()
        self._replica_maxima = MaxReducedFlags()

        self._replica_message = LockstepStatsAllreduce(replicas.replica_comm.duplicate())
        self._world_message = StepStatsAllreduce(comm.duplicate())
        self.reduces_every_step = replicas.n_replicas == 1
        """True if all ranks train one copy of the model, and all-reduce the loss at every step."""
        self._accumulated = SummedStepStats()
        """This rank's sums since it started its last all-reduce over all ranks."""
        self._in_flight = SummedStepStats()
        """This rank's contribution to the all-reduce in flight, which a checkpoint must keep."""
        self._must_resend = False
        self.covered_steps: tuple[int, int] | None = None
        """The first and last step of the newest sums, if these arrive an interval late."""
        self._poller = StopRequestAllreducer(self._world_message, synchronous=False)

    def make_room_for_terms(self, n_terms: int) -> None:
        """Let the next all-reduces carry this many further terms of the loss. Local."""
        self._replica_message.terms_length = self._world_message.terms_length = 1 + 2 * n_terms

    def start_allreduce(self, sums: SummedStepStats, maxima: MaxReducedFlags) -> None:
        """Start a non-blocking all-reduce of this step's loss, counters and stop request.

        Collective over the replica, which is the group of ranks that hold identical parameters.
        """
        self._local_sums = sums
        self._local_maxima = maxima
        # A replica's ranks must read the all-reduce over all ranks at the same step, so each tells
        # the others whether it is still waiting for it.
        message = self._world_message
        if self.asynchronous and message.has_pending_allreduce and not message.test():
            maxima = replace(maxima, pending=1.0)
        self._replica_message.start(sums, maxima)

    def wait_for_replica_sums(self) -> tuple[SummedStepStats, SummedStepStats]:
        """Wait for the all-reduce of this step's loss and sample counts.

        Returns this rank's own values, and their sums over its replica (the ranks that hold
        identical parameters). Collective over the replica.
        """
        self._replica_sums, self._replica_maxima = self._replica_message.wait()
        return self._local_sums, self._replica_sums

    @property
    def local_step_sums(self) -> SummedStepStats:
        """The loss, sample counts and timings that this rank last passed to an all-reduce.

        Local.
        """
        return self._local_sums

    @property
    def stop_request_delay_steps(self) -> int:
        """The number of training steps until a stop request made on one rank is known to all."""
        if self.reduces_every_step:
            return 0
        if self.asynchronous:
            return 2  # at best, one step until it is sent, and one until it is read
        return self._poller.steps_until_all_ranks_know

    def collect_finished_allreduces(self, step: int, done: bool) -> ReducedStepStats:
        """Return the loss sums and stop requests whose all-reduce completed since the last call.

        It also starts the next all-reduce over all ranks if one is due. Collective.

        Call it once per step, after `wait_for_replica_sums`.

        Args:
            step: The number of finished steps; identical on all ranks unless they are asynchronous.
            done: True after the last step; no all-reduce is then left in flight.
        """
        if self.reduces_every_step:
            return ReducedStepStats(self._replica_sums, self._replica_maxima)
        # After a resume, the all-reduce that was in flight at the checkpoint starts again.
        if self._must_resend:
            self._world_message.start_sum_allreduce(self._in_flight)
            self._must_resend = False
        self._accumulated = _add_interval_sums(self._accumulated, self._local_sums)
        if self.asynchronous:
            return self._advance_async_allreduce()
        sums = None
        if done or step % REDUCE_EVERY_STEPS == 0:
            sums = self._swap_sums_allreduce(done)
            # The sums that have just arrived are those that were in flight before this step.
            first, last = _steps_in_flight_after(step - 1)
            if done:
                last = step
            self.covered_steps = first, last
        reduced_maxima = self._poller.allreduce_if_due(step, self._local_maxima, done=done)
        return ReducedStepStats(sums, reduced_maxima)

    def allreduce_remaining_sums(self, step: int) -> SummedStepStats | None:
        """All-reduce and return the loss and sample counts of steps that are not yet logged.

        It is called when training ends early, after `step`, and returns None if every step is
        all-reduced at once anyway. Collective.
        """
        if self.reduces_every_step:
            return None
        if not self.asynchronous:
            first, _ = _steps_in_flight_after(step)
            self.covered_steps = first, step
        return self._swap_sums_allreduce(done=True)

    def state(self) -> State:
        """Return this rank's not yet logged loss, accuracy and sample sums, for a checkpoint.

        Training that resumes from the checkpoint then still logs them. Local.
        """
        if self.reduces_every_step:
            return State()
        pending = [
            [getattr(sums, name) for name in _LOGGED_FIELDS]
            for sums in (self._in_flight, self._accumulated)
        ]
        tensor = torch.tensor(pending, dtype=torch.float64)
        return State({_UNLOGGED_SUMS_KEY: Placed(tensor, "per_rank", "sum")})

    def load_state(self, state: State) -> None:
        """Restore the loss, accuracy and sample sums that were not yet logged at a checkpoint.

        They enter the next all-reduce, if the checkpoint has any. Local.
        """
        if _UNLOGGED_SUMS_KEY not in state.tensors or self.reduces_every_step:
            return
        in_flight, accumulated = state.tensors[_UNLOGGED_SUMS_KEY].tensor.tolist()
        self._in_flight = _sums_from_logged_fields(in_flight)
        self._accumulated = _sums_from_logged_fields(accumulated)
        if self.asynchronous:
            # There are no fixed intervals to reproduce, so the next all-reduce carries both.
            self._accumulated = _add_interval_sums(self._in_flight, self._accumulated)
            self._in_flight = SummedStepStats()
        self._must_resend = not self.asynchronous

    def _swap_sums_allreduce(self, done: bool) -> SummedStepStats | None:
        """Finish the previous all-reduce of loss and sample sums, and start the next one.

        Returns the previous result. If training is `done`, it waits for the new all-reduce too and
        includes it. Collective.
        """
        previous = self._world_message.wait_sum_allreduce()
        self._world_message.start_sum_allreduce(self._accumulated)
        self._in_flight = self._accumulated
        self._accumulated = SummedStepStats()
        if not done:
            return previous

        last = self._world_message.wait_sum_allreduce()
        self._in_flight = SummedStepStats()
        assert last
        if previous is None:
            return last
        return _add_interval_sums(previous, last)

    def _advance_async_allreduce(self) -> ReducedStepStats:
        """Advance the global all-reduce of losses and stop requests in asynchronous training.

        It starts one if none is in flight. Otherwise it returns the result once that has arrived on
        all ranks that share this rank's copy of the model.
        """
        if not self._world_message.has_pending_allreduce:
            self._world_message.start_sum_and_max(self._accumulated, self._local_maxima)
            self._in_flight = self._accumulated
            self._accumulated = SummedStepStats()
            return ReducedStepStats()
        if self._replica_maxima.pending:
            return ReducedStepStats()
        # The next all-reduce starts only at the next step, after this one has been acted on.
        self._in_flight = SummedStepStats()
        return self.wait_for_allreduces()

    def wait_for_allreduces(self) -> ReducedStepStats:
        """Wait for any unfinished all-reduces of losses and stop requests; return their results.

        Collective.
        """
        sums = self._world_message.wait_sum_allreduce()
        maxima = self._world_message.wait_max_allreduce()
        return ReducedStepStats(sums, maxima)

    def discard_unlogged_sums(self) -> None:
        """Discard the loss and sample sums not yet logged, after a rollback to an earlier step.

        Call `wait_for_allreduces` first, so that no all-reduce is in flight. Local.
        """
        self._in_flight = SummedStepStats()
        self._accumulated = SummedStepStats()
        self._poller.reset_poll_interval()

    def allreduce_totals(self, sums: SummedStepStats) -> SummedStepStats:
        """Sum statistics such as timings and bytes sent over all ranks, in a blocking all-reduce.

        It is for use outside the training loop. Collective.
        """
        self.wait_for_allreduces()
        self._world_message.start_sum_and_max(sums, MaxReducedFlags())
        totals, _ = self._world_message.wait()
        return totals

    def gather_ranks_where(self, condition: bool) -> list[int]:
        """Return the ranks on which `condition` is true. Collective."""
        self.wait_for_allreduces()
        return self._world_message.gather_ranks_where(condition)


def _steps_in_flight_after(step: int) -> tuple[int, int]:
    """Return the first and last step of the newest interval that is complete after `step`."""
    last = step // REDUCE_EVERY_STEPS * REDUCE_EVERY_STEPS
    first = max(last - REDUCE_EVERY_STEPS, 0) + 1
    return first, last


def _sums_from_logged_fields(values: list[float]) -> SummedStepStats:
    """Return sums that have these values in `_LOGGED_FIELDS`, and zeros elsewhere."""
    by_name: dict[str, Any] = dict(zip(_LOGGED_FIELDS, values, strict=True))
    return SummedStepStats(**by_name)


def _add_interval_sums(before: SummedStepStats, after: SummedStepStats) -> SummedStepStats:
    """Add the losses and the counts of correct answers, samples and inf/NaN of two intervals.

    All other fields are running totals already, so the result takes them from `after`.
    """
    both = {name: getattr(before, name) + getattr(after, name) for name in _PER_INTERVAL_FIELDS}
    terms = map(sum, zip_longest(before.terms, after.terms, fillvalue=0.0))
    return replace(after, **both, terms=tuple(terms))
