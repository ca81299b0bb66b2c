"""The learning rate: warm-up and decay by samples processed, and scaling with the batch size.

    lr = base * (batch / reference_batch)^p * warm-up * schedule * gain
    batch: samples per update: batch_global, or with [[sync]] those of one replica
    p: kind = "none" 0, "linear" 1, "sqrt" 1/2
    kind = "stich": lr = base * (1 + M / reference_batch) / (1 + M / batch + 2 delay) instead, with
    M = critical_batch and delay = exchange.delay: like "linear" far below M, constant above it
    kind = "adascale": p = 1, and gain includes the factor (B_simple + reference_batch) /
    (B_simple + batch), with B_simple the measured B_S - 1 (the lower end of its interval if it is
    not resolved; 0 before it is known): "linear" far below B_simple, constant above it
    warm-up:   min(1, (samples_seen + batch_global) / warm-up samples); 1 without warm-up;
               with warmup_steps, min(1, (step + 1) / warmup_steps)
    constant:  1
    cosine:    f + (1 - f) * (1 + cos(pi * t)) / 2, f = final_fraction, t running from 0 to 1
               between the end of warm-up and the end of training
    onecycle:  half a cosine from 1/25 to 1 during warm-up (30 % of the run by default), then
               like cosine
    wsd:       1, then linearly down to f in the last decay_fraction of the run; with train.budget,
               in that fraction of the budget over all jobs (budget_lr_schedule.py)
    step:      gamma^(number of milestones passed)
    custom:    function(epoch, epochs), of the fractional epochs completed and in the whole run

Progress is counted in samples over all ranks, so changing the batch size during a run moves neither
the end of warm-up nor a milestone. Warm-up includes the current step's samples, so that the first
step has a non-zero learning rate.

`gain` is supplied at run time: AdaScale's factor, times any factor from the batch size policy.

Source: Goyal et al. 2017, arXiv 1706.02677, section 2.1 (linear rule, warm-up; here warm-up starts
at zero, not at the reference rate); Krizhevsky 2014, arXiv 1404.5997 (square root rule); Loshchilov
and Hutter 2016, arXiv 1608.03983, equation 5 (cosine, without restarts); Smith, Topin 2017, arXiv
1708.07120 (onecycle, with the form and constants of torch's OneCycleLR, but without cycling the
momentum); Hu et al. 2024, arXiv 2404.06395, section 4 (wsd: warm-up, stable, decay; their decay is
exponential).

Stich, Mohtashami, Jaggi 2021, arXiv 2103.02351, allow learning rates up to B / (L (B + M)) for
batches and 1 / (L (1 + M + delay)) for delays. We combine these into one rule relative to a tuned
learning rate. The delay counts twice because, starting from the best rate without delay, their rule
diverges at delays of M and more, and ours did not in any case tested
(studies/README.md).

Johnson, Agrawal, Gu, Guestrin 2020, arXiv 2007.05105, section 3 (AdaScale's gain, for SGD). They
advance the schedule and end the run by the sum of the gains; here both follow the sample count, and
the gain changes every `batch.check_every` steps, not at every step.
"""

from __future__ import annotations

import math
from typing import Annotated, Literal

from pydantic import Field, model_validator

from hpctrain.config_base import IMPORT_PATH_RE, Table, Train, import_user_function
from hpctrain.errors import ConfigError

_ONECYCLE_WARMUP = 0.3
_ONECYCLE_INITIAL = 1.0 / 25.0
_EXPONENT = {"none": 0.0, "linear": 1.0, "sqrt": 0.5, "stich": 0.0, "adascale": 1.0}
"""The power of batch / reference_batch for each kind; "stich" has a formula of its own."""


def adascale_lr_factor(batch: float, reference: float, b_simple: float) -> float:
    """Return AdaScale's correction to a linearly scaled learning rate. Pure.

    The factor is (b_simple + reference) / (b_simple + batch). Without noise that is reference /
    batch, which cancels the linear scaling; with infinite noise it is 1.

    Args:
        batch: Samples per update.
        reference: The batch size for which the base learning rate was tuned.
        b_simple: The gradient noise scale B_S - 1, from 0 to inf.
    """
    if math.isinf(b_simple):
        return 1.0
    return 1.0 + (reference - batch) / (b_simple + batch)  # exact for a large b_simple


def call_custom_lr_schedule(schedule: str, epoch: float, epochs: float) -> float:
    """Call a user-defined learning rate schedule and return its validated factor.

    Args:
        schedule: The function, as "package.module:function".
        epoch: Fractional number of epochs completed before this step.
        epochs: Number of epochs in the whole run.

    Raises:
        ConfigError: the function is missing, takes other arguments, or does not return a finite,
            non-negative number.
    """
    factor = import_user_function("lr.schedule", schedule, epoch, epochs)(epoch, epochs)
    if not isinstance(factor, int | float) or not 0.0 <= factor < math.inf:
        raise ConfigError(
            f'lr.schedule = "{schedule}" returned {factor!r} for epoch {epoch:g} of {epochs:g}; it '
            "must return a factor of lr.base, 0 or more"
        )
    return float(factor)


