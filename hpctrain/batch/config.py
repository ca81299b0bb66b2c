"""Configuration classes of the `[batch]` section: one class per `kind`, one field per key.

This module does not import torch. `builders/batch.py` creates the policy, and each policy's module
describes the algorithm.
"""

from __future__ import annotations

import math
from itertools import pairwise
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, field_validator, model_validator

from hpctrain.batch.lr_schedule import LrConfig
from hpctrain.config_base import IMPORT_PATH_RE, KindConfig, TaggedConfigUnion, Train
from hpctrain.errors import ConfigError

MeasurementKind = Literal["noise", "times", "epoch", "oracle"]
"""A measurement that a batch size policy can require in `PolicyInputs`: `noise` (and `latest`),
`times`, or `epoch_diversity`, by DiveBatch's estimator ("epoch") or exactly ("oracle").
"""
DEFAULT_DELTA = 0.25
"""The fraction of extra samples that the gradient diversity's bound on the batch size allows."""
_EPOCH_DIVERSITY = frozenset({"epoch", "oracle"})
"""The two ways to measure the gradient diversity of a whole epoch."""


class BatchTable(KindConfig):
    """Base class of the `[batch]` configuration sections, with the keys of all policies.

    A user's subclass defines the method `build(self)`, which creates a `BatchPolicy`.
    """

    batch_global: int = Field(default=128, ge=1)
    """Initial global batch size: samples per step over all ranks. The last step of an epoch uses
    the remaining samples.
    """
    micro_batch: int | None = Field(default=None, ge=1)
    """Maximum number of samples per forward pass on a rank, to bound memory. A larger local batch
    uses gradient accumulation, which gives the same gradient unless batch normalization or the loss
    compares the samples of a pass. If batch normalization cannot handle a single sample,
    micro-batches of 2 and 1 are merged into one of 3. By default a rank's local batch is one
    micro-batch; with an adaptive policy the limit is the initial local batch size.
    """
    measure: Literal["auto", "on", "off"] = "auto"
    """When to measure the gradient noise. "auto" measures if the policy needs the noise, or if
    measuring needs no extra communication and no extra backward pass. "auto" also measures less
    often if measuring takes more than 1 % of the time; with kind = "diversity", it follows a fixed
    schedule of steps instead. "on" always measures and never skips steps to save time, so that
    decisions based only on noise are the same in every run.
    """
    # `metric` is left out of the repr, so that the repr's hash still matches checkpoints from
    # before this key existed. A resumed run compares that hash to detect changed settings.
    metric: Literal["euclidean", "optimizer"] = Field(default="euclidean", repr=False)
    """The norm in which the gradient noise is measured. "optimizer" divides each element of the
    gradient by Adam's denominator first, and divides the gradient of a matrix that Muon updates by
    a scale derived from its momentum.
    """
    check_every: int = Field(default=10, ge=1)
    """Number of steps between two batch size decisions that use measurements."""

    adaptive: ClassVar[bool] = False
    """True if the policy changes the batch size during a run."""
    follows_schedule: ClassVar[bool] = False
    """True if the policy reads the learning rate schedule's factor, `PolicyInputs.lr_decay`."""

    @property
    def replays(self) -> bool:
        """True if `Decision.gain` is a recorded run's complete learning rate factor.

        No other gain is then applied.
        """
        return False

    @property
    def needs(self) -> frozenset[MeasurementKind]:
        """The measurements that the batch size policy requires to choose a batch size.

        They can be the gradient noise, the step times and an epoch's gradient diversity.
        """
        return frozenset()

    @property
    def measures_on_schedule(self) -> bool:
        """True if the step count decides when the gradient noise is measured, not the clock."""
        return False

    def measures(self, epoch: int, batch: int) -> bool:
        """Return True if the batch size policy needs the given epoch's gradient diversity.

        Args:
            epoch: Index of the epoch, from 0.
            batch: Global batch size during that epoch.
        """
        return not self.needs.isdisjoint(_EPOCH_DIVERSITY)

    @property
    def largest(self) -> int:
        """Upper bound on the global batch size of any step."""
        return self.batch_global

    @model_validator(mode="after")
    def _check_given_size(self) -> BatchTable:
        # Without batch_global, a script starts with the batch of its loader, which is unknown here.
        if "batch_global" in self.model_fields_set:
            self.check_initial_size()
        return self

    def check_initial_size(self) -> None:
        """Raise `ValueError` if the other sizes contradict the initial batch size."""

    @model_validator(mode="after")
    def _check_measurement_enabled(self) -> BatchTable:
        # The estimator "epoch" adds up the noise measurements of the steps.
        if self.measure == "off" and self.needs & {"noise", "epoch"}:
            raise ValueError(
                f'measure = "off" and kind = "{getattr(self, "kind", "")}" contradict: this policy '
                "decides by the measured gradient noise; drop measure"
            )
        return self

    @model_validator(mode="after")
    def _check_metric(self) -> BatchTable:
        if self.metric == "optimizer" and self.measure == "off":
            raise ValueError(
                'metric = "optimizer" has no effect with measure = "off"; drop one of the two'
            )
        if self.metric == "optimizer" and self.needs & _EPOCH_DIVERSITY:
            raise ValueError(
                f'kind = "{self.kind}" decides by the gradient diversity of a whole epoch, and '
                'cannot use metric = "optimizer", which rescales the gradients differently at '
                "every step; drop metric, or set kind = "
                '"diversity", "goodput", "normtest" or "cosine"'
            )
        return self

    def starting_with(self, batch_global: int) -> BatchTable:
        """Return a copy of this config with another initial batch size, for a trial run.

        The copy is not validated.
        """
        return self.model_copy(update={"batch_global": batch_global})

    def micro_for(self, ranks: int) -> int | None:
        """Return the micro-batch size limit for this many ranks, or None if unlimited."""
        if self.micro_batch is None and self.adaptive:
            # A grown batch then accumulates gradients, and needs no more memory than the first.
            return math.ceil(self.batch_global / ranks)
        return self.micro_batch

    def require_fit(self, train: Train, lr: LrConfig, *, exact: bool, own_pace: bool) -> None:
        """Check that this batch size policy is compatible with the rest of the config.

        Args:
            train: The [train] section.
            lr: The [lr] section.
            exact: True if the gradient exchange leaves the exact global mean gradient on every
                rank.
            own_pace: True if a [[sync]] rule lets ranks take different numbers of steps.

        Raises:
            ValueError: the sections are incompatible; the message says what is allowed.
        """
        kind = getattr(self, "kind", "")
        if self.needs & _EPOCH_DIVERSITY and not exact:
            raise ValueError(
                f'batch.kind = "{kind}" needs the exact mean gradient on every rank, which this '
                "configuration does not provide: "
                'set exchange.kind = "dense", scope = "world" and no optimizer.sharded, or '
                'batch.kind = "diversity", "goodput", "normtest", "cosine", "adabatch" or "fixed"'
            )
        if self.adaptive and own_pace:
            raise ValueError(
                f'batch.kind = "{kind}" changes the batch of all ranks at one step, and a [[sync]] '
                "rule lets them run asynchronously: set its unit to steps and asynchronous to "
                'false, or batch.kind = "fixed"'
            )
        schedule_needs_length = lr.schedule not in ("constant", "step")
        if self.adaptive and train.steps is not None and schedule_needs_length:
            raise ValueError(
                f'train.steps with batch.kind = "{kind}" does not say how many samples the run '
                f'takes, which lr.schedule = "{lr.schedule}" must know: give train.samples or '
                "epochs"
            )
        if lr.kind == "adascale" and self.measure == "off" and not self.replays:
            raise ValueError(
                'lr.kind = "adascale" needs the measured noise, and batch.measure = "off"; drop '
                "measure"
            )

    def require_ranks(self, ranks: int) -> None:
        """Check the batch size bounds against the number of ranks.

        Raises:
            ConfigError: some rank would get too few samples.
        """


