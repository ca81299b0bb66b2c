"""What a table [[sync]] may say: a class per `kind`, whose fields are its keys.

A table loads no torch. It imports what it builds when it builds it; what that does is told there.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import Field, field_validator, model_validator

from hpctrain.config_base import Kinds, Method
from hpctrain.errors import ConfigError
from hpctrain.sync.outer_optimiser import OuterConfig
from hpctrain.sync.sync_schedule import Unit

if TYPE_CHECKING:
    from hpctrain.sync.rule import Rule, RuleContext

BufferPolicy = Literal["mix", "own"]
MomentumPolicy = Literal["keep", "mix", "reset"]
Graph = Literal["ring", "grid", "exponential", "one_peer", "full"]
Scope = Literal["world", "cross", "switch", "group", "node", "numa"]
"""world: all replicas; switch: those of the nodes at this rank's switch; group: those of its group
of the table [topology]; node: those of its node; numa: those of its NUMA domain; cross: those at
its place in the other nodes."""


class RuleTable(Method):
    """Keys of every table [[sync]]."""

    scope: Scope = "world"
    """Which replicas are reconciled."""
    every: int = Field(default=16, ge=1)
    """How long from one meeting to the next."""
    schedule: list[Annotated[list[float], Field(min_length=2, max_length=2)]] = []
    """Instead of `every`: pairs [epoch, every], such as [[0, 1], [150, 16]] for replicas that may
    drift from epoch 150 on."""
    unit: Unit = "steps"
    """Of `every`: steps of every rank; steps of all together, on average; or seconds. With the
    last two ranks make unequal numbers of steps between meetings."""
    buffers: BufferPolicy = "mix"
    """Floating buffers (statistics of batch normalisation): reconciled as parameters are, or each
    replica's own."""
    momentum: MomentumPolicy = "keep"
    """The optimiser's memory: kept, reconciled as parameters are, or set to zero at a meeting."""

    @model_validator(mode="after")
    def _schedule_rises(self) -> RuleTable:
        if self.schedule:
            epochs = [epoch for epoch, _ in self.schedule]
            if epochs[0] != 0 or sorted(set(epochs)) != epochs:
                raise ValueError(
                    f"schedule starts at epoch 0 and its epochs increase; got epochs {epochs}"
                )
            if any(every < 1 or every != int(every) for _, every in self.schedule):
                raise ValueError(f"every is a whole number from 1 on; got schedule {self.schedule}")
            if self._changed("every"):
                raise ValueError("give every or schedule, not both")
        return self

    @model_validator(mode="after")
    def _counts_own_steps(self) -> RuleTable:
        if getattr(self, "asynchronous", False) and self.unit != "steps":
            raise ValueError(
                f'asynchronous = true counts every replica\'s own steps; drop unit = "{self.unit}"'
            )
        return self

    def _changed(self, key: str) -> bool:
        """Whether a key has another value than its default: a dumped table names all keys."""
        return bool(getattr(self, key) != type(self).model_fields[key].default)

    @property
    def own_pace(self) -> bool:
        """Whether ranks make unequal numbers of steps. Local."""
        return self.unit != "steps" or bool(getattr(self, "asynchronous", False))

    @property
    def counts_from_start(self) -> bool:
        """Whether a round's moves, whoever made them, count as the replicas' own work. Local."""
        return False

    @property
    def reads_gradient_norm(self) -> bool:
        """Whether the rule may call `RuleContext.gradient_norm`, as a user's own may. Local."""
        return type(self).__module__ != __name__

    @property
    def probe_samples_wanted(self) -> int:
        """Training samples to keep aside, on which the rule compares replicas. Local."""
        return 0

    def caution(self, partition: str) -> str:
        """What is wrong with this rule where data are dealt out so, "" where nothing is. Local."""
        return ""

    def require_dtype(self, dtype: str) -> None:
        """Refuse a `train.dtype` that this rule cannot send. Local.

        Raises:
            ValueError: with what is allowed.
        """

    def require_replicas(self, count: int) -> None:
        """Refuse a number of replicas in a group that this rule cannot take. Local.

        Raises:
            ConfigError: with what is allowed.
        """

    def describe(self) -> str:
        """Return what the start line says of this rule. Local."""
        when = "by schedule" if self.schedule else f"every {self.every} {self.unit}"
        return f"{self.kind} over {self.scope} {when}"

    def period(self, epoch: float) -> int:
        """How long from one meeting to the next at that epoch. Local."""
        passed = [int(every) for start, every in self.schedule if start <= epoch]
        return passed[-1] if passed else self.every

    @abstractmethod
    def build(self, context: RuleContext) -> Rule:
        """Collective. The running rule."""


