"""Configuration of the [optimizer] section: one class per `kind`, whose fields are its keys.

This module must not import torch. `builders/optimizer.py` creates the optimizers.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import Field, field_validator, model_validator

from hpctrain.config_base import IMPORT_PATH_RE, Table, TaggedConfigUnion

_ADAM_CLASSES = tuple(f"torch.optim:{name}" for name in ("Adam", "AdamW", "NAdam", "RAdam"))
"""The optimizer classes whose second moments can be read."""


def _reject_lr_in_args(args: dict[str, Any]) -> dict[str, Any]:
    """Check that an optimizer's `args` do not set the learning rate, and return them."""
    if "lr" in args:
        raise ValueError(
            "args must not contain lr: set the learning rate in [lr]; a group can scale it with "
            "`lr_scale`"
        )
    return args


class OptimizerTable(Table):
    """Base class of the [optimizer] configurations, with the keys that all of them share."""

    clip_norm: float | None = Field(default=None, gt=0.0)
    """Gradient clipping: the maximum Euclidean norm of the gradient of all parameters together."""
    sharded: bool = False
    """Shard the optimizer state over the ranks (ZeRO stage 1): each rank updates its shard of the
    parameters, and the shards are then all-gathered. Sharding sends as many bytes as without
    sharding, or 1.5 times as many if exchange.wire_dtype halves the gradients.
    """

    @property
    def has_flat_state(self) -> bool:
        """True if all optimizer state, such as momentum, is in flat vectors like the parameters.

        Each such vector has one element for each element of the model's parameters.
        """
        return True

    def check_keeps_second_moments(self) -> None:
        """Check that every rank has all parameters' second moments, for the noise metric.

        Raises:
            ValueError: `batch.metric = "optimizer"` cannot work with this section.
        """
        kinds = [("optimizer.kind", getattr(self, "kind", ""))]
        kinds += [("optimizer.group.kind", group.kind) for group in getattr(self, "group", ())]
        for key, kind in kinds:
            if kind not in ("adamw", "muon", "same", *_ADAM_CLASSES):
                builtin = "adamw" if key == "optimizer.kind" else "muon"
                raise ValueError(
                    'batch.metric = "optimizer" divides gradients by Adam\'s denominator, which '
                    f'hpctrain cannot read from {key} = "{kind}": drop batch.metric, or set '
                    f'{key} = "{builtin}" or one of {", ".join(_ADAM_CLASSES)}'
                )
        if self.sharded:
            raise ValueError(
                'batch.metric = "optimizer" needs all second moments on every rank, and '
                "optimizer.sharded = true splits them among the ranks: drop one of the two"
            )


class Sgd(OptimizerTable):
    """Configuration of stochastic gradient descent: [optimizer] kind = "sgd".

        g <- grad + weight_decay * w
        v <- momentum * v + g;   d = g + momentum * v if nesterov else v
        w <- w - lr * d

    In this form, v needs no correction when lr changes. Weight decay applies to all parameters.
    """

    kind: Literal["sgd"] = "sgd"
    """Stochastic gradient descent."""
    momentum: float = Field(default=0.0, ge=0.0, lt=1.0)
    """Momentum factor; 0 keeps no momentum buffer."""
    nesterov: bool = False
    """Use Nesterov momentum."""
    weight_decay: float = Field(default=0.0, ge=0.0)
    """L2 penalty: weight_decay/2 * ||w||² is added to the loss (but not to the reported loss)."""
    half_life_batch: int | None = Field(default=None, ge=1)
    """The reference batch size for `momentum`. At other batch sizes, `momentum` is raised to the
    power batch / half_life_batch. If unset, `momentum` applies per update at any batch size.
    """

    @model_validator(mode="after")
    def _check_momentum_options(self) -> Sgd:
        if self.nesterov and self.momentum == 0.0:
            raise ValueError("nesterov = true needs momentum > 0, for example momentum = 0.9")
        if self.half_life_batch is not None and self.momentum == 0.0:
            raise ValueError("half_life_batch has no effect without momentum; drop it")
        return self


class Group(Table):
    """Base configuration of a parameter group, [[optimizer.group]], selected by name patterns."""

    match: list[str] = Field(min_length=1)
    """Patterns of parameter names, such as "*.bias". A parameter joins the first matching group."""
    lr_scale: float = Field(default=1.0, ge=0.0)
    """Factor on the learning rate of this group."""


class MuonGroup(Group):
    """Configuration of a parameter group that the Muon optimizer updates.

    It is meant for the weight matrices of hidden layers.
    """

    kind: Literal["muon"] = "muon"
    """Optimize these parameters with Muon."""
    momentum: float = Field(default=0.95, ge=0.0, lt=1.0)
    """Decay of the moving average of the gradients."""
    nesterov: bool = True
    """Use Nesterov momentum."""
    weight_decay: float = Field(default=0.1, ge=0.0)
    """Decoupled weight decay."""


