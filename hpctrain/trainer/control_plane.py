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
from hpctrain.sync.replicas import Replicas
from hpctrain.trainer.stop_request import describe
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_message import Maxima, StepMessage, Sums

EVERY = 16
"""The number of steps between two all-reduces of the sums over several replicas."""
LOOK_S = 3.0
"""Seconds between two all-reduces of the maxima; between 1 and `REDUCE_EVERY_STEPS` steps."""

_OF_STEPS = ("loss", "correct", "samples", "non_finite")
"""The sums that restart from zero after each all-reduce; all others are cumulative."""
_TOLD = ("loss", "correct", "samples")
"""The per-interval sums that appear in the metrics file."""


@dataclass(frozen=True)
class News:
    """The control all-reduces that completed at a step; a field is None if its own did not."""

    sums: Sums | None = None
    maxima: Maxima | None = None

    @property
    def stop_reason(self) -> str | None:
        """The reason for which all ranks stop after this step; None to continue."""
        return (
            describe(int(self.maxima.stop_code)) if self.maxima and self.maxima.stop_code else None
        )


class Looks:
    """All-reduces stop requests and checkpoint progress, at every step or every few seconds.

    Args:
        message: Carries the all-reduces.
        synchronous: True if all ranks wait for each other at every step anyway. Otherwise an
            all-reduce starts every `POLL_INTERVAL_S` seconds and is read when the next one starts.
    """

    def __init__(self, message: StepMessage, *, in_step: bool) -> None:
        self._message, self._in_step = message, in_step
        self.restart()

    def restart(self) -> None:
        """Reset the schedule, because the run has gone back to an earlier step.

        No all-reduce may be in flight. Local.
        """
        self._every = 1
        """The number of steps from the last poll to the next."""
        self._at = 0
        """The step at which the last all-reduce started."""
        self._before = (0, 0.0)
        """The step at which the all-reduce before that started, and the run's seconds at that time.
        """

    @property
    def late(self) -> int:
        """The number of further steps until all ranks know a value that one of them reports now."""
        return 0 if self._in_step else 2 * self._every

    def look(self, step: int, maxima: Maxima, *, done: bool = False) -> Maxima | None:
        """Contribute this rank's maxima if a poll is due, and return a completed result.

        Collective.

        Args:
            step: The number of finished steps, identical on all ranks.
            maxima: This rank's values.
            done: True after the last step; no all-reduce is then left in flight.
        """
        if self._in_step:
            self._message.start_maxima(maxima)
            return self._message.wait_maxima()
        if not done and step < self._at + self._every:
            return None
        reduced = self._message.wait_maxima()
        if reduced:
            self._pace(reduced.seconds)
        self._message.start_maxima(maxima)
        self._at = step
        return self._message.wait_maxima() if done else reduced

    def _pace(self, seconds: float) -> None:
        """Set the polling interval from the all-reduced time, so that it is equal on all ranks."""
        step, (step_before, seconds_before) = self._at, self._before
        self._before = step, seconds
        if step_before:
            steps = LOOK_S * (step - step_before) / max(seconds - seconds_before, 1e-9)
            self._every = min(max(int(steps), 1), EVERY)


