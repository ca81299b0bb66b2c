"""The `Rule` interface of parameter synchronization methods, and its base classes."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, Protocol

from torch import Tensor

from hpctrain.errors import ConfigError, NonFinite
from hpctrain.models import vector_ops
from hpctrain.state import State
from hpctrain.sync.parameter_payload import SyncPayload
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.sync_schedule import ElapsedProgress, SyncTrigger

if TYPE_CHECKING:
    from hpctrain.sync.config import RuleTable

Phase = Literal["before_update", "after_update"]
"""Point in the training step at which a rule runs. "before_update" is after the backward pass, on
the parameters at which the gradient was computed; "after_update" is after the optimizer step.
"""


@dataclass(frozen=True)
class StepInfo:
    """The current training step on this rank (progress, learning rate, loss), passed to rules."""

    elapsed: ElapsedProgress
    lr: float
    """Learning rate of this step."""
    loss_sum: float
    """Sum of the losses of this rank's samples in this step."""
    samples: int
    """Number of samples that this rank processed in this step."""

    @property
    def step(self) -> int:
        """Number of steps taken by this rank, including the current one."""
        return self.elapsed.step

    @property
    def epoch(self) -> float:
        """Fractional number of epochs completed before this step."""
        return self.elapsed.epoch


@dataclass(frozen=True)
class RuleContext:
    """The replica group, payload and callbacks that a synchronization rule is built with."""

    members: ReplicaGroup
    payload: SyncPayload
    gradient_norm: Callable[[], float]
    """Returns the Euclidean norm of the current step's gradient before clipping. Local."""
    probe: Callable[[], tuple[float, int]] | None = None
    """Runs a forward pass on this rank's part of the probe batch; returns (loss sum, samples)."""
    lr_base: float = 1.0
    """Peak learning rate of the run."""
    seed: int = 0


Ground = RuleContext
"""Alias of `RuleContext`, the name that release 0.1.0 documented."""


def check_param_dtype(config: RuleTable, params_P: Tensor) -> None:
    """Check that the rule can communicate parameters of this dtype. Local.

    A custom training loop has no [train] section, so the dtype is only known from the model.

    Raises:
        ConfigError: the dtype is not supported; the message lists the allowed ones.
    """
    try:
        config.require_dtype(str(params_P.dtype).removeprefix("torch."))
    except ValueError as error:
        raise ConfigError(str(error)) from None


def rms_distance(members: ReplicaGroup, vector_N: Tensor, reference_N: Tensor) -> float:
    """Return the root mean square over replicas of |vector - reference|. Collective over the group.

    Raises:
        NonFinite: some replica's distance is inf or NaN.
    """
    square = float(vector_ops.distance(vector_N, reference_N) ** 2)
    distance = math.sqrt(members.gather([square]).mean())
    if not math.isfinite(distance):
        raise NonFinite("the parameters of a replica are inf or NaN")
    return distance


class Rule(Protocol):
    """Interface of a parameter synchronization method, as returned by `RuleTable.build`.

    At every step, in the phase given by `phase`, the training loop calls `observe` and then, if
    `due` returns True, `meet`. All replicas of the group agree on the steps at which they
    synchronize.
    """

    phase: Phase
    members: ReplicaGroup
    """The group of replicas that this rule synchronizes."""
    mends: bool
    """True if the rule recovers a replica whose parameters have become inf or NaN."""

    def observe(self, at: StepInfo) -> None:
        """Process one training step of this rank; may modify the parameters.

        Called at every step, also between synchronization rounds. Collective over the replica.
        """
        ...

    def due(self, at: StepInfo) -> bool:
        """Return True if the replicas must synchronize at this step. Local."""
        ...

    def meet(self, at: StepInfo, vector_N: Tensor) -> None:
        """Run one synchronization round, updating the payload in place. Collective over the group.

        Args:
            at: The current training step.
            vector_N: (N,) the packed payload from `SyncPayload.pack`, parameters first.

        Raises:
            NonFinite: no replica has finite parameters.
        """
        ...

    def finish_pending(self) -> None:
        """Complete in-flight communication before the parameters are evaluated or checkpointed.

        Collective over the group.
        """
        ...

    def tally(self) -> dict[str, float]:
        """Return this rule's metrics for metrics.jsonl. Local.

        The metrics of a synchronization round are identical on all replicas of the group.
        """
        ...

    def remark(self) -> str:
        """Return a warning message for the user, or "" if there is none. Local."""
        ...

    def state(self) -> State:
        """Return the rule's state for the checkpoint; call it after `finish_pending`."""

    def load_state(self, state: State) -> None:
        """Restore the rule's state from a checkpoint."""


class PeriodicRule:
    """Base class of rules whose replicas synchronize in periodic, blocking rounds.

    Args:
        config: The rule's configuration section, which gives the period and its unit.
        context: Provides the replica group.
        period: Maps the epoch to the period, to override the configured one.
    """

    phase: Phase = "after_update"
    mends = False

    def __init__(
        self, config: RuleTable, context: RuleContext, period: Callable[[float], int] | None = None
    ) -> None:
        self.members = context.members
        self._trigger = SyncTrigger(config.unit, period or config.period)
        self._metrics: dict[str, float] = {}

    def observe(self, at: StepInfo) -> None:
        """Do nothing between synchronization rounds; override to act at every step. Local."""

    def due(self, at: StepInfo) -> bool:
        """Return True if a full period has passed since the last synchronization round. Local."""
        return self._trigger.is_due(at.elapsed)

    def held(self, at: StepInfo, tally: dict[str, float]) -> None:
        """Mark a synchronization round as done and store its metrics; call it in `meet`. Local."""
        self._trigger.mark_synced(at.elapsed)
        self._metrics = tally

    def tally(self) -> dict[str, float]:
        """Return the metrics of the last synchronization round. Local."""
        return self._metrics

    def recall(self, tally: dict[str, float]) -> None:
        """Restore the last synchronization round's metrics from a checkpoint. Local."""
        self._metrics = tally

    def remark(self) -> str:
        """Return a warning message for the user; by default there is none (""). Local."""
        return ""

    def finish_pending(self) -> None:
        """Do nothing: blocking rounds leave no communication in flight."""

    def state(self) -> State:
        """Return the time of the last synchronization round, for the checkpoint. Local."""
        return State({}, self._trigger.counters())

    def load_state(self, state: State) -> None:
        """Restore the time of the last synchronization round from a checkpoint. Local."""
        self._trigger.load_counters(state.counters)


class AsyncRule:
    """Base class of asynchronous rules, which post messages and poll for them at every step."""

    phase: Phase = "after_update"
    mends = False

    def due(self, at: StepInfo) -> bool:
        """Return False: an asynchronous rule has no synchronization rounds. Local."""
        return False

    def meet(self, at: StepInfo, vector_N: Tensor) -> None:
        """Raise `AssertionError`: an asynchronous rule never runs a blocking round."""
        raise AssertionError("an asynchronous rule has no synchronization rounds")

    def remark(self) -> str:
        """Return a warning message for the user; by default there is none (""). Local."""
        return ""
