"""The step size: a schedule on the sample clock, scaled with the size of the batch.

    lr = base * (batch / reference_batch)^p * warm-up * schedule * gain
    batch: samples of an update: batch_global, or with [[sync]] those of one replica
    p: kind = "none" 0, "linear" 1, "sqrt" 1/2
    kind = "stich": lr = base * (1 + M / reference_batch) / (1 + M / batch + 2 delay) instead, with
    M = critical_batch and delay = exchange.delay: the same as "linear" far below M, flat above it
    kind = "adascale": p = 1, and gain has the factor (B_simple + reference_batch) / (B_simple +
    batch), B_simple the measured B_S - 1 (at least: the lower end of its interval, where it is not
    resolved; 0 before it is known): "linear" far below B_simple, flat above it
    warm-up:   min(1, (samples_seen + batch_global) / warm-up samples); 1 without warm-up
    constant:  1
    cosine:    f + (1 - f) * (1 + cos(pi * t)) / 2, f = final_fraction, t running from 0 to 1
               between the end of warm-up and the end of training
    onecycle:  along half a cosine from 1/25 to 1 during warm-up (30 % of the run, where none is
               given), then as cosine
    wsd:       1, and in the last decay_fraction of the run in a straight line down to f
               with train.budget that part of it, over all jobs (budget.py)
    step:      gamma^(number of milestones passed)
    one's own: function(epoch, epochs), of the epochs passed and those of the run, with fractions

The clock counts samples over all ranks, so a change of the batch size in mid-run moves neither the
end of warm-up nor a milestone. Warm-up counts the step's own samples too, so
that the first step is not lost.

`gain` comes from the run: AdaScale's factor, and what a batch policy adds.

Source: Goyal et al. 2017, arXiv 1706.02677, section 2.1 (linear rule, warm-up; here warm-up starts
at zero, not at the reference rate); Krizhevsky 2014, arXiv 1404.5997 (square root rule); Loshchilov
and Hutter 2016, arXiv 1608.03983, equation 5 (cosine, without restarts); Smith, Topin 2017, arXiv
1708.07120 (onecycle, in the form and with the numbers of torch's OneCycleLR, but the momentum stays
as it is); Hu et al. 2024, arXiv
2404.06395, section 4 (wsd: warm-up, stable, decay; there the decay is exponential); Stich,
Mohtashami, Jaggi 2021, arXiv 2103.02351: step sizes up to B / (L (B + M)) for batches and 1 / (L (1
+ M + delay)) for delays, put together as one rule relative to a tuned step size; a delay counts
twice, because from the best step size without one their rule diverges at delays of M and more, and
this one did not in any case tried (docs/studies/critical-batch.md). Johnson, Agrawal, Gu, Guestrin
2020, arXiv 2007.05105, section 3 (AdaScale's gain, for SGD); there the schedule runs on the sum of
gains and the run ends by it, here both stay on the sample clock, and the gain changes at looks
(`batch.check_every`), not at every step.
"""

from __future__ import annotations

import math
from typing import Annotated, Literal

from pydantic import Field, model_validator

from hpctrain.config_base import PATTERN, Table, Train, load_function
from hpctrain.errors import ConfigError

_ONECYCLE_RISES, _ONECYCLE_STARTS = 0.3, 1.0 / 25.0
_POWER = {"none": 0.0, "linear": 1.0, "sqrt": 0.5, "stich": 0.0, "adascale": 1.0}


def adascale_gain(batch: float, reference: float, b_simple: float) -> float:
    """What AdaScale takes off a step size in proportion to the batch. Local, pure.

    (b_simple + reference) / (b_simple + batch): reference / batch without noise, which leaves the
    step size at that of the reference, and 1 for noise without end.

    Args:
        batch: Samples of an update.
        reference: `reference_batch`.
        b_simple: B_S - 1, from 0 to inf.
    """
    if math.isinf(b_simple):
        return 1.0
    return 1.0 + (reference - batch) / (b_simple + batch)  # exact for a large b_simple