class Agreement:
    """Runs the all-reduces of each step's control values. The constructor is collective.

    Args:
        comm: All ranks.
        replicas: The groups of ranks that hold identical parameters.
        asynchronous: True if replicas make different numbers of steps.
    """

    def __init__(self, comm: Communicator, replicas: Replicas, *, own_pace: bool = False) -> None:
        self.own_pace = own_pace
        self._own = self._replica = Sums(), Maxima()
        """This rank's values of the last step; `_replica` has them reduced over its replica."""
        self._inside = StepMessage(replicas.inside.duplicate())
        self._world = self._inside if replicas.count == 1 else StepMessage(comm.duplicate())
        self._said = Sums()
        """This rank's sums since it started its last all-reduce over all ranks."""
        self._sent = Sums()
        """This rank's contribution to the all-reduce in flight, which a checkpoint must keep."""
        self._sends_again = False
        self._looks = Looks(self._world, in_step=False)

    @property
    def in_step(self) -> bool:
        """True if there is one replica, so that all ranks reduce together at every step."""
        return self._world is self._inside

    def start(self, sums: Sums, maxima: Maxima) -> None:
        """Start the non-blocking all-reduce of a step's values. Collective over the replica."""
        self._own = sums, maxima
        pending = self.own_pace and self._world.under_way and not self._world.test()
        self._inside.start(sums, replace(maxima, pending=float(pending)))

    def wait(self) -> tuple[Sums, Sums]:
        """Return this rank's sums and those of its replica. Collective over the replica."""
        self._replica = self._inside.wait()
        return self._own[0], self._replica[0]

    @property
    def local_sums(self) -> Sums:
        """This rank's contribution to the most recent control all-reduce. Local."""
        return self._own[0]

    @property
    def polls_late(self) -> int:
        """The number of further steps until all ranks know a value that one of them reports now."""
        if self.in_step:
            return 0
        return 2 if self.own_pace else self._looks.late

    def take_reduced(self, step: int, done: bool) -> News:
        """Return the all-reduces over all ranks that completed since the last call. Collective.

        Call it once per step, after `wait_for_replica`.

        Args:
            step: The number of finished steps; identical on all ranks unless they are asynchronous.
            done: True after the last step; no all-reduce is then left in flight.
        """
        if self.in_step:
            return News(*self._replica)
        if self._sends_again:
            self._world.start_sums(self._sent)
            self._sends_again = False
        local, maxima = self._own
        self._said = _add(self._said, local)
        if self.own_pace:
            return self._hear_at_own_pace()
        sums = self._hear_sums(done) if done or step % EVERY == 0 else None
        return News(sums, self._looks.look(step, maxima, done=done))

    def finish(self) -> Sums | None:
        """All-reduce and return the sums that are still pending when a run ends early.

        Collective.
        """
        return None if self.in_step else self._hear_sums(done=True)

    def state(self) -> State:
        """Return the pending sums for a checkpoint, so that a resumed run logs them. Local."""
        if self.in_step:
            return State()
        pending = [[getattr(sums, name) for name in _TOLD] for sums in (self._sent, self._said)]
        tensor = torch.tensor(pending, dtype=torch.float64)
        return State({"unheard": Placed(tensor, "per_rank", "sum")})

    def load_state(self, state: State) -> None:
        """Restore the pending sums; checkpoints of earlier releases have none. Local."""
        if "unheard" in state.tensors and not self.in_step:
            sent, local = state.tensors["unheard"].tensor.tolist()
            self._sent, self._said = (
                Sums(**dict(zip(_TOLD, sums, strict=True))) for sums in (sent, local)
            )
            if self.own_pace:
                self._sent, self._said = Sums(), _add(self._sent, self._said)
            self._sends_again = not self.own_pace

    def _hear_sums(self, done: bool) -> Sums | None:
        """Wait for the all-reduce of the previous interval and start the next one. Collective."""
        reduced = self._world.wait_sums()
        self._world.start_sums(self._said)
        self._sent, self._said = self._said, Sums()
        if done:
            last = self._world.wait_sums()
            self._sent = Sums()
            assert last
            return last if reduced is None else _add(reduced, last)
        return reduced

    def _hear_at_own_pace(self) -> News:
        """Start an all-reduce if none is in flight, or read it once the whole replica has it."""
        if not self._world.under_way:
            self._world.start(self._said, self._own[1])
            self._sent, self._said = self._said, Sums()
            return News()
        if self._replica[1].pending:
            return News()
        # The next all-reduce starts only at the next step, after this one has been acted on.
        self._sent = Sums()
        return self.drain()

    def drain(self) -> News:
        """Wait for the all-reduces in flight, if any, and return their results. Collective."""
        return News(self._world.wait_sums(), self._world.wait_maxima())

    def restart(self) -> None:
        """Forget pending sums after `drain`, because the run has gone back to an earlier step.

        Local.
        """
        self._sent, self._said = Sums(), Sums()
        self._looks.restart()

    def total(self, sums: Sums) -> Sums:
        """Return `sums` added over all ranks, outside the training loop. Collective."""
        self.drain()
        self._world.start(sums, Maxima())
        return self._world.wait()[0]

    def ranks_with(self, condition: bool) -> list[int]:
        """Return the ranks on which `condition` is true. Collective."""
        self.drain()
        return self._world.ranks_with(condition)


def _add(before: Sums, after: Sums) -> Sums:
    """Return `after` with the per-interval sums of `before` added to it."""
    both = {name: getattr(before, name) + getattr(after, name) for name in _OF_STEPS}
    return replace(after, **both)
