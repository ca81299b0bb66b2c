"""What a table [optimiser] may say: a class per `kind`, whose fields are its keys.

A table loads no torch. It imports what it builds when it builds it.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field, field_validator, model_validator

from hpctrain.config_base import PATTERN, Kinds, Table

if TYPE_CHECKING:
    from hpctrain.models.flat import FlatModel
    from hpctrain.optimiser.base import Optimiser
    from hpctrain.optimiser.param_shard import ParameterShard


class OptimiserTable(Table):
    """Keys of every [optimiser] table."""

    clip_norm: float | None = Field(default=None, gt=0.0)
    """Scale the whole gradient down to this Euclidean norm where it is longer."""
    sharded: bool = False
    """Divide the optimiser's memory over the ranks: each updates its part of the parameters and
    passes it on. As many bytes travel as without, or half as many again where exchange.wire_dtype
    halves the gradients."""

    @property
    def remembers_vectors(self) -> bool:
        """Whether all that it remembers are vectors as long as the parameters."""
        return True

    @abstractmethod
    def build(self, flat: FlatModel, shard: ParameterShard | None = None) -> Optimiser:
        """The optimiser of one model's parameters, or of this rank's shard of them. Local."""


class Sgd(OptimiserTable):
    """[optimiser] kind = "sgd": stochastic gradient descent.

        g <- grad + weight_decay * w
        v <- momentum * v + g;   d = g + momentum * v if nesterov else v
        w <- w - lr * d

    A change of lr needs no correction of v in this form. Decay applies to all parameters.
    """

    kind: Literal["sgd"] = "sgd"
    """The optimiser."""
    momentum: float = Field(default=0.0, ge=0.0, lt=1.0)
    """How much of the last update's direction is kept; 0 keeps no memory."""
    nesterov: bool = False
    """Look ahead along the momentum."""
    weight_decay: float = Field(default=0.0, ge=0.0)
    """l2 term: weight_decay/2 * ||w||² is added to the loss (not to the loss that is shown)."""
    half_life_batch: int | None = Field(default=None, ge=1)
    """The batch of an update at which `momentum` is meant; at others it is raised to the
    power batch / half_life_batch. Without it `momentum` is per update, whatever its batch."""

    @model_validator(mode="after")
    def _what_needs_momentum(self) -> Sgd:
        if self.nesterov and self.momentum == 0.0:
            raise ValueError("nesterov = true needs momentum > 0, for example momentum = 0.9")
        if self.half_life_batch is not None and self.momentum == 0.0:
            raise ValueError("half_life_batch has no effect without momentum; drop it")
        return self

    def build(self, flat: FlatModel, shard: ParameterShard | None = None) -> Optimiser:
        """The optimiser of one model's parameters, or of this rank's shard of them. Local."""
        from hpctrain.optimiser.sgd import SgdOptimiser

        return SgdOptimiser(flat, shard, **self.model_dump(exclude={"kind", "sharded"}))


class Group(Table):
    """Keys of every [[optimiser.group]]."""

    match: list[str] = Field(min_length=1)
    """Patterns of parameter names, such as "*.bias"; of several groups the first that fits."""
    lr_scale: float = Field(default=1.0, ge=0.0)
    """Multiplies the step size."""


class MuonGroup(Group):
    """[[optimiser.group]] kind = "muon": for the matrices of hidden layers; see `muon.py`."""

    kind: Literal["muon"] = "muon"
    """The optimiser of these parameters."""
    momentum: float = Field(default=0.95, ge=0.0, lt=1.0)
    """How much of the last steps' mean gradient is kept."""
    nesterov: bool = True
    """Look ahead along the momentum."""
    weight_decay: float = Field(default=0.1, ge=0.0)
    """Decoupled decay."""

    def build(self, flat: FlatModel, positions: Sequence[int]) -> Optimiser:
        """The optimiser of the parameters at these positions. Local.

        Raises:
            ConfigError: not all of them are matrices of hidden layers.
        """
        from hpctrain.optimiser.muon import MuonOptimiser

        return MuonOptimiser(flat, positions, **self.model_dump(exclude={"kind", "match"}))


class ClassGroup(Group):
    """[[optimiser.group]] kind = "package.module:Class": a `torch.optim.Optimizer` of their own."""

    kind: Annotated[str, Field(pattern=PATTERN)]
    """As optimiser.kind."""
    args: dict[str, Any] = {}
    """Its arguments, without the step size."""

    @field_validator("args")
    @classmethod
    def _no_lr(cls, args: dict[str, Any]) -> dict[str, Any]:
        return _without_lr(args)

    def build(self, flat: FlatModel, positions: Sequence[int]) -> Optimiser:
        """The optimiser of the parameters at these positions. Local.

        Raises:
            ConfigError: as `make_optimiser`.
        """
        from hpctrain.optimiser.torch_wrapper import make_optimiser

        group = {"params": [flat.parameters[i] for i in positions], "lr_scale": self.lr_scale}
        return make_optimiser("optimiser.group.kind", self.kind, self.args, [group], flat)


