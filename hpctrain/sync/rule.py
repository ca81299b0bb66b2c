"""The `Rule` interface of parameter synchronization methods, and its base classes.

A rule's state follows the model. Many rules keep a copy of the weights (a center, or the start of
the round) and a history of updates (a residual, or outer momentum). Such a rule sets
`keeps_weights` and implements `restart_parameters`, and `RuleChain` then ensures the following.

Weights that a script assigns do not count as a training update (see `weight_watcher.py`).
    If all ranks set the same weights before the first step, every rule is built again, as if they
    had been there from the start. Otherwise the parameters that any replica has set are averaged
    without compression at the rule's next round, and the rule restarts them from that average.

A resume with other replicas starts from the mean of the saved models and of the saved states.
    Per-rank tensors are dropped. A rule that `is_idle_alone` restarts from the model if the saved
    group had one replica. So does every rule of a sharded model at another world size.

Each parameter has its own learning rate (`TrainingStepInfo.lr_by_parameter`).
    An outer optimizer takes no step for a parameter whose rate was 0 throughout the round.

Rounds synchronize only the payload. A script's final average covers the whole `state_dict`, except
for buffers = "own" and what DDP ignores (`custom_loop/replicas/average.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, Protocol

import torch
from torch import Tensor

from hpctrain.errors import ConfigError, NonFinite
from hpctrain.params import vector_ops
from hpctrain.state import State
from hpctrain.sync.parameter_payload import FlatParameterPacker
from hpctrain.sync.payload_shard import PayloadShard
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.sync_schedule import ElapsedStepsAndTime, PeriodicSyncTimer

if TYPE_CHECKING:
    from hpctrain.sync.config import RuleTable

Phase = Literal["before_update", "after_update"]
"""Point in the training step at which a rule runs. "before_update" is after the backward pass, on
the parameters at which the gradient was computed; "after_update" is after the optimizer step.
"""


@dataclass(frozen=True)
class TrainingStepInfo:
    """This rank's progress, learning rate and loss at the current training step.

    It is passed to the parameter synchronization methods at every step.
    """

    elapsed: ElapsedStepsAndTime
    lr: float
    """Learning rate of this step; in a script, the first of the groups' rates that is not 0."""
    loss_sum: float
    """Sum of the losses of this rank's samples in this step."""
    samples: int
    """Number of samples that this rank processed in this step."""
    lr_by_parameter: tuple[float, ...] | None = None
    """In a script, each parameter's learning rate, rescaled to the peak `RuleContext.lr_base`. None
    in a configured run, where all parameters follow the schedule of `lr`.
    """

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
    """Everything that a parameter synchronization method, such as local SGD, is constructed with.

    It holds the group of model replicas to synchronize, the packer that flattens the parameters for
    communication, and callbacks for the gradient norm and the loss on a held-out batch.
    """

    members: ReplicaGroup
    payload: FlatParameterPacker
    gradient_norm: Callable[[], float]
    """Returns the Euclidean norm of the current step's gradient before clipping. Local."""
    probe: Callable[[], tuple[float, int]] | None = None
    """Runs a forward pass on this rank's part of the probe batch; returns (loss sum, samples)."""
    lr_base: float = 1.0
    """Peak learning rate of the run."""
    seed: int = 0
    optimizer_groups: Callable[[], Sequence[Mapping[str, Any]]] = tuple
    """Returns the present settings of the optimizer's parameter groups, such as "betas". Local."""


def check_param_dtype(config: RuleTable, dtype: torch.dtype) -> None:
    """Check that the configured synchronization method supports the parameters' dtype. Local.

    A custom training loop has no [train] section, so the dtype is only known from the model.

    Raises:
        ConfigError: the dtype is not supported; the message lists the allowed ones.
    """
    try:
        config.require_dtype(str(dtype).removeprefix("torch."))
    except ValueError as error:
        raise ConfigError(str(error)) from None


def rms_distance_over_replicas(
    members: ReplicaGroup, vector_N: Tensor, reference_N: Tensor
) -> float:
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
    """Interface of a parameter synchronization method, as `builders/sync.py` creates it.

    At every step, in the phase given by `phase`, the training loop calls `observe` and then, if
    `due` returns True, `run_sync_round`. All replicas of the group agree on the steps at which they
    synchronize.
    """

    phase: Phase
    members: ReplicaGroup
    """The group of replicas that this rule synchronizes."""
    recovers_non_finite_params: bool
    """True if the rule recovers a replica whose parameters have become inf or NaN."""

    def observe(self, at: TrainingStepInfo) -> None:
        """Hook that a synchronization method runs at each training step; may change parameters.

        Called at every step, also between synchronization rounds. Collective over the replica.
        """
        ...

    def due(self, at: TrainingStepInfo) -> bool:
        """Return True if the model replicas must synchronize parameters at this step. Local."""
        ...

    def run_sync_round(self, at: TrainingStepInfo, vector_N: Tensor) -> None:
        """Synchronize the model replicas' parameters once, in place. Collective over the group.

        Args:
            at: The current training step.
            vector_N: (N,) the packed payload from `FlatParameterPacker.pack`, parameters first.

        Raises:
            NonFinite: no replica has finite parameters.
        """
        ...

    def finish_pending(self) -> None:
        """Complete in-flight communication before the parameters are evaluated or checkpointed.

        Collective over the group.
        """
        ...

    def metrics_to_log(self) -> dict[str, float]:
        """Return the synchronization method's metrics, to be logged in metrics.jsonl. Local.

        The metrics of a synchronization round are identical on all replicas of the group.
        """
        ...

    def warning_to_log(self) -> str:
        """Return the synchronization method's warning for the user, or "" if it has none. Local."""
        ...

    def state(self) -> State:
        """Return the synchronization method's state to save in a checkpoint.

        Call it after `finish_pending`.
        """

    def load_state(self, state: State) -> None:
        """Restore the synchronization method's state from a checkpoint."""