class AdaptiveTable(BatchTable):
    """Base class of `[batch]` sections whose policy adapts the batch size within bounds."""

    batch_min: int | None = Field(default=None, ge=1)
    """Minimum global batch size; by default the initial batch size."""
    batch_max: int = Field(ge=1)
    """Maximum global batch size, which no policy exceeds."""

    adaptive: ClassVar[bool] = True

    @property
    def smallest(self) -> int:
        """Lower bound on the global batch size of any full step."""
        return self.batch_min if self.batch_min is not None else self.batch_global

    @property
    def largest(self) -> int:
        """Upper bound on the global batch size of any step: `batch_max`."""
        return self.batch_max

    def check_initial_size(self) -> None:
        """Raise `ValueError` if the initial batch size is outside the bounds."""
        if self.batch_max < self.batch_global:
            raise ValueError(
                f"batch_max = {self.batch_max} is below the starting size, batch_global = "
                f"{self.batch_global}; raise batch_max or lower batch_global"
            )
        if self.smallest > self.batch_global:
            raise ValueError(
                f"batch_min = {self.batch_min} is above the starting size, batch_global = "
                f"{self.batch_global}; lower batch_min or raise batch_global"
            )

    def within(self, batch: float) -> int:
        """Clamp a batch size to the configured bounds and round it down to an integer."""
        return int(min(max(batch, self.smallest), self.batch_max))

    def require_ranks(self, ranks: int) -> None:
        """Check the batch size bounds against the number of ranks.

        Raises:
            ConfigError: batch_min is below one sample per rank.
        """
        if self.smallest < ranks:
            key = "batch_global" if self.batch_min is None else "batch_min"
            raise ConfigError(
                f"batch.{key} = {self.smallest} leaves some of {ranks} ranks without a sample; set "
                f"it to {ranks} or more, or start fewer ranks"
            )