class Average(RuleTable):
    """[[sync]] kind = "average"."""

    kind: Literal["average"] = "average"
    """The average of the replicas."""
    pull: float = Field(default=1.0, gt=0.0, le=1.0)
    """How far each replica moves to the average; 1 replaces it."""
    weights: Literal["equal", "inverse_gradient_norm"] = "equal"
    """What each replica counts in the average."""
    outer: OuterConfig | None = None
    """An optimiser that takes the average as a gradient: SlowMo, or Nesterov for DiLoCo."""
    adapt: Literal["off", "diversity"] = "off"
    """Let the period follow the measured gradient diversity between replicas."""
    wire_dtype: Literal["native", "int4"] = "native"
    """How parameters travel between nodes: as they are, or what each replica did since the last
    meeting in 4 bits an entry."""

    @model_validator(mode="after")
    def _combinations(self) -> Average:
        if self.outer is not None and self.pull != 1.0:
            raise ValueError("[sync.outer] restarts all replicas at one point; drop pull")
        if self.outer is not None and self.weights != "equal":
            raise ValueError('[sync.outer] takes weights = "equal"')
        return self

    @property
    def counts_from_start(self) -> bool:
        """As `RuleTable.counts_from_start`: an outer optimiser takes a round as one step."""
        return self.outer is not None

    @property
    def reads_gradient_norm(self) -> bool:
        """Whether the rule may call `RuleContext.gradient_norm`. Local."""
        return self.weights == "inverse_gradient_norm" or super().reads_gradient_norm

    def require_dtype(self, dtype: str) -> None:
        """Refuse 4 bits for any model but a float32 one. Local."""
        if self.wire_dtype == "int4" and dtype != "float32":
            raise ValueError(
                f'[[sync]] wire_dtype = "int4" sends float32 movements and the model is {dtype}; '
                'set train.dtype = "float32", or wire_dtype = "native"'
            )

    def build(self, context: RuleContext) -> Rule:
        """Collective. The running rule."""
        from hpctrain.sync.average import AverageRule

        return AverageRule(self, context)


class Leader(RuleTable):
    """[[sync]] kind = "leader"."""

    kind: Literal["leader"] = "leader"
    """The best replica leads."""
    pull: float = Field(default=0.1, gt=0.0, le=1.0)
    """How far the others move to it at a meeting: lambda of the paper."""
    pull_follows_lr: bool = False
    """Scale the pull with lr / lr.base, where that is below 1: it falls with the schedule."""
    drip: float = Field(default=0.0, ge=0.0, lt=1.0)
    """A further pull, spread evenly over the steps of a round; 0 = none."""
    asynchronous: bool = False
    """Never wait: scores and parameters are posted, and taken when they have come."""
    expires: int = Field(default=4, ge=1)
    """With asynchronous = true, periods after which a score no longer counts."""
    score: Literal["train_loss", "probe"] = "train_loss"
    """What is compared: training losses, or the loss over one probe batch for all."""
    window: int = Field(default=10, ge=1)
    """Steps that the training loss is averaged over."""
    probe_samples: int = Field(default=256, ge=1)
    """Training samples kept aside for the probe."""

    @model_validator(mode="after")
    def _used(self) -> Leader:
        if self.score == "probe" and self._changed("window"):
            raise ValueError('window has no effect with score = "probe"; drop it')
        if self.score == "train_loss" and self._changed("probe_samples"):
            raise ValueError('probe_samples has no effect with score = "train_loss"; drop it')
        if self.asynchronous and self.drip:
            raise ValueError("asynchronous = true takes no drip")
        if self.unit == "seconds" and self.drip:
            raise ValueError(
                'drip is spread over the steps of a round, and with unit = "seconds" a round has '
                'any number of them; drop drip, or set unit = "steps" or "total_steps"'
            )
        if not self.asynchronous and self._changed("expires"):
            raise ValueError("expires has no effect without asynchronous = true; drop it")
        return self

    @property
    def probe_samples_wanted(self) -> int:
        """As `RuleTable.probe_samples_wanted`."""
        return self.probe_samples if self.score == "probe" else 0

    def caution(self, partition: str) -> str:
        """As `RuleTable.caution`: losses over unlike data cannot be compared."""
        if self.score == "probe" or partition == "iid":
            return ""
        return (
            f'with data.partition = "{partition}" training losses say whose samples are '
            'easiest, not which replica is best; elect with score = "probe"'
        )

    def pull_at(self, lr: float, lr_base: float) -> float:
        """The pull at that step size. Local."""
        return self.pull * lr / lr_base if self.pull_follows_lr and lr < lr_base else self.pull

    def build(self, context: RuleContext) -> Rule:
        """Collective. The running rule."""
        from hpctrain.sync.leader import make_rule

        return make_rule(self, context)


class Elastic(RuleTable):
    """[[sync]] kind = "elastic"."""

    kind: Literal["elastic"] = "elastic"
    """A centre and springs to it."""
    every: int = Field(default=10, ge=1)
    """Steps between two meetings."""
    beta: float = Field(default=0.9, gt=0.0, le=1.0)
    """How far the centre moves to the average; each replica moves beta / M to the centre. Above 1
    the centre would oscillate."""
    asynchronous: bool = False
    """Never wait: the centre lies in pieces on the members, who ask for it and add to it."""

    def build(self, context: RuleContext) -> Rule:
        """Collective. The running rule."""
        from hpctrain.sync.elastic import ElasticRule, PolledElasticRule

        if self.asynchronous:
            return PolledElasticRule(self.period, self.beta / context.members.size, context)
        return ElasticRule(self, context)


