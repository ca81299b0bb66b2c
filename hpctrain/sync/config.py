"""Configuration classes of the `[[sync]]` sections: one class per `kind`, one field per key.

This module does not import torch. `builders/sync.py` creates the rules, and each
implementation's module describes the algorithm.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, ClassVar, Literal

from pydantic import Field, field_validator, model_validator

from hpctrain.config_base import KindConfig, TaggedConfigUnion
from hpctrain.errors import ConfigError
from hpctrain.sync.outer_optimizer import (
    Nesterov,
    Orthogonal,
    OuterConfig,
    orthogonal_lr,
    orthogonal_period,
)
from hpctrain.sync.outer_schedule import LONGEST_PERIOD, PERIOD_AT_PEAK, SHORTEST_PERIOD
from hpctrain.sync.sync_schedule import Unit

_INT4_BYTES = 0.5 + 2 / 256
"""Bytes per element of a 4-bit message, with its scales."""
_TRAFFIC_WARNING_RATIO = 1.1
"""Warn if top-k rounds send at least this many times as much data as 4-bit rounds."""

SavedVectors = list[tuple[int, int]]
"""The model-sized vectors in a rule's checkpoint, as (vectors, distinct copies) pairs.

For example, (2, n_groups) means that each group of replicas saves two vectors of its own.
"""

BufferPolicy = Literal["mix", "own"]
MomentumPolicy = Literal["keep", "mix", "reset"]
Graph = Literal["ring", "grid", "exponential", "one_peer", "full"]
Scope = Literal["world", "cross", "switch", "group", "node", "numa"]
"""The replicas that a rule synchronizes with this rank's. world: all; switch: those on the nodes at
its network switch; group: those of its group in [topology]; node: those on its node; numa: those in
its NUMA domain; cross: those with the same local index on the other nodes.
"""


class RuleTable(KindConfig):
    """Base class of the `[[sync]]` configuration sections, with the keys that all methods share.

    A user's subclass defines the collective method `build(self, context)`, which creates a `Rule`
    from a `RuleContext`.
    """

    scope: Scope = "world"
    """The set of replicas that synchronize with each other."""
    every: int = Field(default=16, ge=1)
    """Period between two synchronization rounds, in the unit given by `unit`."""
    schedule: list[Annotated[list[float], Field(min_length=2, max_length=2)]] = []
    """Period by epoch, instead of `every`: pairs [epoch, every]. For example, [[0, 1], [150, 16]]
    synchronizes at every step until epoch 150, then every 16 steps.
    """
    unit: Unit = "steps"
    """Unit of `every`: each rank's own steps, the mean number of steps over all ranks, or seconds.
    With "total_steps" or "seconds", ranks take different numbers of steps per round.
    """
    buffers: BufferPolicy = "mix"
    """Treatment of floating-point buffers (batch-norm statistics): synchronize them like the
    parameters, or keep them local to each replica.
    """
    momentum: MomentumPolicy = "keep"
    """Treatment of the optimizer state in a synchronization round: keep it local, synchronize it
    like the parameters, or reset it to zero.
    """

    reads_gradient_norm: ClassVar[bool] = False
    """True if the rule calls `RuleContext.gradient_norm`. In a script, the norm costs a pass over
    the gradient in every step, and is not available beside a `GradScaler`. See `may_have_need`.
    """
    needs_rebuild: ClassVar[bool] = False
    """True if the rule must be built again when a script sets the weights before its first step.
    A rule with `keeps_weights` always is. See `may_have_need`.
    """
    reads_loss: ClassVar[bool] = False
    """True if the rule reads `TrainingStepInfo.loss_sum`, which a script must then record."""

    @model_validator(mode="after")
    def _check_period_schedule(self) -> RuleTable:
        if self.schedule:
            epochs = [epoch for epoch, _ in self.schedule]
            is_increasing = epochs == sorted(set(epochs))  # in order, and without repeats
            if epochs[0] != 0 or not is_increasing:
                raise ValueError(
                    f"schedule must start at epoch 0 and increase; got epochs {epochs}"
                )
            if any(every < 1 or every != int(every) for _, every in self.schedule):
                raise ValueError(
                    "the period in each [epoch, period] pair of schedule must be a positive "
                    f"integer; got {self.schedule}"
                )
            if self._differs_from_default("every"):
                raise ValueError("give every or schedule, not both")
        return self

    @model_validator(mode="after")
    def _check_async_unit(self) -> RuleTable:
        if getattr(self, "asynchronous", False) and self.unit != "steps":
            raise ValueError(
                f'asynchronous = true counts every replica\'s own steps; drop unit = "{self.unit}"'
            )
        return self

    def _differs_from_default(self, key: str) -> bool:
        """Return True if a key differs from its default value.

        Checking that the key was set is not enough, because a dumped configuration sets every key.
        """
        return bool(getattr(self, key) != type(self).model_fields[key].default)

    @property
    def own_pace(self) -> bool:
        """True if ranks may take different numbers of steps (asynchronous training). Local."""
        return self.unit != "steps" or bool(getattr(self, "asynchronous", False))

    @property
    def counts_from_start(self) -> bool:
        """True if the method takes all parameter change since its last sync as a local update.

        Such a method compares the parameters with a copy from its last synchronization, so it also
        counts changes that other synchronization methods made in between. Local.
        """
        return False

    def may_have_need(self, name: Literal["reads_gradient_norm", "needs_rebuild"]) -> bool:
        """Return the flag `name`, or True if it was not declared for this class's rule. Local.

        A subclass that defines `build` creates a different rule than its parent, so it does not
        inherit the parent's value of the flag.
        """
        for cls in type(self).__mro__:
            if name in vars(cls):
                return bool(getattr(self, name))
            if "build" in vars(cls):
                break
        return True

    @property
    def has_scheduled_period(self) -> bool:
        """True if the period follows the learning rate as in `outer_schedule.py`. Local."""
        return False

    @property
    def n_optional_vectors(self) -> int:
        """Number of the `checkpoint_vectors` that a compact checkpoint leaves out. Local."""
        return 0

    def checkpoint_vectors(self, n_replicas: int, n_groups: int) -> SavedVectors:
        """Return the vectors that the rule saves, to estimate a checkpoint's size. Local."""
        return []

    @property
    def sums_inside_groups(self) -> bool:
        """True if the method's all-reduce first sums inside each of `topology.groups`. Local."""
        return False

    @property
    def probe_samples_wanted(self) -> int:
        """Number of training samples to hold out for comparing the model replicas' losses.

        Local.
        """
        return 0

    def caution(self, partition: str) -> str:
        """Return a warning if this synchronization method suits the data partitioning badly.

        `partition` is the value of `data.partition`, such as "iid". Returns "" if there is nothing
        to warn about. Local.
        """
        return ""

    def traffic_warning(self, count: int) -> str:
        """Return a warning if the method sends too much between `count` nodes, or "". Local."""
        return ""

    def for_replicas(self, count: int) -> RuleTable:
        """Return this section with its automatic settings chosen for `count` replicas. Local."""
        return self

    def require_dtype(self, dtype: str) -> None:
        """Check that the synchronization method supports the model's `train.dtype`. Local.

        Raises:
            ValueError: the dtype is not supported; the message lists the allowed ones.
        """

    def require_replicas(self, count: int) -> None:
        """Check that the method can synchronize a group of `count` model replicas. Local.

        Raises:
            ConfigError: the number is not supported; the message says what is allowed.
        """

    def describe(self) -> str:
        """Describe the synchronization method in one line, for the startup banner. Local."""
        when = "by schedule" if self.schedule else f"every {self.every} {self.unit}"
        return f"{self.kind} over {self.scope} {when}"

    def period(self, epoch: float) -> int:
        """Return the interval between two parameter synchronizations at the given epoch. Local.

        It is counted in `unit` (steps or seconds), and comes from `schedule` if that is set, else
        from `every`.
        """
        passed = [int(every) for start, every in self.schedule if start <= epoch]
        return passed[-1] if passed else self.every