class Fixed(BatchTable):
    """Configuration of a constant global batch size: [batch] kind = "fixed"."""

    kind: Literal["fixed"] = "fixed"
    """Use `batch_global` samples at every step."""


class Diversity(AdaptiveTable):
    """Configuration of a batch size within the diversity's bound: [batch] kind = "diversity"."""

    kind: Literal["diversity"] = "diversity"
    """Move the batch size toward (1 + delta) * batch_global + delta * B_S. B_S is the dataset size
    times the gradient diversity. Use it with [lr] kind = "sqrt", which is the default in a script.
    """
    delta: float = Field(default=DEFAULT_DELTA, gt=0.0)
    """How many more samples than the initial batch size the grown one may need for the same
    progress, as a fraction.
    """

    @property
    def needs(self) -> frozenset[MeasurementKind]:
        """The measurement from which this policy sets the batch size: gradient noise."""
        return frozenset({"noise"})

    @property
    def measures_on_schedule(self) -> bool:
        """True unless `measure = "on"` asks for every measurement."""
        return self.measure == "auto"


class AdaBatch(AdaptiveTable):
    """Configuration of AdaBatch, which grows the batch on a schedule: [batch] kind = "adabatch"."""

    kind: Literal["adabatch"] = "adabatch"
    """Multiply the batch size by a constant factor every few epochs (AdaBatch)."""
    factor: float = Field(default=2.0, gt=1.0)
    """Factor by which the batch size grows at each increase."""
    every_epochs: float = Field(default=20.0, gt=0.0)
    """Number of epochs between two batch size increases."""
    lr_factor: float = Field(default=0.75, gt=0.0, le=1.0)
    """Factor applied to the learning rate at each increase, in addition to the [lr] scaling rule.
    """