class PeriodicRule:
    """Base class of methods that synchronize the model replicas' parameters every few steps.

    Each synchronization (a round) blocks until all replicas have taken part, as in local SGD.

    Args:
        config: The rule's configuration section, which gives the period and its unit.
        context: Provides the replica group.
        period: Maps the epoch to the period, to override the configured one.
    """

    phase: Phase = "after_update"
    recovers_non_finite_params = False
    keeps_weights = False
    """True if the rule keeps a copy of the weights, and implements `restart_parameters`."""
    is_idle_alone = False
    """True if the rule does not update its copy of the weights in a group of one replica."""
    pulls_between_rounds = False
    """True if `observe` uses the rule's copy of the weights at every step.

    Parameters that a script overwrites are then copied into it at once, without averaging.
    """

    def __init__(
        self, config: RuleTable, context: RuleContext, period: Callable[[float], int] | None = None
    ) -> None:
        self.members = context.members
        self._trigger = PeriodicSyncTimer(config.unit, period or config.period)
        self._metrics: dict[str, float] = {}

    def observe(self, at: TrainingStepInfo) -> None:
        """Hook called at every training step; does nothing unless a subclass overrides it.

        Local.
        """

    def due(self, at: TrainingStepInfo) -> bool:
        """Return True if a full period has passed since the replicas last synchronized. Local."""
        return self._trigger.is_due(at.elapsed)

    def record_sync_round(self, at: TrainingStepInfo, tally: dict[str, float]) -> None:
        """Record that the replicas have just synchronized, and store the metrics to log. Local.

        This restarts the period until the next round. Subclasses call it in `run_sync_round`.
        """
        self._trigger.mark_synced(at.elapsed)
        self._metrics = tally

    def metrics_to_log(self) -> dict[str, float]:
        """Return the metrics of the last parameter synchronization, for logging. Local."""
        return self._metrics

    def restart_round_from(self, params_P: Tensor) -> None:
        """Start the next round from the (P,) parameters that an outer rule has just set. Local.

        It is called only for the inner rules of `check_rule_order`, which override it.
        """

    def restart_parameters(self, vector_N: Tensor, where: slice) -> None:
        """Copy `vector_N[where]` into the rule's weights, and clear that range's history. Local.

        Args:
            vector_N: (N,) the packed payload.
            where: A range of it, which may extend beyond the parameters.
        """
        raise NotImplementedError("a rule with keeps_weights must implement restart_parameters")

    def restore_round_metrics(self, tally: dict[str, float]) -> None:
        """Restore the logged metrics of the last parameter sync from a checkpoint. Local."""
        self._metrics = tally

    def warning_to_log(self) -> str:
        """Return a warning message for the user; by default there is none (""). Local."""
        return ""

    def finish_pending(self) -> None:
        """Do nothing: blocking synchronization leaves no communication in flight to wait for."""

    def state(self) -> State:
        """Return when the replicas last synchronized parameters, for the checkpoint. Local."""
        return State({}, self._trigger.checkpoint_counters())

    def load_state(self, state: State) -> None:
        """Restore from a checkpoint when the replicas last synchronized parameters. Local."""
        self._trigger.load_checkpoint_counters(state.counters)


class ShardedRule(PeriodicRule):
    """Base class of the rules that work on this rank's shard, on the parameters' device.

    Their state exists once per replica, divided among its ranks. `restart_round_from` and
    `restart_parameters` receive the shard in place of the whole vector, and ranges within it.

    Attributes:
        shard: This rank's shard of the payload.
        params: The front of that shard, which holds parameters.
    """

    def __init__(
        self, config: RuleTable, context: RuleContext, period: Callable[[float], int] | None = None
    ) -> None:
        super().__init__(config, context, period)
        self._payload = payload = context.payload
        self.shard = PayloadShard(payload, self.members)
        self.params = PayloadShard(payload, self.members, stop=payload.n_params)
        self._extras = PayloadShard(payload, self.members, start=payload.n_params)

    def run_sharded_round(self, at: TrainingStepInfo) -> None:
        """Read the shard, synchronize it, and write it back. Collective over the group.

        Raises:
            NonFinite: the rule cannot continue with parameters that are inf or NaN.
        """
        raise NotImplementedError("a sharded rule must implement run_sharded_round")

    def run_sync_round(self, at: TrainingStepInfo, vector_N: Tensor) -> None:
        """Run a round on the whole host vector; user-defined subclasses call this. Collective."""
        everything = slice(0, len(vector_N))
        self._payload.write(everything, vector_N)
        self.run_sharded_round(at)
        self._payload.read(everything, out=vector_N)


class AsyncSyncRule:
    """Base class of parameter synchronization methods in which no replica waits for another.

    They send non-blocking messages and poll for incoming ones at every training step.
    """

    phase: Phase = "after_update"
    recovers_non_finite_params = False

    def due(self, at: TrainingStepInfo) -> bool:
        """Return False: an asynchronous method never needs a blocking synchronization. Local."""
        return False

    def run_sync_round(self, at: TrainingStepInfo, vector_N: Tensor) -> None:
        """Raise `AssertionError`: an asynchronous method has no blocking synchronization."""
        raise AssertionError("an asynchronous rule has no synchronization rounds")

    def warning_to_log(self) -> str:
        """Return a warning message for the user; by default there is none (""). Local."""
        return ""