class Average(RuleTable):
    """Configuration of local SGD with periodic model averaging: [[sync]] kind = "average"."""

    kind: Literal["average"] = "average"
    """Average the replicas' parameters periodically (local SGD)."""
    every: Annotated[int, Field(ge=1)] | Literal["auto"] = 16  # type: ignore[assignment]
    """Period between two synchronization rounds, in the unit given by `unit`. With an orthogonal
    outer step, "auto" leaves it to `rule`.
    """
    pull: float = Field(default=1.0, gt=0.0, le=1.0)
    """Fraction of the distance that each replica moves toward the average. With 1, the average
    replaces the replica's parameters.
    """
    weights: Literal["equal", "inverse_gradient_norm"] = "equal"
    """Weighting of the replicas in the average: equal, or by inverse gradient norm (GRAWA)."""
    outer: OuterConfig | None = None
    """Outer optimizer that uses the averaged parameter change as a pseudo-gradient: SlowMo,
    Nesterov for DiLoCo, or an orthogonalized step.
    """
    adapt: Literal["off", "diversity"] = "off"
    """Adapt the period to the measured gradient diversity between replicas."""
    wire_dtype: Literal["native", "int4"] = "native"
    """Format sent between nodes: the parameters in their own dtype, or each replica's change since
    the last round, quantized to 4 bits per element.
    """
    rule: Literal["scheduled", "fixed"] | None = None
    """How an orthogonal outer step is made. With "scheduled", the period follows the learning rate,
    and the outer learning rate follows the replicas' diversity. With "fixed", both follow from the
    number of replicas. If unset, a resumed run keeps its rule, and a new one is "scheduled". But a
    numeric `every` or `outer.lr`, a `schedule` or `adapt` then means "fixed".
    """

    needs_rebuild = False

    @model_validator(mode="after")
    def _check_outer_optimizer(self) -> Average:
        if self.outer is not None and self.pull != 1.0:
            raise ValueError(
                "a pull below 1 cannot be used here, because [sync.outer] gives all replicas the "
                "same parameters; drop pull"
            )
        if self.outer is not None and self.weights != "equal":
            raise ValueError('[sync.outer] requires weights = "equal"')
        is_orthogonal = isinstance(self.outer, Orthogonal)
        if is_orthogonal and self.wire_dtype != "int4":
            raise ValueError('an orthogonal outer step is sent in 4 bits; set wire_dtype = "int4"')
        if self.every == "auto" and not (is_orthogonal and self.unit == "steps"):
            raise ValueError(
                'every = "auto" needs an orthogonal outer step and unit = "steps"; give a number'
            )
        if self.rule and not is_orthogonal:
            raise ValueError(
                'the key rule needs an orthogonal outer step; drop it, or set kind = "ortholoco"'
            )
        if self.rule == "scheduled" and self.every == "auto" and self.adapt != "off":
            raise ValueError(
                'rule = "scheduled" chooses the period, and so does adapt; drop adapt, or set '
                "the key every to a number"
            )
        return self

    @property
    def is_scheduled(self) -> bool:
        """True if a new run makes orthogonal outer steps by the rule "scheduled". Local."""
        if self.rule:
            return self.rule == "scheduled"
        if not isinstance(self.outer, Orthogonal):
            return False
        has_own_period = self.every != "auto" or self.schedule or self.adapt != "off"
        return not has_own_period and self.outer.lr is None

    def for_replicas(self, count: int) -> Average:
        """Return this section with its automatic settings chosen for `count` replicas. Local.

        Only an orthogonal outer step with rule = "fixed" derives its period and outer learning rate
        from the number of replicas.
        """
        if not isinstance(self.outer, Orthogonal) or self.is_scheduled:
            return self
        every = orthogonal_period(count) if self.every == "auto" else self.every
        outer = self.outer.model_copy(update={"lr": self.outer.lr or orthogonal_lr(count)})
        return self.model_copy(update={"every": every, "outer": outer})

    @property
    def has_scheduled_period(self) -> bool:
        """True if the period follows the learning rate. Local."""
        return self.is_scheduled and self.every == "auto" and not self.schedule

    def period(self, epoch: float) -> int:
        """Return the synchronization period at an epoch. Local.

        If the period follows the learning rate, return its value at the peak learning rate.
        """
        return PERIOD_AT_PEAK if self.has_scheduled_period else super().period(epoch)

    def describe(self) -> str:
        """Return a one-line description for the startup banner. Local."""
        text = super().describe()
        if self.has_scheduled_period:
            periods = f"{SHORTEST_PERIOD} to {LONGEST_PERIOD}"
            text = f"{self.kind} over {self.scope} every {periods} steps"
        if self.is_scheduled:
            return f"{text} (orthogonal outer step, scheduled)"
        if isinstance(self.outer, Orthogonal) and self.outer.lr:
            return f"{text} (orthogonal outer step, lr {self.outer.lr:.3g})"
        return text

    @property
    def sums_inside_groups(self) -> bool:
        """True for 4-bit rounds. Local."""
        return self.wire_dtype == "int4"

    @property
    def counts_from_start(self) -> bool:
        """True if an outer optimizer (SlowMo, DiLoCo) is configured.

        It treats the whole parameter change since the last averaging as one update.
        """
        return self.outer is not None

    @property
    def reads_gradient_norm(self) -> bool:  # type: ignore[override]
        """True if the parameter average needs each replica's gradient norm as a weight. Local."""
        return self.weights == "inverse_gradient_norm"

    @property
    def n_optional_vectors(self) -> int:
        """Number of state vectors that a compact checkpoint leaves out. Local."""
        if not isinstance(self.outer, Orthogonal):
            return 0
        # The momentum, and under the rule "scheduled" also the previous round's mean change.
        return 2 if self.is_scheduled else 1

    def require_dtype(self, dtype: str) -> None:
        """Raise `ValueError` if int4 communication is requested for a non-float32 model. Local."""
        if self.wire_dtype == "int4" and dtype != "float32":
            raise ValueError(
                f'[[sync]] wire_dtype = "int4" sends float32 updates and the model is {dtype}; '
                'set train.dtype = "float32", or wire_dtype = "native"'
            )

    def checkpoint_vectors(self, n_replicas: int, n_groups: int) -> SavedVectors:
        """Count each group's saved vectors: starting parameters and outer state. Local."""
        if self.is_scheduled:
            return [(3, n_groups)]  # the start, the momentum and the previous mean change
        if self.outer:
            return [(2, n_groups)]  # the start and the momentum
        keeps_start = self.adapt == "diversity" or self.wire_dtype == "int4"
        return [(1 if keeps_start else 0, n_groups)]