class Seesaw(AdaptiveTable):
    """Configuration of Seesaw, which follows the learning rate's decay: [batch] kind = "seesaw"."""

    kind: Literal["seesaw"] = "seesaw"
    """Double the batch size wherever `lr.schedule` has halved the learning rate, and multiply the
    learning rate by sqrt(batch / batch_global) (Seesaw).
    """

    follows_schedule: ClassVar[bool] = True

    def require_fit(self, train: Train, lr: LrConfig, *, exact: bool, own_pace: bool) -> None:
        """Check that Seesaw is compatible with the rest of the configuration.

        In addition to the base class's checks, the schedule must halve the learning rate at a known
        sample, and [lr] must not scale it with the batch size.
        """
        super().require_fit(train, lr, exact=exact, own_pace=own_pace)
        if lr.kind != "none":
            raise ValueError(
                f'batch.kind = "seesaw" and lr.kind = "{lr.kind}" both scale the learning rate '
                'with the batch; set lr.kind = "none", drop lr.reference_batch, and set '
                "lr.base to the peak learning rate for batch_global"
            )
        if train.budget is not None:
            raise ValueError(
                'batch.kind = "seesaw" cannot be used with train.budget, because it needs a '
                "learning rate schedule in samples, not one that follows the clock: "
                "give train.samples or epochs"
            )
        if lr.schedule == "constant":
            lowest = 1.0
            remedy = 'set lr.schedule = "cosine", "wsd" or "step"'
        elif lr.schedule == "step":
            lowest = lr.gamma ** len(lr.milestones)
            remedy = "set lr.gamma to 0.5 or less"
        else:
            lowest = lr.final_fraction
            remedy = "set lr.final_fraction below 0.5"
        # A final fraction of exactly 0.5 is too high: it is reached only after the last step.
        if lowest > 0.5 or lr.final_fraction == 0.5:
            raise ValueError(
                'batch.kind = "seesaw" doubles the batch where the learning rate has halved, which '
                f'it never does with this lr.schedule = "{lr.schedule}": {remedy}, or choose '
                "another batch.kind"
            )


class DiveBatch(AdaptiveTable):
    """Configuration of DiveBatch, driven by gradient diversity: [batch] kind = "divebatch"."""

    kind: Literal["divebatch"] = "divebatch"
    """Grow the batch size in proportion to the gradient diversity of an epoch (DiveBatch)."""
    delta: float = Field(default=0.1, gt=0.0)
    """Target batch size as a fraction of n * Delta, the dataset size times the gradient diversity.
    """
    resize_every: int = Field(default=20, ge=1)
    """Number of epochs between two batch size changes; the gradient diversity is measured in the
    last epoch before each change.
    """
    estimator: Literal["epoch", "oracle"] = "epoch"
    """"epoch" estimates the gradient diversity during the epoch, which is biased. "oracle" computes
    the exact value over the full training set at the end of the epoch.
    """
    rescale_lr: bool = False
    """Scale the learning rate in proportion to the batch size; requires [lr] kind = "none"."""

    @property
    def needs(self) -> frozenset[MeasurementKind]:
        """The measurement that DiveBatch sets the batch size from: gradient diversity.

        It is taken over an epoch, by the configured estimator.
        """
        return frozenset({self.estimator})

    def measures(self, epoch: int, batch: int) -> bool:
        """Return True if the gradient diversity must be measured in this epoch.

        That is every `resize_every`-th epoch, as long as the batch size can still grow.
        """
        return (epoch + 1) % self.resize_every == 0 and batch < self.batch_max

    def require_fit(self, train: Train, lr: LrConfig, *, exact: bool, own_pace: bool) -> None:
        """Check that DiveBatch is compatible with the rest of the configuration.

        In addition to the base class's checks, it rejects `rescale_lr` if [lr] already scales the
        learning rate with the batch size.
        """
        super().require_fit(train, lr, exact=exact, own_pace=own_pace)
        if self.rescale_lr and lr.kind != "none":
            raise ValueError(
                f'batch.rescale_lr and lr.kind = "{lr.kind}" both scale the learning rate with '
                'the batch; set lr.kind = "none" or drop rescale_lr'
            )