class SameGroup(Group):
    """[[optimiser.group]] without a `kind`: the optimiser of the table, with other arguments."""

    kind: Literal["same"] = "same"
    """The optimiser of the table."""
    args: dict[str, Any] = {}
    """Its arguments, in place of those above."""

    @field_validator("args")
    @classmethod
    def _no_lr(cls, args: dict[str, Any]) -> dict[str, Any]:
        return _without_lr(args)


def _without_lr(args: dict[str, Any]) -> dict[str, Any]:
    if "lr" in args:
        raise ValueError("the step size stands in [lr]; a group has `lr_scale`")
    return args


class AdamW(OptimiserTable):
    """[optimiser] kind = "adamw": Adam with decoupled weight decay.

        w <- w - lr * weight_decay * w         (parameters of two or more dimensions only)
        m <- b1 * m + (1 - b1) * grad;   v <- b2 * v + (1 - b2) * grad²
        w <- w - lr * (m / (1 - b1^t)) / (sqrt(v / (1 - b2^t)) + eps)

    Biases and the gains of norms, which have one dimension, do not decay.

    Source: I. Loshchilov, F. Hutter, "Decoupled Weight Decay Regularization", 2017, arXiv
    1711.05101, algorithm 2. As in torch, the decay is multiplied by lr.
    """

    kind: Literal["adamw"] = "adamw"
    """The optimiser."""
    betas: list[Annotated[float, Field(ge=0.0, lt=1.0)]] = Field(
        default=[0.9, 0.999], min_length=2, max_length=2
    )
    """Decay of the mean of gradients and of their squares, per step."""
    eps: float = Field(default=1e-8, gt=0.0)
    """Added to the root of the second moment."""
    weight_decay: float = Field(default=0.01, ge=0.0)
    """Decoupled decay of matrices, kernels and embeddings."""
    half_life_batch: int | None = Field(default=None, ge=1)
    """The batch of an update at which `betas[1]` is meant; at others it is raised to the
    power batch / half_life_batch. Without it `betas[1]` is per update, whatever its batch."""
    group: list[Annotated[MuonGroup | ClassGroup, Kinds("optimiser.group")]] = []
    """Parameters with an optimiser of their own."""

    @model_validator(mode="after")
    def _one_for_all_where_divided(self) -> AdamW:
        if self.group and self.sharded:
            raise ValueError(
                "sharded = true divides one optimiser: drop it, or [[optimiser.group]]"
            )
        return self

    @property
    def remembers_vectors(self) -> bool:
        """As `OptimiserTable.remembers_vectors`."""
        return not self.group

    def build(self, flat: FlatModel, shard: ParameterShard | None = None) -> Optimiser:
        """The optimiser of one model's parameters, or of this rank's shard of them. Local."""
        if self.group:
            from hpctrain.optimiser.param_groups import make_grouped

            return make_grouped(self, flat)
        from hpctrain.optimiser.adamw import AdamWOptimiser

        return AdamWOptimiser(flat, shard, **self.model_dump(exclude={"kind", "sharded", "group"}))


class CustomOptimiser(OptimiserTable):
    """[optimiser] kind = "package.module:Class": a `torch.optim.Optimizer`.

    It is made as `Class(groups, lr=..., **args)`, every rank its own, and updates the parameters
    one by one. What it remembers of each is in the checkpoints.
    """

    kind: Annotated[str, Field(pattern=PATTERN)]
    """Where the class is: a module that Python can import, a colon, the class's name."""
    args: dict[str, Any] = {}
    """Its arguments, without the step size."""
    group: list[
        Annotated[SameGroup | MuonGroup | ClassGroup, Kinds("optimiser.group", default="same")]
    ] = []
    """Parameters with settings, or with an optimiser, of their own."""

    @field_validator("args")
    @classmethod
    def _no_lr(cls, args: dict[str, Any]) -> dict[str, Any]:
        return _without_lr(args)

    @model_validator(mode="after")
    def _divides_nothing(self) -> CustomOptimiser:
        if self.sharded:
            raise ValueError('sharded = true is for kind = "sgd" and "adamw"')
        return self

    @property
    def remembers_vectors(self) -> bool:
        """As `OptimiserTable.remembers_vectors`."""
        return False

    def build(self, flat: FlatModel, shard: ParameterShard | None = None) -> Optimiser:
        """The optimiser of one model's parameters. Local.

        Raises:
            ConfigError: as `make_grouped`.
        """
        from hpctrain.optimiser.param_groups import make_grouped

        return make_grouped(self, flat)


OptimiserConfig = Annotated[
    Sgd | AdamW | CustomOptimiser,
    Kinds("optimiser", default="sgd"),
]
"""The table [optimiser]."""