class Leader(RuleTable):
    """Configuration of Leader SGD (pull toward the best replica): [[sync]] kind = "leader"."""

    kind: Literal["leader"] = "leader"
    """Elect the replica with the lowest loss and pull the others towards it (Leader SGD)."""
    pull: float = Field(default=0.1, gt=0.0, le=1.0)
    """Fraction of the distance that the other replicas move toward the leader in a round (lambda in
    the Leader SGD paper).
    """
    pull_follows_lr: bool = False
    """Scale the pull by lr / lr.base when that is below 1, so that it decays with the learning
    rate.
    """
    drip: float = Field(default=0.0, ge=0.0, lt=1.0)
    """Additional pull towards the last leader, spread evenly over the steps of a round; 0 = none.
    """
    asynchronous: bool = False
    """Never block: send scores and parameters as messages, and use them when they arrive."""
    expires: int = Field(default=4, ge=1)
    """Number of periods after which a score received from another replica is ignored (with
    asynchronous = true).
    """
    score: Literal["train_loss", "probe"] = "train_loss"
    """The loss by which the leader is elected: each replica's training loss, or its loss on a
    shared probe batch.
    """
    window: int = Field(default=10, ge=1)
    """Number of steps that the training loss is averaged over."""
    probe_samples: int = Field(default=256, ge=1)
    """Number of training samples held out as the probe batch."""

    reads_gradient_norm = False
    needs_rebuild = False

    @model_validator(mode="after")
    def _check_key_combinations(self) -> Leader:
        if self.score == "probe" and self._differs_from_default("window"):
            raise ValueError('window has no effect with score = "probe"; drop it')
        if self.score == "train_loss" and self._differs_from_default("probe_samples"):
            raise ValueError('probe_samples has no effect with score = "train_loss"; drop it')
        if self.asynchronous and self.drip:
            raise ValueError("asynchronous = true does not support drip; drop one of them")
        if self.unit == "seconds" and self.drip:
            raise ValueError(
                'drip is spread over the steps of a round, and with unit = "seconds" a round has '
                'any number of them; drop drip, or set unit = "steps" or "total_steps"'
            )
        if not self.asynchronous and self._differs_from_default("expires"):
            raise ValueError("expires has no effect without asynchronous = true; drop it")
        return self

    @property
    def probe_samples_wanted(self) -> int:
        """Number of training samples held out to compare the replicas' losses in Leader SGD.

        It is 0 if the leader is chosen by its training loss.
        """
        return self.probe_samples if self.score == "probe" else 0

    def caution(self, partition: str) -> str:
        """Return a warning if the leader is chosen by training loss on non-IID data, else "".

        The losses of replicas that train on different data distributions cannot be compared.
        """
        if self.score == "probe" or partition == "iid":
            return ""
        return (
            f'with data.partition = "{partition}" training losses say whose samples are '
            'easiest, not which replica is best; elect with score = "probe"'
        )

    def pull_at(self, lr: float, lr_base: float) -> float:
        """Return the fraction of the way that a replica moves to the leader's parameters. Local.

        With `pull_follows_lr` it shrinks in proportion to the learning rate `lr`, once that is
        below `lr_base`.
        """
        return self.pull * lr / lr_base if self.pull_follows_lr and lr < lr_base else self.pull

    @property
    def reads_loss(self) -> bool:  # type: ignore[override]
        """True if the leader is elected by the training loss. Local."""
        return self.score == "train_loss"

    def checkpoint_vectors(self, n_replicas: int, n_groups: int) -> SavedVectors:
        """Count the saved vectors: with `drip`, one copy of the leader per replica. Local."""
        return [(1 if self.drip else 0, n_replicas)]