class NormTest(AdaptiveTable):
    """Configuration of batch size adaptation by the norm test: [batch] kind = "normtest"."""

    kind: Literal["normtest"] = "normtest"
    """Grow the batch size until the gradient noise is below a fraction of the gradient norm."""
    eta: float = Field(default=0.5, gt=0.0, lt=1.0)
    """Maximum ratio of the noise in a step's gradient to that gradient's norm."""
    variant: Literal["average", "ddp"] = "average"
    """The input of the norm test. "average" uses running averages over steps. "ddp" uses only the
    per-rank and per-micro-batch gradients of the last step.
    """
    may_shrink: bool = False
    """Also reduce the batch size when the test allows a smaller one."""

    @property
    def needs(self) -> frozenset[MeasurementKind]:
        """The measurement from which this policy sets the batch size: gradient noise."""
        return frozenset({"noise"})


class Cosine(AdaptiveTable):
    """Configuration of batch size adaptation by gradient similarity: [batch] kind = "cosine"."""

    kind: Literal["cosine"] = "cosine"
    """Hold the cosine similarity of two half-batch gradients at a target (SimiGrad)."""
    target: float = Field(default=0.75, gt=0.0, lt=1.0)
    """Target cosine similarity between the gradients of the two halves of a batch."""
    grow: float = Field(default=1.1, gt=1.0)
    """Factor applied to the batch size when the cosine is below the target."""
    shrink: float = Field(default=0.9, gt=0.0, lt=1.0)
    """Factor applied to the batch size when the cosine is at or above the target."""

    @property
    def needs(self) -> frozenset[MeasurementKind]:
        """The measurement from which this policy sets the batch size: gradient noise."""
        return frozenset({"noise"})


class Goodput(AdaptiveTable):
    """Configuration of a batch size that maximizes goodput (Pollux): [batch] kind = "goodput"."""

    kind: Literal["goodput"] = "goodput"
    """Choose the batch size with the most training progress per second (goodput)."""
    check_every: int = Field(default=5, ge=1)
    """Number of steps between two batch size decisions."""
    efficiency_floor: float = Field(default=0.1, gt=0.0, lt=1.0)
    """Minimum statistical efficiency: progress per sample relative to batch size 1. An efficiency
    of 0.5 corresponds to the critical batch size, at which training needs twice the minimum number
    of samples.
    """
    min_gain: float = Field(default=0.05, ge=0.0)
    """Relative gain in goodput that a change of the batch size must exceed."""
    cool_down_steps: int = Field(default=5, ge=0)
    """Number of steps after a change during which the batch size is not changed again."""
    noise_scale_factor: float = Field(default=1.0, gt=0.0)
    """Ratio of the critical batch size to the measured noise scale, as measured by `hpctrain
    calibrate`.
    """

    @property
    def needs(self) -> frozenset[MeasurementKind]:
        """The measurements that set the batch size: gradient noise and step times."""
        return frozenset({"noise", "times"})


