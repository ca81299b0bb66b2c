"""What a table [batch] may say: a class per `kind`, whose fields are its keys.

A table loads no torch. It imports what it builds when it builds it; what that does is told there.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

from pydantic import Field, model_validator

from hpctrain.batch.lr_schedule import LrConfig
from hpctrain.config_base import PATTERN, Kinds, Method, Train
from hpctrain.errors import ConfigError

if TYPE_CHECKING:
    from hpctrain.batch.policy import BatchPolicy

Need = Literal["noise", "times", "epoch", "oracle"]
"""What a policy decides by: `Seen.noise` (and `Seen.latest`), `Seen.times`, or
`Seen.epoch_diversity` by DiveBatch's estimator or exactly."""


class BatchTable(Method):
    """Keys of every table [batch]."""

    batch_global: int = Field(default=128, ge=1)
    """Samples per step, over all ranks, at the start; the last step of an epoch takes what is
    left."""
    micro_batch: int | None = Field(default=None, ge=1)
    """Most samples per forward pass on a rank; larger shares are taken in several passes, with the
    same sum of gradients. Bounds memory; where batch normalisation cannot take a single sample, 2
    and 1 are a pass of 3. Without it a rank's whole share goes in one pass, or, where the batch
    changes, the share of the start batch."""
    measure: Literal["auto", "on", "off"] = "auto"
    """Whether gradient noise is measured. "auto": where it costs neither a message nor a pass, and
    where the policy decides by it; at fewer steps where it takes over 1 % of the time. "on":
    always, and never less often to save time, so that decisions by noise alone are the same in
    every run."""
    check_every: int = Field(default=10, ge=1)
    """Steps between two looks at what was measured."""

    adaptive: ClassVar[bool] = False
    """Whether the batch changes during a run."""
    replays: ClassVar[bool] = False
    """Whether `Decision.gain` is the whole factor of a recorded run, beside which no other gain
    applies."""

    @property
    def needs(self) -> frozenset[Need]:
        """What `decide` has to see. Local."""
        return frozenset()

    def measures(self, epoch: int, batch: int) -> bool:
        """Whether `decide` asks for the diversity of that epoch, counted from 0. Local.

        `batch`: what its steps take.
        """
        return not self.needs.isdisjoint({"epoch", "oracle"})

    @property
    def largest(self) -> int:
        """No step takes more samples than these. Local."""
        return self.batch_global

    @model_validator(mode="after")
    def _micro_within_largest(self) -> BatchTable:
        if self.micro_batch is not None and self.micro_batch > self.largest:
            key = "batch_max" if self.adaptive else "batch_global"
            raise ValueError(
                f"micro_batch = {self.micro_batch} is more than {key} = {self.largest}; a rank "
                "never has so many samples at once"
            )
        return self

    @model_validator(mode="after")
    def _measures_what_it_needs(self) -> BatchTable:
        if self.measure == "off" and self.needs & {"noise", "epoch"}:
            raise ValueError(
                f'measure = "off" and kind = "{getattr(self, "kind", "")}" contradict: this policy '
                "decides by the measured gradient noise; drop measure"
            )
        return self

    def starting_with(self, batch_global: int) -> BatchTable:
        """This table with another start batch, for a trial that may go beyond its bounds. Local."""
        return self.model_copy(update={"batch_global": batch_global})

    def micro_for(self, ranks: int) -> int | None:
        """Most samples per forward pass at so many ranks; None: no bound. Local."""
        if self.micro_batch is None and self.adaptive:
            return -(-self.batch_global // ranks)
        return self.micro_batch

    def require_fit(self, train: Train, lr: LrConfig, *, exact: bool, own_pace: bool) -> None:
        """Check the other tables against this one. Local.

        Args:
            train: The table [train].
            lr: The table [lr].
            exact: Whether the exchange leaves the mean gradient of all ranks on every rank.
            own_pace: Whether a [[sync]] rule lets ranks make unequal numbers of steps.

        Raises:
            ValueError: with what is allowed.
        """
        kind = getattr(self, "kind", "")
        if self.needs & {"epoch", "oracle"} and not exact:
            raise ValueError(
                f'batch.kind = "{kind}" adds up the mean gradients of all ranks, which no rank has '
                'here: set exchange.kind = "dense", scope = "world" and no optimiser.sharded, or '
                'batch.kind = "goodput", "normtest", "cosine", "adabatch" or "fixed"'
            )
        if self.adaptive and own_pace:
            raise ValueError(
                f'batch.kind = "{kind}" changes the batch of all ranks at one step, and a [[sync]] '
                "rule lets them go at their own pace: set its unit to steps and asynchronous to "
                'false, or batch.kind = "fixed"'
            )
        whole_run = lr.schedule not in ("constant", "step")
        if self.adaptive and train.steps is not None and whole_run:
            raise ValueError(
                f'train.steps with batch.kind = "{kind}" does not say how many samples the run '
                f'takes, and lr.schedule = "{lr.schedule}" runs over them: give train.samples or '
                "epochs"
            )
        if lr.kind == "adascale" and self.measure == "off" and not self.replays:
            raise ValueError(
                'lr.kind = "adascale" goes by the measured noise, and batch.measure = "off"; drop '
                "measure"
            )

    def require_ranks(self, ranks: int) -> None:
        """Check the bounds against the number of ranks. Local.

        Raises:
            ConfigError: they leave a rank without its share.
        """

    @abstractmethod
    def build(self) -> BatchPolicy:
        """The running policy. Local."""


class AdaptiveTable(BatchTable):
    """Keys of every table [batch] whose policy chooses the batch within bounds."""

    batch_min: int | None = Field(default=None, ge=1)
    """The smallest batch_global; by default the start batch."""
    batch_max: int = Field(ge=1)
    """The largest batch_global; holds always."""

    adaptive: ClassVar[bool] = True

    @property
    def smallest(self) -> int:
        """No full step takes fewer samples than these. Local."""
        return self.batch_min if self.batch_min is not None else self.batch_global

    @property
    def largest(self) -> int:
        """No step takes more samples than these. Local."""
        return self.batch_max

    @model_validator(mode="after")
    def _bounds_in_order(self) -> AdaptiveTable:
        if self.batch_max < self.batch_global:
            raise ValueError(
                f"batch_max = {self.batch_max} is below the start, batch_global = "
                f"{self.batch_global}; raise the one or lower the other"
            )
        if self.smallest > self.batch_global:
            raise ValueError(
                f"batch_min = {self.batch_min} is above the start, batch_global = "
                f"{self.batch_global}; lower the one or raise the other"
            )
        return self

    def within(self, batch: float) -> int:
        """The nearest whole batch within the bounds. Local."""
        return int(min(max(batch, self.smallest), self.batch_max))

    def require_ranks(self, ranks: int) -> None:
        """Check the bounds against the number of ranks. Local.

        Raises:
            ConfigError: batch_min is below one sample per rank, or batch_max below one micro-batch
                per rank.
        """
        if self.smallest < ranks:
            key = "batch_global" if self.batch_min is None else "batch_min"
            raise ConfigError(
                f"batch.{key} = {self.smallest} leaves some of {ranks} ranks without a sample; set "
                f"it to {ranks} or more, or start fewer ranks"
            )
        least = ranks * (self.micro_batch or 1)
        if self.batch_max < least:
            raise ConfigError(
                f"batch.batch_max = {self.batch_max} is below one micro-batch on each of {ranks} "
                f"ranks ({ranks} x {self.micro_batch or 1} = {least}); raise batch_max, lower "
                "micro_batch or start fewer ranks"
            )


class Fixed(BatchTable):
    """[batch] kind = "fixed": every step takes `batch_global` samples over all ranks."""

    kind: Literal["fixed"] = "fixed"
    """The policy."""

    def build(self) -> BatchPolicy:
        """The running policy. Local."""
        from hpctrain.batch.fixed_size import FixedPolicy

        return FixedPolicy(self.batch_global)


class AdaBatch(AdaptiveTable):
    """[batch] kind = "adabatch": a growing batch, by the epoch."""

    kind: Literal["adabatch"] = "adabatch"
    """The policy."""
    factor: float = Field(default=2.0, gt=1.0)
    """The batch grows by it."""
    every_epochs: float = Field(default=20.0, gt=0.0)
    """Epochs from one growth to the next."""
    lr_factor: float = Field(default=0.75, gt=0.0, le=1.0)
    """The step size is multiplied by it at every growth, beside the rule of [lr]."""

    def build(self) -> BatchPolicy:
        """The running policy. Local."""
        from hpctrain.batch.adabatch import AdaBatchPolicy

        return AdaBatchPolicy(self)


class DiveBatch(AdaptiveTable):
    """[batch] kind = "divebatch": grows with the gradient diversity of whole epochs."""

    kind: Literal["divebatch"] = "divebatch"
    """The policy."""
    delta: float = Field(default=0.1, gt=0.0)
    """The batch is this fraction of n * Delta."""
    resize_every: int = Field(default=20, ge=1)
    """Epochs from one change to the next; the last of them is measured."""
    estimator: Literal["epoch", "oracle"] = "epoch"
    """Diversity along the epoch (biased), or of the whole training set at its end (exact)."""
    rescale_lr: bool = False
    """Scale the step size in proportion to the batch, with [lr] kind = "none"."""

    @property
    def needs(self) -> frozenset[Need]:
        """The diversity of epochs, one way or the other. Local."""
        return frozenset({self.estimator})

    def measures(self, epoch: int, batch: int) -> bool:
        """Each `resize_every`-th, as long as the batch can grow. Local."""
        return (epoch + 1) % self.resize_every == 0 and batch < self.batch_max

    def require_fit(self, train: Train, lr: LrConfig, *, exact: bool, own_pace: bool) -> None:
        """As any policy; its own scaling of the step size goes with no other. Local."""
        super().require_fit(train, lr, exact=exact, own_pace=own_pace)
        if self.rescale_lr and lr.kind != "none":
            raise ValueError(
                f'batch.rescale_lr and lr.kind = "{lr.kind}" both scale the step size with the '
                'batch; set lr.kind = "none" or drop rescale_lr'
            )

    def build(self) -> BatchPolicy:
        """The running policy. Local."""
        from hpctrain.batch.divebatch import DiveBatchPolicy

        return DiveBatchPolicy(self)


class NormTest(AdaptiveTable):
    """[batch] kind = "normtest": noise below a fraction of the gradient."""

    kind: Literal["normtest"] = "normtest"
    """The policy."""
    eta: float = Field(default=0.5, gt=0.0, lt=1.0)
    """The noise of a step's gradient is at most this fraction of its length."""
    variant: Literal["average", "ddp"] = "average"
    """By running averages, or by the last step's gradients of ranks and micro-batches."""
    may_shrink: bool = False
    """Follow the test downwards too."""

    @property
    def needs(self) -> frozenset[Need]:
        """Noise. Local."""
        return frozenset({"noise"})

    def build(self) -> BatchPolicy:
        """The running policy. Local."""
        from hpctrain.batch.normtest import NormTestPolicy

        return NormTestPolicy(self)


class Cosine(AdaptiveTable):
    """[batch] kind = "cosine": two halves of a batch agree by a given cosine."""

    kind: Literal["cosine"] = "cosine"
    """The policy."""
    target: float = Field(default=0.75, gt=0.0, lt=1.0)
    """The cosine to hold."""
    grow: float = Field(default=1.1, gt=1.0)
    """Factor of the batch at a look below it."""
    shrink: float = Field(default=0.9, gt=0.0, lt=1.0)
    """Factor at a look at or above it."""

    @property
    def needs(self) -> frozenset[Need]:
        """Noise. Local."""
        return frozenset({"noise"})

    def build(self) -> BatchPolicy:
        """The running policy. Local."""
        from hpctrain.batch.gradient_cosine import CosinePolicy

        return CosinePolicy(self)


class Goodput(AdaptiveTable):
    """[batch] kind = "goodput": most progress per second."""

    kind: Literal["goodput"] = "goodput"
    """The policy."""
    check_every: int = Field(default=5, ge=1)
    """Steps between two looks."""
    efficiency_floor: float = Field(default=0.1, gt=0.0, lt=1.0)
    """The batch stays where a sample brings at least this fraction of what it brings at batch 1.
    0.5 is the critical batch, at which twice the fewest samples are needed."""
    min_gain: float = Field(default=0.05, ge=0.0)
    """Change only for a larger relative gain in goodput."""
    cool_down_steps: int = Field(default=5, ge=0)
    """Steps without another look after a change."""
    noise_scale_factor: float = Field(default=1.0, gt=0.0)
    """The critical batch is so many times the measured one, as `hpctrain calibrate` finds."""

    @property
    def needs(self) -> frozenset[Need]:
        """Noise and times. Local."""
        return frozenset({"noise", "times"})

    def build(self) -> BatchPolicy:
        """The running policy. Local."""
        from hpctrain.batch.goodput import GoodputPolicy

        return GoodputPolicy(self)


class Replay(BatchTable):
    """[batch] kind = "replay": the batches of a recorded run."""

    kind: Literal["replay"] = "replay"
    """The policy."""
    plan: str
    """A batch_plan.jsonl, or the folder of the run that wrote one. `batch_global` is its start."""

    adaptive: ClassVar[bool] = True
    replays: ClassVar[bool] = True

    @property
    def largest(self) -> int:
        """What the plan asks for is its own affair; no bound on micro_batch. Local."""
        return max(self.batch_global, self.micro_batch or 0)

    def starting_with(self, batch_global: int) -> BatchTable:
        """A fixed batch: the plan has a start of its own. Local."""
        keys = {"batch_global": batch_global, "micro_batch": self.micro_batch}
        return Fixed().model_copy(update={**keys, "measure": self.measure})

    def build(self) -> BatchPolicy:
        """The running policy. Local; reads the plan.

        Raises:
            ConfigError: as `follow`.
        """
        from hpctrain.batch.replay_policy import follow

        return follow(self)


class CustomBatch(AdaptiveTable):
    """[batch] kind = "package.module:function": the function makes the policy.

    It is called as `function(table, **args)` on every rank, `table` being this one, and returns a
    `BatchPolicy` (hpctrain/batch/policy.py). What the policy sees is equal on all ranks; what it
    says has to be, too. `batch_min` and `batch_max` hold whatever it says.
    """

    kind: Annotated[str, Field(pattern=PATTERN)]
    """Where the function is: a module that Python can import, a colon, the function's name."""
    args: dict[str, Any] = {}
    """Keyword arguments for the function."""
    goes_by: list[Need] = ["noise", "times"]
    """What is measured for the policy: "noise", "times", and the gradient diversity of whole epochs
    by DiveBatch's estimator ("epoch") or exactly ("oracle"). With [], it is asked before every
    step, else at every `check_every`-th one and at the end of epochs."""

    @property
    def needs(self) -> frozenset[Need]:
        """`goes_by`. Local."""
        return frozenset(self.goes_by)

    def build(self) -> BatchPolicy:
        """What the user's function returns, held within the bounds. Local.

        Raises:
            ConfigError: as `make_policy`.
        """
        from hpctrain.batch.custom_policy import make_policy

        return make_policy(self)


BatchConfig = Annotated[
    Fixed | AdaBatch | DiveBatch | NormTest | Cosine | Goodput | Replay | CustomBatch | BatchTable,
    Kinds("batch", default="fixed"),
]
"""The choices of `batch.kind`. A new policy is one more member of this union."""