class Elastic(RuleTable):
    """Configuration of elastic averaging SGD (EASGD): [[sync]] kind = "elastic"."""

    kind: Literal["elastic"] = "elastic"
    """Pull the replicas and a center variable towards each other (EASGD)."""
    every: int = Field(default=10, ge=1)
    """Number of steps between two synchronization rounds."""
    beta: float = Field(default=0.9, gt=0.0, le=1.0)
    """Fraction of the distance that the center variable moves toward the average of the replicas.
    Each of M replicas moves the fraction beta / M toward the center. With a value above 1, the
    center would oscillate.
    """
    asynchronous: bool = False
    """Never block: shard the center variable over the replicas, which fetch and update it by
    messages.
    """

    reads_gradient_norm = False

    def checkpoint_vectors(self, n_replicas: int, n_groups: int) -> SavedVectors:
        """Count the saved vectors: one center variable per group. Local."""
        return [(1, n_groups)]


class Downpour(RuleTable):
    """Configuration of DOWNPOUR asynchronous SGD: [[sync]] kind = "downpour"."""

    kind: Literal["downpour"] = "downpour"
    """Push updates asynchronously to a sharded parameter server (DOWNPOUR)."""
    every: int = Field(default=1, ge=1)
    """Number of local steps between two pushes to the parameter server."""
    asynchronous: Literal[True] = True
    """Always true: DOWNPOUR has no synchronous form."""

    reads_gradient_norm = False

    @property
    def counts_from_start(self) -> bool:
        """Always True: DOWNPOUR's update is the whole parameter change since its last push.

        That includes changes which other synchronization methods made in between.
        """
        return True

    def checkpoint_vectors(self, n_replicas: int, n_groups: int) -> SavedVectors:
        """Count the saved vectors: the parameter server's weights, once per group. Local."""
        return [(1, n_groups)]