class Replay(BatchTable):
    """Configuration of recorded or listed batch sizes: [batch] kind = "replay"."""

    kind: Literal["replay"] = "replay"
    """Repeat the batch sizes and learning rate factors of a recorded run, or follow a list."""
    plan: str | list[list[int]]
    """Path of a batch_plan.jsonl, or of the run directory that contains one; or a list of [samples,
    batch size], such as [[0, 16], [8000, 32]]. `batch_global` must equal its first batch size, and
    may be left out with a list.
    """

    adaptive: ClassVar[bool] = True

    @model_validator(mode="before")
    @classmethod
    def _default_to_first_listed_size(cls, values: Any) -> Any:
        # If the plan is a list, its first pair's batch size is the default of batch_global.
        # A malformed plan passes through, and `_check_listed_plan` reports it.
        match values:
            case {"plan": [[_, int(first)], *_]} if first >= 1 and not isinstance(first, bool):
                return {"batch_global": first, **values}
        return values

    @field_validator("plan", mode="before")
    @classmethod
    def _check_listed_plan(cls, plan: Any) -> Any:
        if isinstance(plan, str):
            return plan
        example = "[samples, batch size], such as [[0, 16], [8000, 32]]"
        if not isinstance(plan, list) or not plan:
            raise ValueError(f"must be a path, or a list of {example}")
        for entry in plan:
            is_pair = isinstance(entry, list) and len(entry) == 2
            if not is_pair or any(type(number) is not int for number in entry):
                raise ValueError(f"{entry!r} is not a pair of integers; list {example}")
            _, batch_size = entry
            if batch_size < 1:
                raise ValueError(f"{entry} has a batch size below 1; list {example}")
        if plan[0][0] != 0:
            raise ValueError(f"starts at sample {plan[0][0]}, and must start at 0; list {example}")
        for before, entry in pairwise(plan):
            if entry[0] <= before[0]:
                raise ValueError(f"{entry} comes after {before}; the samples must increase")
        return plan

    @model_validator(mode="after")
    def _check_first_listed_size(self) -> Replay:
        if isinstance(self.plan, str):
            return self
        _, first = self.plan[0]
        if first != self.batch_global:
            raise ValueError(
                f"plan starts with a batch of {first}, and batch_global = {self.batch_global}; set "
                f"batch_global = {first}"
            )
        return self

    @property
    def replays(self) -> bool:
        """True for a recorded plan; a list has no learning rate factors of its own."""
        return isinstance(self.plan, str)

    @property
    def largest(self) -> int:
        """Nominal upper bound on the global batch size, used only for validation.

        The recorded batch sizes that are replayed may exceed it, so it is chosen to let any
        `micro_batch` pass.
        """
        listed = [] if isinstance(self.plan, str) else [batch for _, batch in self.plan]
        return max(self.batch_global, self.micro_batch or 0, *listed)

    def starting_with(self, batch_global: int) -> BatchTable:
        """Return a config with the given constant batch size, for a trial run.

        A recorded sequence of batch sizes dictates its own first size, so it cannot start at
        another.
        """
        keys = {"batch_global": batch_global, "micro_batch": self.micro_batch}
        return Fixed().model_copy(update={**keys, "measure": self.measure, "metric": self.metric})


class CustomBatch(AdaptiveTable):
    """Configuration of a user-defined batch size policy: [batch] kind = "package.module:function".

    The function is called as `function(table, **args)` on every rank, where `table` is this
    section, and returns a `BatchPolicy` (hpctrain/batch/policy.py). The policy's inputs are
    identical on all ranks, and its decisions must be too. They are clamped to `batch_min` and
    `batch_max`.
    """

    kind: Annotated[str, Field(pattern=IMPORT_PATH_RE)]
    """The factory function: an importable module, a colon, and the function's name."""
    args: dict[str, Any] = {}
    """Keyword arguments for the function."""
    goes_by: list[MeasurementKind] = ["noise", "times"]
    """Measurements that the policy receives: "noise", "times", and the gradient diversity of whole
    epochs by DiveBatch's estimator ("epoch") or exactly ("oracle"). With [] the policy is called
    before every step, otherwise every `check_every` steps and at the end of each epoch.
    """

    @property
    def needs(self) -> frozenset[MeasurementKind]:
        """The measurements that the user's batch size policy asks for in `goes_by`."""
        return frozenset(self.goes_by)


BatchConfig = Annotated[
    Fixed
    | Diversity
    | AdaBatch
    | Seesaw
    | DiveBatch
    | NormTest
    | Cosine
    | Goodput
    | Replay
    | CustomBatch
    | BatchTable,
    TaggedConfigUnion("batch", default="fixed"),
]
"""Type of the `[batch]` configuration section: the union of all policies, selected by `kind`."""