class LrConfig(Table):
    """The [lr] configuration section: learning rate, warm-up, decay and batch size scaling."""

    kind: Literal["none", "linear", "sqrt", "adascale", "stich"] = "none"
    """Scaling of the learning rate with `batch_global`: none, linear, square root (usual with
    AdamW), AdaScale's gain from the measured noise (for sgd), or Stich's rule for a batch size and
    a gradient delay.
    """
    base: float = Field(gt=0.0)
    """Peak learning rate, at a batch size of `reference_batch`."""
    reference_batch: int | None = Field(default=None, ge=1)
    """Batch size for which `base` was tuned: a global batch size, or the batch size of one replica
    if the run has a [[sync]] section. Required for every `kind` except "none".
    """
    critical_batch: float | None = Field(default=None, gt=0.0)
    """Critical batch size (and delay) for kind = "stich", beyond which a larger batch gives no
    further speedup.
    """
    schedule: (
        Literal["constant", "cosine", "onecycle", "wsd", "step"]
        | Annotated[str, Field(pattern=IMPORT_PATH_RE)]
    ) = "constant"
    """Learning rate schedule after the warm-up. "constant" has no decay, "cosine" decays along a
    cosine, "onecycle" rises and then decays along a cosine, "wsd" decays only at the end of the
    run, and "step" decays at `milestones`. A custom schedule is given as "package.module:function".
    The function receives the completed and the total epochs and returns a factor.
    """
    warmup_epochs: float = Field(default=0.0, ge=0.0)
    """Length of the linear learning rate warm-up, in epochs."""
    warmup_samples: int = Field(default=0, ge=0)
    """Length of the linear warm-up in samples; an alternative to `warmup_epochs`."""
    # Checkpoints hold a hash of the section's repr, which must stay the same for stored runs.
    warmup_steps: int | None = Field(default=None, ge=0, repr=False)
    """Length of the linear warm-up in optimizer steps; another alternative. A cosine decay begins
    after this many batches of `batch_global`.
    """
    final_fraction: float = Field(default=0.0, ge=0.0, le=1.0)
    """Final learning rate of "cosine", "onecycle" and "wsd", as a fraction of the peak."""
    decay_fraction: float = Field(default=0.2, gt=0.0, le=1.0)
    """Final fraction of the run during which schedule = "wsd" decays the learning rate."""
    milestones: list[Annotated[float, Field(gt=0.0)]] = []
    """Epochs, in increasing order, at which schedule = "step" multiplies the learning rate by
    `gamma`.
    """
    gamma: float = Field(default=0.1, gt=0.0, lt=1.0)
    """Factor applied to the learning rate at each milestone."""

    @model_validator(mode="after")
    def _check_key_combinations(self) -> LrConfig:
        if self.kind == "none" and self.reference_batch is not None:
            raise ValueError(
                'reference_batch has no effect with kind = "none"; drop it or set '
                'kind = "linear", "sqrt" or "adascale"'
            )
        if self.kind != "none" and self.reference_batch is None:
            raise ValueError(
                f'kind = "{self.kind}" needs reference_batch, the batch size '
                "for which base was chosen"
            )
        if self.kind == "stich" and self.critical_batch is None:
            raise ValueError(
                'kind = "stich" needs critical_batch, the batch size beyond which a larger batch '
                "gives no further speedup"
            )
        if self.kind != "stich" and self.critical_batch is not None:
            raise ValueError(
                f'critical_batch has no effect with kind = "{self.kind}"; drop it or set '
                'kind = "stich"'
            )
        if sum(map(bool, (self.warmup_epochs, self.warmup_samples, self.warmup_steps))) > 1:
            raise ValueError("give only one of warmup_epochs, warmup_samples and warmup_steps")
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
        if self.schedule == "step" and not self.milestones:
            raise ValueError(
                'schedule = "step" needs milestones, the epochs at which the learning rate falls, '
                "such as milestones = [30, 60]"
            )
        if self.schedule != "step" and self.milestones:
            raise ValueError(
                f'milestones = {self.milestones} has no effect with schedule = "{self.schedule}"; '
                'drop it or set schedule = "step"'
            )
        if self.gamma != LrConfig.model_fields["gamma"].default and self.schedule != "step":
            raise ValueError(
                f'gamma has no effect with schedule = "{self.schedule}"; it belongs to "step"'
            )
        if any(b <= a for a, b in zip(self.milestones, self.milestones[1:], strict=False)):
            raise ValueError(f"milestones must increase; got {self.milestones}")
        return self

    def check_schedule_fits_budget(self, train: Train) -> None:
        """Check that a run limited by node-hours uses a warm-up-stable-decay schedule.

        Only that learning rate schedule ("wsd") does not need to know the length of the run in
        advance.

        Raises:
            ValueError: `train.budget` is set with another schedule.
        """
        if train.budget is not None and self.schedule != "wsd":
            raise ValueError(
                f'lr.schedule = "{self.schedule}" cannot be used with train.budget, because the '
                'length of the run is not known in advance: set lr.schedule = "wsd". The '
                "learning rate then decays only in the last lr.decay_fraction of the budget"
            )

    def for_batch(self, batch_global: int) -> LrConfig:
        """Return the section with `warmup_steps` also in samples, as the decay needs it. Pure."""
        samples = self.warmup_samples or (self.warmup_steps or 0) * batch_global
        return self.model_copy(update={"warmup_samples": samples})

    def lr_at(
        self,
        samples_seen: int,
        total_samples: int,
        samples_per_epoch: int,
        batch_global: int,
        batch_update: int | None = None,
        delay: int = 0,
        *,
        step: int = 0,
        gain: float = 1.0,
        budget_factor: float | None = None,
    ) -> float:
        """Return the learning rate of the next step. Pure.

        Args:
            samples_seen: Samples processed before this step, over all ranks.
            total_samples: Samples in the whole run.
            samples_per_epoch: Size of the training set.
            batch_global: Global batch size of this step.
            batch_update: Samples that one update averages over, if fewer than `batch_global`
                (`[[sync]]`). The scaling rule uses this number.
            delay: Steps between computing a gradient and applying it.
            step: Optimizer steps before this one.
            gain: Multiplies the result: `Decision.gain`, which includes `adascale_lr_factor` for
                kind = "adascale".
            budget_factor: The budget's decay factor (`LrDecaySegment`); replaces the schedule's.
        """
        warmup = self._warmup_length(total_samples, samples_per_epoch)
        position, stride = samples_seen, batch_global
        if self.warmup_steps:
            warmup, position, stride = self.warmup_steps, step, 1
        ramp = min(1.0, (position + stride) / warmup) if warmup else 1.0
        if self.schedule == "onecycle":
            half_wave = (1.0 - math.cos(math.pi * min(1.0, position / warmup))) / 2.0
            ramp = _ONECYCLE_INITIAL + (1.0 - _ONECYCLE_INITIAL) * half_wave
        decay_factor = self.decay_at(samples_seen, total_samples, samples_per_epoch)
        if budget_factor is not None:
            decay_factor = budget_factor
        batch_update = batch_update or batch_global
        if self.kind == "stich":
            assert self.critical_batch is not None
            assert self.reference_batch is not None
            critical = self.critical_batch
            slowdown = 1.0 + critical / batch_update + 2.0 * delay
            peak = self.base * (1.0 + critical / self.reference_batch) / slowdown
            return float(peak * ramp * decay_factor * gain)
        reference_batch = self.reference_batch or batch_update  # kind = "none" has none
        scale = (batch_update / reference_batch) ** _EXPONENT[self.kind]
        return float(self.base * scale * ramp * decay_factor * gain)

    def decay_at(self, samples_seen: int, total_samples: int, samples_per_epoch: int) -> float:
        """Return the schedule's factor on the learning rate, without the warm-up. Pure.

        The arguments are those of `lr_at`.
        """
        if self.schedule in ("cosine", "onecycle"):
            warmup = self._warmup_length(total_samples, samples_per_epoch)
            rest = max(total_samples - warmup, 1)
            done = min(max((samples_seen - warmup) / rest, 0.0), 1.0)
            half_wave = (1.0 + math.cos(math.pi * done)) / 2.0
            return self.final_fraction + (1.0 - self.final_fraction) * half_wave
        if self.schedule == "wsd":
            decay = self.decay_fraction * total_samples
            left = min(max((total_samples - samples_seen) / decay, 0.0), 1.0)
            return self.final_fraction + (1.0 - self.final_fraction) * left
        if self.schedule == "step":
            passed = sum(samples_seen >= epoch * samples_per_epoch for epoch in self.milestones)
            return self.gamma**passed
        if ":" in self.schedule:  # "package.module:function"
            epoch = samples_seen / samples_per_epoch
            epochs = total_samples / samples_per_epoch
            return call_custom_lr_schedule(self.schedule, epoch, epochs)
        return 1.0

    def _warmup_length(self, total_samples: int, samples_per_epoch: int) -> float:
        """Return the number of samples in the warm-up; 0 if there is none."""
        if self.warmup_samples:
            return self.warmup_samples
        if self.warmup_epochs:
            return self.warmup_epochs * samples_per_epoch
        if self.schedule == "onecycle":
            return _ONECYCLE_WARMUP * total_samples
        return 0.0