def check_mixing_matrix(rows: Sequence[Sequence[float]]) -> None:
    """Check that a mixing matrix is doubly stochastic, so that it preserves the mean.

    Raises:
        ValueError: not square, a negative entry, or a row or column that does not sum to 1.
    """
    if not rows or any(len(row) != len(rows) for row in rows):
        raise ValueError("a mixing matrix must be square, with a row per replica")
    for i, row in enumerate(rows):
        for j, entry in enumerate(row):
            if entry < 0:
                raise ValueError(f"entry [{i}, {j}] = {entry:g} of the mixing matrix is negative")
    for name, lines in (("row", rows), ("column", zip(*rows, strict=True))):
        for index, total in enumerate(map(sum, lines)):
            if abs(total - 1.0) > 1e-6:
                raise ValueError(
                    f"{name} {index} of the mixing matrix sums to {total:g}; rows and columns must "
                    "sum to 1, or the mean of the replicas would move"
                )


class Gossip(RuleTable):
    """Configuration of decentralized SGD by gossip averaging: [[sync]] kind = "gossip"."""

    kind: Literal["gossip"] = "gossip"
    """Average each replica with its neighbors in a communication graph (decentralized SGD)."""
    every: int = Field(default=1, ge=1)
    """Number of steps between two gossip rounds."""
    graph: Graph = "one_peer"
    """Communication graph that defines each replica's neighbors."""
    matrix: list[list[float]] | None = None
    """Custom doubly stochastic mixing matrix, with one row per replica; replaces `graph`."""
    order: Literal["before", "after"] = "before"
    """Mix the parameters before or after the optimizer step; with exchange.gives = "update" it is
    always after.
    """
    measure_every: int = Field(default=50, ge=0)
    """Number of rounds between two measurements of the consensus distance, each of which costs an
    all-reduce; 0 = never. metrics.jsonl shows the latest value.
    """

    reads_gradient_norm = False
    needs_rebuild = False

    @field_validator("matrix")
    @classmethod
    def _check_doubly_stochastic(cls, matrix: list[list[float]] | None) -> list[list[float]] | None:
        if matrix is not None:
            check_mixing_matrix(matrix)
        return matrix

    def require_replicas(self, count: int) -> None:
        """Raise `ConfigError` unless the mixing matrix has one row per replica. Local."""
        if self.matrix is not None and len(self.matrix) != count:
            raise ConfigError(
                f"sync.matrix has {len(self.matrix)} rows and there are {count} replicas; give one "
                'row per replica, or a graph such as "ring"'
            )


