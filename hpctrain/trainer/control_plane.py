"""When what one rank says reaches the others: inside its replica at once, beyond it later.

With one replica all ranks step together, and what they say is reduced at every step. With several,
the ranks of a replica agree at every step; all ranks begin a reduction every `EVERY` steps and look
at it `EVERY` steps later, so that nobody waits for a rank that is less than so many steps behind.
What cannot wait for so many slow steps, a request to stop or the end of a save, is reduced about
every `LOOK_S` seconds, each of these looks one look late.
With rules that are asynchronous replicas go at their own pace: a reduction begins when the one
before has been seen, and is seen when it is complete on all ranks of a replica, by each replica at
another step of its own.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch

from hpctrain.state import Placed, State
from hpctrain.sync.replicas import Replicas
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.control_message import Maxima, StepMessage, Sums

EVERY = 16
"""Steps from one reduction over several replicas to the next."""
LOOK_S = 3.0
"""Seconds from one look at the maxima over several replicas to the next: at least a step, at most
`EVERY`."""

_OF_STEPS = ("loss", "correct", "samples", "non_finite")
"""The sums that count from one reduction to the next; the others are cumulative."""
_TOLD = ("loss", "correct", "samples")
"""Those of them that go into the record."""


@dataclass(frozen=True)
class News:
    """What all ranks said, as far as it was heard after a step; None: nothing new."""

    sums: Sums | None = None
    maxima: Maxima | None = None


class Looks:
    """Maxima of what all ranks say: a request to stop, how far saves are. Collective to make.

    Args:
        message: Carries them.
        in_step: Whether all ranks wait for each other at every step anyway; else a look begins
            every `LOOK_S` seconds, and its answer is heard at the next one.
    """

    def __init__(self, message: StepMessage, *, in_step: bool) -> None:
        self._message, self._in_step = message, in_step
        self.restart()

    def restart(self) -> None:
        """Local, where nothing is under way. The next step may be an earlier one than the last."""
        self._every = 1
        """Steps from the last look to the next."""
        self._at = 0
        """The step at which the last look began."""
        self._before = (0, 0.0)
        """The step at which the one before began, and the seconds that it told."""

    @property
    def late(self) -> int:
        """Local. After how many more steps all ranks have heard what one of them says."""
        return 0 if self._in_step else 2 * self._every

    def look(self, step: int, maxima: Maxima, *, done: bool = False) -> Maxima | None:
        """Collective. What all ranks said since the last time; None: nothing new.

        Args:
            step: Steps done, equal on all ranks.
            maxima: What this rank says.
            done: Whether this was the last step; then nothing is left under way.
        """
        if self._in_step:
            self._message.start_maxima(maxima)
            return self._message.wait_maxima()
        if not done and step < self._at + self._every:
            return None
        heard = self._message.wait_maxima()
        if heard:
            self._pace(heard.seconds)
        self._message.start_maxima(maxima)
        self._at = step
        return self._message.wait_maxima() if done else heard

    def _pace(self, seconds: float) -> None:
        """Set how far looks are apart: from what all ranks said, so that it is equal on all."""
        step, (step_before, seconds_before) = self._at, self._before
        self._before = step, seconds
        if step_before:
            steps = LOOK_S * (step - step_before) / max(seconds - seconds_before, 1e-9)
            self._every = min(max(int(steps), 1), EVERY)


class Agreement:
    """Reduces what ranks say. Collective to make.

    Args:
        comm: All ranks.
        replicas: Which of them hold equal parameters.
        own_pace: Whether replicas make unequal numbers of steps.
    """

    def __init__(self, comm: Communicator, replicas: Replicas, *, own_pace: bool = False) -> None:
        self.own_pace = own_pace
        self._own = self._replica = Sums(), Maxima()
        """What this rank said in the last step, and what all ranks of its replica did."""
        self._inside = StepMessage(replicas.inside.duplicate())
        self._world = self._inside if replicas.count == 1 else StepMessage(comm.duplicate())
        self._said = Sums()
        """What this rank's steps said since its last reduction over all ranks began."""
        self._sent = Sums()
        """What it said in that one, until it is heard."""
        self._sends_again = False
        self._looks = Looks(self._world, in_step=False)

    @property
    def in_step(self) -> bool:
        """Whether all ranks agree at every step."""
        return self._world is self._inside

    def start(self, sums: Sums, maxima: Maxima) -> None:
        """Collective over the replica. Say a step's numbers without waiting for the others."""
        self._own = sums, maxima
        pending = self.own_pace and self._world.under_way and not self._world.test()
        self._inside.start(sums, replace(maxima, pending=float(pending)))

    def wait(self) -> tuple[Sums, Sums]:
        """Collective over the replica. What this rank said, and what all its ranks did."""
        self._replica = self._inside.wait()
        return self._own[0], self._replica[0]

    @property
    def polls_late(self) -> int:
        """Local. After how many more steps all ranks have heard what one of them says."""
        if self.in_step:
            return 0
        return 2 if self.own_pace else self._looks.late

    def take_reduced(self, step: int, done: bool) -> News:
        """Collective, after `wait`. What all ranks said since the last time.

        Args:
            step: Steps done; equal on all ranks, unless they go at their own pace.
            done: Whether this was the last step; then nothing is left under way.
        """
        if self.in_step:
            return News(*self._replica)
        if self._sends_again:
            self._world.start_sums(self._sent)
            self._sends_again = False
        said, maxima = self._own
        self._said = _add(self._said, said)
        if self.own_pace:
            return self._hear_at_own_pace()
        sums = self._hear_sums(done) if done or step % EVERY == 0 else None
        return News(sums, self._looks.look(step, maxima, done=done))

    def finish(self) -> Sums | None:
        """Collective. What was said and not heard, where a run ends early; None: nothing was."""
        return None if self.in_step else self._hear_sums(done=True)

    def state(self) -> State:
        """Local. What was said and not heard yet, for the record of the run that continues."""
        if self.in_step:
            return State()
        unheard = [[getattr(sums, name) for name in _TOLD] for sums in (self._sent, self._said)]
        tensor = torch.tensor(unheard, dtype=torch.float64)
        return State({"unheard": Placed(tensor, "per_rank", "sum")})

    def load_state(self, state: State) -> None:
        """Local. What an earlier hpctrain did not keep is not heard."""
        if "unheard" in state.tensors and not self.in_step:
            sent, said = state.tensors["unheard"].tensor.tolist()
            self._sent, self._said = (
                Sums(**dict(zip(_TOLD, sums, strict=True))) for sums in (sent, said)
            )
            if self.own_pace:
                self._sent, self._said = Sums(), _add(self._sent, self._said)
            self._sends_again = not self.own_pace

    def _hear_sums(self, done: bool) -> Sums | None:
        heard = self._world.wait_sums()
        self._world.start_sums(self._said)
        self._sent, self._said = self._said, Sums()
        if done:
            last = self._world.wait_sums()
            self._sent = Sums()
            assert last
            return last if heard is None else _add(heard, last)
        return heard

    def _hear_at_own_pace(self) -> News:
        if not self._world.under_way:
            self._world.start(self._said, self._own[1])
            self._sent, self._said = self._said, Sums()
            return News()
        if self._replica[1].pending:
            return News()
        # The next one begins at the next step: what is decided on this one comes first.
        self._sent = Sums()
        return self.drain()

    def drain(self) -> News:
        """Collective. Wait for the reductions under way, if any."""
        return News(self._world.wait_sums(), self._world.wait_maxima())

    def restart(self) -> None:
        """Local, after `drain`. The next step may be an earlier one than the last."""
        self._sent, self._said = Sums(), Sums()
        self._looks.restart()

    def total(self, sums: Sums) -> Sums:
        """Collective. Sums over all ranks, outside the loop."""
        self.drain()
        self._world.start(sums, Maxima())
        return self._world.wait()[0]

    def ranks_with(self, condition: bool) -> list[int]:
        """Collective. The ranks on which `condition` holds."""
        self.drain()
        return self._world.ranks_with(condition)


def _add(before: Sums, after: Sums) -> Sums:
    both = {name: getattr(before, name) + getattr(after, name) for name in _OF_STEPS}
    return replace(after, **both)
