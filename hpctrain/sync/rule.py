"""What all rules share: when they act, over whom, and what a running one offers."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, Protocol

from torch import Tensor

from hpctrain.errors import ConfigError
from hpctrain.state import State
from hpctrain.sync.payload import TravellingVector
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.sync_schedule import Elapsed, Trigger

if TYPE_CHECKING:
    from hpctrain.sync.config import RuleTable

Phase = Literal["before_update", "after_update"]
"""before_update: after backward, on the parameters at which the gradient was taken."""


@dataclass(frozen=True)
class StepInfo:
    """A step on this rank, as rules see it."""

    elapsed: Elapsed
    lr: float
    """Of this step."""
    loss_sum: float
    """Over this rank's samples of this step."""
    samples: int
    """This rank's samples of this step."""

    @property
    def step(self) -> int:
        """Steps of this rank, with the one under way."""
        return self.elapsed.step

    @property
    def epoch(self) -> float:
        """Passes over the training set before this step."""
        return self.elapsed.epoch


@dataclass(frozen=True)
class RuleContext:
    """What a running rule works with."""

    members: ReplicaGroup
    payload: TravellingVector
    gradient_norm: Callable[[], float]
    """Euclidean norm of the gradient of the step under way, before it was clipped; local."""
    probe: Callable[[], tuple[float, int]] | None = None
    """This rank's share of a forward pass over the probe batch: (sum of losses, samples)."""
    lr_base: float = 1.0
    """The largest step size of the run."""
    seed: int = 0


Ground = RuleContext
"""The name that release 0.1.0 documented."""


def require_dtype(config: RuleTable, params_P: Tensor) -> None:
    """Refuse parameters that the rule cannot send, where no [train] table describes them. Local.

    Raises:
        ConfigError: with what is allowed.
    """
    try:
        config.require_dtype(str(params_P.dtype).removeprefix("torch."))
    except ValueError as error:
        raise ConfigError(str(error)) from None


class Rule(Protocol):
    """A running rule; a config's `build` makes it.

    At a step the loop calls `observe` and then, where `due`, `meet`, in the phase that `phase`
    says. All members agree on the steps at which they meet.
    """

    phase: Phase
    members: ReplicaGroup
    """Whom it reconciles."""
    mends: bool
    """Whether a replica whose parameters are not finite is brought back."""

    def observe(self, at: StepInfo) -> None:
        """See a step of this rank. Collective over the replica; may pull the parameters."""
        ...

    def due(self, at: StepInfo) -> bool:
        """Whether the members meet at this step. Local."""
        ...

    def meet(self, at: StepInfo, vector_N: Tensor) -> None:
        """Collective over the members. Reconcile in place.

        Args:
            at: The step.
            vector_N: (N,) what `TravellingVector.pack` gave: parameters first.

        Raises:
            NonFinite: no member has finite parameters.
        """
        ...

    def finish_pending(self) -> None:
        """Collective over the members. End what is under way, before parameters are looked at."""
        ...

    def tally(self) -> dict[str, float]:
        """Local. Numbers for metrics.jsonl; of a meeting, equal on all members."""
        ...

    def remark(self) -> str:
        """A warning for people, "" where there is none. Local."""
        ...

    def state(self) -> State: ...

    def load_state(self, state: State) -> None: ...


class PeriodicRule:
    """A rule whose members meet; what most rules have in common.

    Args:
        config: When they meet.
        context: Who they are.
        period: Epoch -> `every`, where the rule does not take its config's.
    """

    phase: Phase = "after_update"
    mends = False

    def __init__(
        self,
        config: RuleTable,
        context: RuleContext,
        period: Callable[[float], int] | None = None,
    ) -> None:
        self.members = context.members
        self._trigger = Trigger(config.unit, period or config.period)
        self._tally: dict[str, float] = {}

    def observe(self, at: StepInfo) -> None:
        """Nothing happens between meetings. Local."""

    def due(self, at: StepInfo) -> bool:
        """As `Rule.due`."""
        return self._trigger.due(at.elapsed)

    def held(self, at: StepInfo, tally: dict[str, float]) -> None:
        """The members have met. Local."""
        self._trigger.held(at.elapsed)
        self._tally = tally

    def tally(self) -> dict[str, float]:
        """As `Rule.tally`."""
        return self._tally

    def recall(self, tally: dict[str, float]) -> None:
        """Take back what `tally` said before a stop. Local."""
        self._tally = tally

    def remark(self) -> str:
        """As `Rule.remark`: nothing."""
        return ""

    def finish_pending(self) -> None:
        """As `Rule.finish_pending`: nothing is under way."""

    def state(self) -> State:
        """When the members last met. Local."""
        return State({}, self._trigger.counters())

    def load_state(self, state: State) -> None:
        """Local."""
        self._trigger.load_counters(state.counters)


class PolledRule:
    """A rule whose members never meet: messages are posted, and polled at every step."""

    phase: Phase = "after_update"
    mends = False

    def due(self, at: StepInfo) -> bool:
        """Never. Local."""
        return False

    def meet(self, at: StepInfo, vector_N: Tensor) -> None:
        """Not called: nobody waits."""
        raise AssertionError("a polled rule holds no meetings")

    def remark(self) -> str:
        """As `Rule.remark`: nothing."""
        return ""