class FedAware(RuleTable):
    """Configuration of FedAWARE aggregation of replica updates: [[sync]] kind = "fedaware"."""

    kind: Literal["fedaware"] = "fedaware"
    """Step along d, the minimum-norm combination of the replicas' update directions (FedAWARE)."""
    alpha: float = Field(default=0.5, gt=0.0, le=1.0)
    """Weight of the latest update in each replica's moving average of updates."""
    lr: float = Field(default=1.0, gt=0.0)
    """Outer learning rate: scales the step that each round takes."""
    form: Literal["direction", "projection"] = "direction"
    """"direction" steps along the common descent direction of the replicas. "projection" steps by
    the projection of the average update onto that direction.
    """
    length: Literal["mean", "unit"] = "mean"
    """Scale of the step with form = "direction": the mean norm of the replicas' updates, or 1."""

    reads_gradient_norm = False

    def caution(self, partition: str) -> str:
        """Return a warning unless the moving average is off (studies/README.md)."""
        if self.alpha == 1.0:
            return ""
        return (
            "with its default alpha, FedAWARE was 11 points less accurate than averaging in our "
            'study, and 3 points with alpha = 1; set that, or use kind = "average"'
        )

    def checkpoint_vectors(self, n_replicas: int, n_groups: int) -> SavedVectors:
        """Count each replica's saved vectors: starting parameters and update average. Local."""
        return [(2, n_replicas)]


class Qsparse(RuleTable):
    """Configuration of Qsparse-local-SGD and SparseLoCo (top-k): [[sync]] kind = "qsparse"."""

    kind: Literal["qsparse"] = "qsparse"
    """Exchange only the top-k elements of each replica's parameter change (Qsparse-local-SGD)."""
    density: float = Field(default=0.02, gt=0.0, le=1.0)
    """Fraction of the elements that a replica sends in a synchronization round."""
    value: Literal["float32", "float16", "bfloat16"] = "float16"
    """Data type in which the selected values are sent."""
    chunk: int | None = Field(default=None, ge=1)
    """Select the largest elements within every chunk of this many consecutive parameters, so that
    all layers get their share of the message. By default they are selected over the whole model.
    """
    mean_over: Literal["replicas", "senders"] = "replicas"
    """Divisor of an element's sum: the number of replicas, or the number of replicas that sent this
    element (SparseLoCo).
    """
    residual_decay: float = Field(default=1.0, gt=0.0, le=1.0)
    """Factor on the error-feedback residual in every round; a value below 1 makes stale updates
    fade.
    """
    outer_lr: float | None = Field(default=None, gt=0.0)
    """Outer learning rate: the factor on the combined update. By default, hpctrain computes the
    factor in every round from `residual_decay` and from the overlap of the replicas' messages, so
    that it suits any number of replicas. The computed factor is 1 if `mean_over` and
    `residual_decay` have their defaults.
    """
    clip_to_median: bool = False
    """Scale down each replica's message to the median norm of all messages of the round, so that a
    replica with a spike cannot move the model further than a typical replica can.
    """

    reads_gradient_norm = False

    @property
    def counts_from_start(self) -> bool:
        """Always True: Qsparse's update is the whole parameter change since the last sync.

        That includes changes which other synchronization methods made in between.
        """
        return True

    def require_dtype(self, dtype: str) -> None:
        """Raise `ValueError` unless the model is float32. Local."""
        if dtype != "float32":
            raise ValueError(
                f'[[sync]] kind = "qsparse" sends float32 updates and the model is {dtype}; set '
                'train.dtype = "float32"'
            )

    def traffic_warning(self, count: int) -> str:
        """Return a warning if 4-bit rounds with the same period would send less. Local."""
        entry_bytes = 6 if self.value == "float32" else 4  # the value and a 16-bit offset
        # A node receives one top-k message per node, but the 4-bit vector only twice: in the
        # reduce-scatter and in the all-gather.
        ratio = entry_bytes * self.density * count / (2 * _INT4_BYTES)
        if ratio < _TRAFFIC_WARNING_RATIO:
            return ""
        return (
            f"on {count} nodes, top-k rounds send {ratio:.2g} times as much as 4-bit rounds, whose "
            "traffic does not grow with the job. With AdamW on up to 24 nodes, use "
            'kind = "ortholoco", or OrthoLoCo() in a script; otherwise see docs/methods/choosing.md'
        )

    def describe(self) -> str:
        """Return a one-line description, with the top-k density, for the startup banner. Local."""
        return f"{super().describe()} (top-k of {100 * self.density:.3g} % by a sparse all-gather)"

    def checkpoint_vectors(self, n_replicas: int, n_groups: int) -> SavedVectors:
        """Count the saved vectors: one center per group, and one residual per replica. Local."""
        return [(1, n_groups), (1, n_replicas)]


