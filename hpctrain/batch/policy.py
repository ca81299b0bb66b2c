"""The `BatchPolicy` interface, with its inputs (identical on all ranks) and its decision."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from hpctrain.noise.noise_scale_estimate import GroupSums, NoiseEstimate
from hpctrain.state import Stateful

DecisionFacts = dict[str, float | bool | str | None]
"""The values behind a batch size decision, by name; None if unknown."""


@dataclass(frozen=True)
class StepTimes:
    """Linear model of the step time in seconds: t(B) = fixed_s + per_sample_s * B."""

    fixed_s: float
    """Seconds per step that do not depend on the batch size: gradient exchange and optimizer step.
    """
    per_sample_s: float
    """Seconds that one more sample in the global batch adds to a step."""
    from_one_size: bool = False
    """True if only one batch size was timed. The fixed overhead of the forward and backward passes
    is then counted as cost per sample.
    """

    @property
    def b_half(self) -> float:
        """The batch size at which the fixed cost is half of the step time."""
        return self.fixed_s / self.per_sample_s


LOSS_HISTORY_LENGTH = 64
"""Number of recent training losses that a batch size policy receives."""


@dataclass(frozen=True)
class PolicyInputs:
    """The inputs of a batch size policy: training progress and the latest measurements."""

    step: int
    samples: int
    epoch: float
    """Fractional number of epochs completed."""
    samples_per_epoch: int
    ranks: int
    noise: NoiseEstimate | None = None
    """Gradient noise estimate; None before the first measured step or if noise is not measured."""
    latest: GroupSums | None = None
    """Gradient statistics of the last measured step alone, without averaging over steps."""
    times: StepTimes | None = None
    """Fitted model of the step time; None until enough steps have been timed."""
    epoch_diversity: float | None = None
    """Gradient diversity n * Delta of the last full epoch, by DiveBatch's estimator or exactly at
    the epoch's end. Set only if the policy requires it.
    """
    losses: Sequence[tuple[int, float]] = ()
    """The last `LOSS_HISTORY_LENGTH` all-reduced (step, mean training loss) pairs, oldest first."""
    splits: bool = False
    """True if a single rank splits some batches into two micro-batches to measure the noise."""
    lr_decay: float = 1.0
    """The factor of `lr.schedule` at this step, without the warm-up. Set only if the policy's
    section declares `follows_schedule`.
    """

    @property
    def resolved(self) -> bool:
        """True if the measurements are good enough to choose a batch size from.

        That requires known step times, and a mean gradient that is distinguishable from its noise.
        """
        return self.times is not None and self.noise is not None and self.noise.resolved


Seen = PolicyInputs
"""An alias of `PolicyInputs`, which users' policies may import."""


@dataclass(frozen=True)
class Decision:
    """A batch size policy's output: the next step's global batch size and learning rate factor."""

    batch_global: int
    gain: float = 1.0
    """Factor applied to the learning rate, in addition to the [lr] scaling rule."""
    reason: str = ""
    """Human-readable explanation of the decision; "" if no change was considered."""
    facts: DecisionFacts = field(default_factory=dict)
    """The values behind the decision, written to batch_plan.jsonl."""


class BatchPolicy(Stateful, Protocol):
    """Interface of a policy that chooses each step's batch size, identically on all ranks."""

    def decide(self, seen: PolicyInputs) -> Decision:
        """Return the batch size and learning rate factor for the next step.

        Set the decision's `reason` whenever a change was considered, even if the batch size stays.
        """
        ...