class Downpour(RuleTable):
    """[[sync]] kind = "downpour"."""

    kind: Literal["downpour"] = "downpour"
    """A centre that everybody adds to, without waiting."""
    every: int = Field(default=1, ge=1)
    """This member's steps between two pushes."""
    asynchronous: Literal[True] = True
    """It has no other form."""

    @property
    def counts_from_start(self) -> bool:
        """As `RuleTable.counts_from_start`: it adds what has changed since the last push."""
        return True

    def build(self, context: RuleContext) -> Rule:
        """Collective. The running rule."""
        from hpctrain.sync.downpour import DownpourRule

        return DownpourRule(self, context)


class Gossip(RuleTable):
    """[[sync]] kind = "gossip"."""

    kind: Literal["gossip"] = "gossip"
    """Neighbours mix."""
    every: int = Field(default=1, ge=1)
    """Steps between two meetings."""
    graph: Graph = "one_peer"
    """Who the neighbours are."""
    matrix: list[list[float]] | None = None
    """A mixing matrix of your own instead of `graph`: a row per replica."""
    order: Literal["before", "after"] = "before"
    """Mix the parameters before or after the update; with exchange.gives = "update" it is always
    after."""
    measure_every: int = Field(default=50, ge=0)
    """Meetings between two measurements of the consensus distance, which take an all-reduce; 0 =
    never. The record shows the last one."""

    @field_validator("matrix")
    @classmethod
    def _doubly_stochastic(cls, matrix: list[list[float]] | None) -> list[list[float]] | None:
        if matrix is not None:
            from hpctrain.sync.gossip_mixing import check_mixing

            if len({len(row) for row in matrix} | {len(matrix)}) != 1:
                raise ValueError("a mixing matrix is square: a row per replica")
            check_mixing(matrix)
        return matrix

    def require_replicas(self, count: int) -> None:
        """Refuse a `matrix` that is for another number of replicas. Local."""
        if self.matrix is not None and len(self.matrix) != count:
            raise ConfigError(
                f"sync.matrix has {len(self.matrix)} rows and there are {count} replicas; give one "
                'row per replica, or a graph such as "ring"'
            )

    def build(self, context: RuleContext) -> Rule:
        """Collective. The running rule.

        Raises:
            ConfigError: `matrix` is for another number of replicas.
        """
        from hpctrain.sync.gossip import GossipRule

        self.require_replicas(context.members.size)
        return GossipRule(self, context)


class FedAware(RuleTable):
    """[[sync]] kind = "fedaware"."""

    kind: Literal["fedaware"] = "fedaware"
    """The common direction of all replicas."""
    alpha: float = Field(default=0.5, gt=0.0, le=1.0)
    """How much of a replica's last movement its remembered direction takes."""
    lr: float = Field(default=1.0, gt=0.0)
    """Length of a round's step."""
    form: Literal["direction", "projection"] = "direction"
    """Move along d, or by the average's component along d."""
    length: Literal["mean", "unit"] = "mean"
    """What d is multiplied by, in the form "direction"."""

    def build(self, context: RuleContext) -> Rule:
        """Collective. The running rule."""
        from hpctrain.sync.fedaware import FedAwareRule

        return FedAwareRule(self, context)


class Qsparse(RuleTable):
    """[[sync]] kind = "qsparse"."""

    kind: Literal["qsparse"] = "qsparse"
    """The largest entries of every replica's movement."""
    density: float = Field(default=0.02, gt=0.0, le=1.0)
    """Fraction of the entries that a replica sends at a meeting."""
    value: Literal["float32", "float16", "bfloat16"] = "float16"
    """Number format of the entries on the network."""

    @property
    def counts_from_start(self) -> bool:
        """As `RuleTable.counts_from_start`: it sends what has changed since the last meeting."""
        return True

    def require_dtype(self, dtype: str) -> None:
        """Refuse any model but a float32 one. Local."""
        if dtype != "float32":
            raise ValueError(
                f'[[sync]] kind = "qsparse" sends float32 movements and the model is {dtype}; set '
                'train.dtype = "float32"'
            )

    def describe(self) -> str:
        """Return what the start line says of this rule. Local."""
        return f"{super().describe()} (top-k of {100 * self.density:.3g} % by a sparse all-gather)"

    def build(self, context: RuleContext) -> Rule:
        """Collective. The running rule.

        Raises:
            ConfigError: the model is not float32.
        """
        from hpctrain.sync.qsparse import QsparseRule

        return QsparseRule(self, context)


SyncConfig = Annotated[
    Average | Leader | Elastic | Downpour | Gossip | FedAware | Qsparse | RuleTable,
    Kinds("sync"),
]
"""A table [[sync]]."""