class ClassGroup(Group):
    """Configuration of a parameter group with its own `torch.optim.Optimizer` class."""

    kind: Annotated[str, Field(pattern=IMPORT_PATH_RE)]
    """The optimizer class, as "package.module:Class"."""
    args: dict[str, Any] = {}
    """The optimizer's keyword arguments, without the learning rate."""

    _check_args = field_validator("args")(_reject_lr_in_args)


class SameGroup(Group):
    """Configuration of a group that uses the main `torch.optim` class with other arguments."""

    kind: Literal["same"] = "same"
    """Use the optimizer of the [optimizer] section."""
    args: dict[str, Any] = {}
    """Keyword arguments that override `optimizer.args` for this group."""

    _check_args = field_validator("args")(_reject_lr_in_args)


_AnyGroup = SameGroup | MuonGroup | ClassGroup
_Beta = Annotated[float, Field(ge=0.0, lt=1.0)]


class AdamW(OptimizerTable):
    """Configuration of Adam with decoupled weight decay: [optimizer] kind = "adamw".

        w <- w - lr * weight_decay * w         (parameters of two or more dimensions only)
        m <- b1 * m + (1 - b1) * grad;   v <- b2 * v + (1 - b2) * grad²
        w <- w - lr * (m / (1 - b1^t)) / (sqrt(v / (1 - b2^t)) + eps)

    1-D parameters, such as biases and normalization gains, have no weight decay.

    Source: I. Loshchilov, F. Hutter, "Decoupled Weight Decay Regularization", 2017, arXiv
    1711.05101, algorithm 2. As in torch, the decay is multiplied by lr.
    """

    kind: Literal["adamw"] = "adamw"
    """Adam with decoupled weight decay."""
    betas: list[_Beta] = Field(default=[0.9, 0.999], min_length=2, max_length=2)
    """Per-step decay of the moving averages of the gradient and of its square."""
    eps: float = Field(default=1e-8, gt=0.0)
    """Constant that is added to the square root of the second moment, for numerical stability."""
    weight_decay: float = Field(default=0.01, ge=0.0)
    """Decoupled weight decay of matrices, convolution kernels and embeddings."""
    half_life_batch: int | None = Field(default=None, ge=1)
    """The reference batch size for `betas[1]`. At other batch sizes, `betas[1]` is raised to the
    power batch / half_life_batch. If unset, `betas[1]` applies per update at any batch size.
    """
    group: list[Annotated[MuonGroup | ClassGroup, TaggedConfigUnion("optimizer.group")]] = []
    """Parameter groups that use another optimizer."""

    @model_validator(mode="after")
    def _check_no_sharded_groups(self) -> AdamW:
        if self.group and self.sharded:
            raise ValueError(
                "sharded = true works only with a single optimizer, but [[optimizer.group]] adds "
                "another: drop one of the two"
            )
        return self

    @property
    def has_flat_state(self) -> bool:
        """True if all optimizer state is in flat vectors like the parameters.

        That is the case unless some parameter groups use another optimizer.
        """
        return not self.group


class CustomOptimizer(OptimizerTable):
    """Configuration of any `torch.optim.Optimizer`: [optimizer] kind = "package.module:Class".

    Every rank creates its own instance as `Class(groups, lr=..., **args)`, which updates the
    parameters one by one. Its per-parameter state is checkpointed.
    """

    kind: Annotated[str, Field(pattern=IMPORT_PATH_RE)]
    """The optimizer class: an importable module, a colon, and the class name."""
    args: dict[str, Any] = {}
    """The optimizer's keyword arguments, without the learning rate."""
    group: list[Annotated[_AnyGroup, TaggedConfigUnion("optimizer.group", default="same")]] = []
    """Parameter groups with their own arguments or their own optimizer."""

    _check_args = field_validator("args")(_reject_lr_in_args)

    @model_validator(mode="after")
    def _check_not_sharded(self) -> CustomOptimizer:
        if self.sharded:
            raise ValueError(
                f'sharded = true is for kind = "sgd" and "adamw", not "{self.kind}"; drop sharded'
            )
        return self

    @property
    def has_flat_state(self) -> bool:
        """False, because a torch optimizer keeps its state per parameter, not in flat vectors."""
        return False


OptimizerConfig = Annotated[
    Sgd | AdamW | CustomOptimizer, TaggedConfigUnion("optimizer", default="sgd")
]
"""The [optimizer] section: the union of all configuration classes, selected by `kind`."""