def own_factor(schedule: str, epoch: float, epochs: float) -> float:
    """What a user's function says. Local.

    Args:
        schedule: "package.module:function".
        epoch: Passes over the training set before this step, with fraction.
        epochs: Those of the whole run.

    Raises:
        ConfigError: the function is missing, takes other arguments or returns no such number.
    """
    factor = load_function("lr.schedule", schedule, epoch, epochs)(epoch, epochs)
    if not isinstance(factor, int | float) or not 0.0 <= factor < math.inf:
        raise ConfigError(
            f'lr.schedule = "{schedule}" returned {factor!r} for epoch {epoch:g} of {epochs:g}; it '
            "must return a factor of lr.base, 0 or more"
        )
    return float(factor)


class LrConfig(Table):
    """[lr]: the step size of every step."""

    kind: Literal["none", "linear", "sqrt", "adascale", "stich"] = "none"
    """How the step size follows `batch_global`: not at all, in proportion, as its root (usual with
    AdamW), by AdaScale's gain from the measured noise (for sgd), or by Stich's rule for a batch and
    a delay."""
    base: float = Field(gt=0.0)
    """The largest step size, for a batch of `reference_batch`."""
    reference_batch: int | None = Field(default=None, ge=1)
    """The samples of an update for which `base` was chosen: batch_global, or with [[sync]] a
    replica's part of it. All kinds but "none" need it."""
    critical_batch: float | None = Field(default=None, gt=0.0)
    """For kind = "stich": the batch (and delay) beyond which more of it gains nothing."""
    schedule: (
        Literal["constant", "cosine", "onecycle", "wsd", "step"]
        | Annotated[str, Field(pattern=PATTERN)]
    ) = "constant"
    """How the step size falls after warm-up: not at all, along a cosine, only at the end of the
    run, or at `milestones`. Or a function of your own, as "package.module:function": it gets the
    epochs passed and those of the run, and returns a factor."""
    warmup_epochs: float = Field(default=0.0, ge=0.0)
    """Length of the linear warm-up in passes over the training set."""
    warmup_samples: int = Field(default=0, ge=0)
    """The same in samples; give one of the two."""
    final_fraction: float = Field(default=0.0, ge=0.0, le=1.0)
    """Where "cosine", "onecycle" and "wsd" end, as a fraction of the largest step size."""
    decay_fraction: float = Field(default=0.2, gt=0.0, le=1.0)
    """The last part of the run, in which schedule = "wsd" falls."""
    milestones: list[Annotated[float, Field(gt=0.0)]] = []
    """Epochs, increasing, at which schedule = "step" multiplies by `gamma`."""
    gamma: float = Field(default=0.1, gt=0.0, lt=1.0)
    """Factor at each milestone."""

    @model_validator(mode="after")
    def _combination(self) -> LrConfig:
        if self.kind == "none" and self.reference_batch is not None:
            raise ValueError(
                'reference_batch has no effect with kind = "none"; drop it or set '
                'kind = "linear", "sqrt" or "adascale"'
            )
        if self.kind != "none" and self.reference_batch is None:
            raise ValueError(
                f'kind = "{self.kind}" needs reference_batch, the samples of an '
                "update for which base was chosen"
            )
        if (self.kind == "stich") != (self.critical_batch is not None):
            raise ValueError('kind = "stich" and critical_batch belong together')
        if self.warmup_epochs and self.warmup_samples:
            raise ValueError("give warmup_epochs or warmup_samples, not both")
        if self.final_fraction and self.schedule not in ("cosine", "onecycle", "wsd"):
            raise ValueError(
                f'final_fraction has no effect with schedule = "{self.schedule}"; '
                'it belongs to "cosine", "onecycle" and "wsd"'
            )
        default = LrConfig.model_fields["decay_fraction"].default
        if self.decay_fraction != default and self.schedule != "wsd":
            raise ValueError(
                f'decay_fraction has no effect with schedule = "{self.schedule}"; it belongs to '
                '"wsd"'
            )
        if bool(self.milestones) != (self.schedule == "step"):
            raise ValueError(
                'milestones (a list of epochs) and schedule = "step" belong together; '
                f'got milestones = {self.milestones}, schedule = "{self.schedule}"'
            )
        if self.gamma != LrConfig.model_fields["gamma"].default and self.schedule != "step":
            raise ValueError(
                f'gamma has no effect with schedule = "{self.schedule}"; it belongs to "step"'
            )
        if any(b <= a for a, b in zip(self.milestones, self.milestones[1:], strict=False)):
            raise ValueError(f"milestones must increase; got {self.milestones}")
        return self

    def require_fit(self, train: Train) -> None:
        """Check the schedule against the length of the run. Local.

        Raises:
            ValueError: with what is allowed.
        """
        if train.budget is not None and self.schedule != "wsd":
            raise ValueError(
                f'lr.schedule = "{self.schedule}" runs over the whole training, and with '
                'train.budget its end is known only when it is near: set lr.schedule = "wsd". The '
                "step size then stays, and falls in the last lr.decay_fraction of the budget"
            )

    def lr_at(
        self,
        samples_seen: int,
        total_samples: int,
        samples_per_epoch: int,
        batch_global: int,
        batch_update: int | None = None,
        delay: int = 0,
        *,
        gain: float = 1.0,
        fallen: float | None = None,
    ) -> float:
        """The step size of the next step. Local, pure.

        Args:
            samples_seen: Samples, over all ranks, of the steps before this one.
            total_samples: Samples of the whole run.
            samples_per_epoch: Size of the training set.
            batch_global: Samples of this step, over all ranks.
            batch_update: Samples whose mean gradient one update takes, where that is not all of
                them (`[[sync]]`); the scaling goes by it.
            delay: Steps between taking and applying a gradient.
            gain: Multiplies the result: `Decision.gain`, for kind = "adascale" with
                `adascale_gain` in it.
            fallen: What a budget makes of the schedule at this step (`Course.at`).
        """
        warmup = self.warmup_samples or self.warmup_epochs * samples_per_epoch
        rising = min(1.0, (samples_seen + batch_global) / warmup) if warmup else 1.0
        falling = 1.0
        if self.schedule == "onecycle":
            warmup = warmup or _ONECYCLE_RISES * total_samples
            half_wave = (1.0 - math.cos(math.pi * min(1.0, samples_seen / warmup))) / 2.0
            rising = _ONECYCLE_STARTS + (1.0 - _ONECYCLE_STARTS) * half_wave
        if self.schedule in ("cosine", "onecycle"):
            rest = max(total_samples - warmup, 1)
            done = min(max((samples_seen - warmup) / rest, 0.0), 1.0)
            half_wave = (1.0 + math.cos(math.pi * done)) / 2.0
            falling = self.final_fraction + (1.0 - self.final_fraction) * half_wave
        elif self.schedule == "wsd":
            decay = self.decay_fraction * total_samples
            left = min(max((total_samples - samples_seen) / decay, 0.0), 1.0)
            falling = self.final_fraction + (1.0 - self.final_fraction) * left
        elif self.schedule == "step":
            passed = sum(samples_seen >= epoch * samples_per_epoch for epoch in self.milestones)
            falling = self.gamma**passed
        elif ":" in self.schedule:
            epochs = (samples_seen / samples_per_epoch, total_samples / samples_per_epoch)
            falling = own_factor(self.schedule, *epochs)
        if fallen is not None:
            falling = fallen
        batch_update = batch_update or batch_global
        if self.kind == "stich":
            assert self.critical_batch is not None
            assert self.reference_batch is not None
            critical = self.critical_batch
            slowed = 1.0 + critical / batch_update + 2.0 * delay
            return float(
                self.base
                * (1.0 + critical / self.reference_batch)
                / slowed
                * rising
                * falling
                * gain
            )
        scale = (batch_update / (self.reference_batch or batch_update)) ** _POWER[self.kind]
        return float(self.base * scale * rising * falling * gain)