class DiLoCo(Average):
    """Preset of `Average` with the outer optimizer of DiLoCo: [[sync]] kind = "diloco"."""

    kind: Literal["diloco"] = "diloco"  # type: ignore[assignment]
    """Average the replicas' parameter changes, and apply them with Nesterov momentum (DiLoCo)."""
    every: int = Field(default=32, ge=1)
    outer: OuterConfig | None = Nesterov()


class OrthoLoCo(Average):
    """Preset of `Average` with 4 bits and an orthogonal outer step: [[sync]] kind = "ortholoco"."""

    kind: Literal["ortholoco"] = "ortholoco"  # type: ignore[assignment]
    """Average the replicas' parameter changes in 4 bits, and apply them orthogonalized."""
    every: Annotated[int, Field(ge=1)] | Literal["auto"] = "auto"
    outer: OuterConfig | None = Orthogonal()
    wire_dtype: Literal["native", "int4"] = "int4"


class SparseLoCo(Qsparse):
    """Preset of `Qsparse` with the settings of SparseLoCo: [[sync]] kind = "sparseloco"."""

    kind: Literal["sparseloco"] = "sparseloco"  # type: ignore[assignment]
    """Exchange the largest 1/64 of each replica's parameter changes every 4 steps (SparseLoCo)."""
    every: int = Field(default=4, ge=1)
    density: float = Field(default=1 / 64, gt=0.0, le=1.0)
    chunk: int | None = Field(default=4096, ge=1)
    """Select the largest elements within every chunk of this many consecutive parameters."""
    mean_over: Literal["replicas", "senders"] = "senders"
    residual_decay: float = Field(default=0.95, gt=0.0, le=1.0)
    clip_to_median: bool = True


_RULE_OF_PRESET: dict[type, type[RuleTable]] = {
    DiLoCo: Average,
    OrthoLoCo: Average,
    SparseLoCo: Qsparse,
}


def is_preset(section: object) -> bool:
    """Return True if a `[[sync]]` section, as a dictionary or an object, is a preset. Local."""
    if isinstance(section, dict):
        return section.get("kind") in ("diloco", "ortholoco", "sparseloco")
    return type(section) in _RULE_OF_PRESET


def expand_preset(rule: RuleTable) -> RuleTable:
    """Return the rule that a preset stands for, and any other rule unchanged. Local, pure.

    Checkpoints and metrics are therefore the same whether or not the keys were spelled out.
    """
    if not is_preset(rule):
        return rule
    # The preset's default of `every` would count as given, and conflict with a schedule.
    omitted = {"kind", "every"} if rule.schedule else {"kind"}
    return _RULE_OF_PRESET[type(rule)](**rule.model_dump(exclude=omitted))


SyncConfig = Annotated[
    Average
    | Leader
    | Elastic
    | Downpour
    | Gossip
    | FedAware
    | Qsparse
    | DiLoCo
    | OrthoLoCo
    | SparseLoCo
    | RuleTable,
    TaggedConfigUnion("sync"),
]
"""Type of one `[[sync]]` configuration section: the union of all rules, selected by `kind`."""
