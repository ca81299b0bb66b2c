"""The request and result of `hpctrain calibrate`, and its calibration.json.

See docs/methods/research.md.
"""

from __future__ import annotations

import json
import math
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal

import numpy as np

from hpctrain.errors import UsageError
from hpctrain.noise.noise_formatting import format_noise_estimate
from hpctrain.noise.noise_scale_estimate import NoiseEstimate
from hpctrain.runs.checkpoint.atomic_io import write_atomic
from hpctrain.runs.file_formats import FORMATS
from hpctrain.runs.run_folder import make_write_error

RESULT_FILE = "calibration.json"
"""Name of the result file in the run folder."""

LrScaling = Literal["linear", "sqrt", "adascale", "none"]
_MIN_DEFAULT_BLOCKS = 8


@dataclass(frozen=True)
class LossTolerance:
    """The margin by which a larger batch's loss may exceed the loss at the original batch size."""

    value: float
    relative: bool = False
    """True if `value` is a fraction of the baseline loss, False if it is absolute."""

    @classmethod
    def parse(cls, text: str) -> LossTolerance:
        """Parse an absolute (`0.01`) or relative (`1%`) loss tolerance.

        Raises:
            UsageError: The text is neither, or is not positive.
        """
        try:
            value = float(text.removesuffix("%"))
        except ValueError:
            value = math.nan
        if not 0.0 < value < math.inf:
            raise UsageError(
                f"--tolerance {text}: give the allowed increase of the loss as a number above 0, "
                "as in 0.01, or as a percentage, as in 1%"
            )
        return cls(value / 100.0, relative=True) if text.endswith("%") else cls(value)

    def accepts_loss(self, loss: float, baseline: float) -> bool:
        """Return True if `loss` is finite and within the tolerance of the baseline."""
        margin = self.value * abs(baseline) if self.relative else self.value
        return math.isfinite(loss) and loss <= baseline + margin

    def __str__(self) -> str:
        return f"{100.0 * self.value:g}%" if self.relative else f"{self.value:g}"


@dataclass(frozen=True)
class CriticalBatchOptions:
    """The options of the search for the critical batch size, the largest that trains as well.

    The search trains briefly from a checkpoint with multiples of the batch size; each such trial is
    called a branch.

    Raises:
        UsageError: a value is out of bounds.
    """

    max_multiple: int = 16
    """The largest multiple of the run's batch, a power of two."""
    samples: int | None = None
    """Samples per branch; None: half an epoch, and at least 8 steps of the largest batch."""
    lr: LrScaling | None = None
    """Learning-rate scaling rule; None: linear for SGD, sqrt for AdamW."""
    tolerance: LossTolerance = LossTolerance(0.01)

    def __post_init__(self) -> None:
        is_power_of_two = self.max_multiple.bit_count() == 1
        if self.max_multiple < 2 or not is_power_of_two:
            raise UsageError(f"--most {self.max_multiple}: give a power of two, 2 or more")
        if self.samples is not None and self.samples < 1:
            raise UsageError(f"--samples {self.samples}: give the samples per trial, 1 or more")

    @property
    def batch_multiples(self) -> list[int]:
        """The batch size multiples to try: 1, 2, 4, ... up to `max_multiple`."""
        return [2**power for power in range(self.max_multiple.bit_length())]

    def samples_per_trial(self, batch: int, samples_per_epoch: int, left: float) -> int:
        """Return how many samples to train on at each batch size that is tried. Pure.

        Unless given explicitly, this is a whole number of blocks of the largest batch size.

        Args:
            batch: The run's global batch size.
            samples_per_epoch: The size of the training set.
            left: Samples until the learning-rate schedule ends; inf if it does not.

        Raises:
            UsageError: The number is below two blocks, or above `left`.
        """
        block = self.max_multiple * batch
        up_to = f"trials with batches of up to {self.max_multiple} x {batch} samples"
        if left < 2 * block:
            raise UsageError(
                f"the schedule of [lr] ends {left:.0f} samples after this checkpoint, and {up_to} "
                f"need {2 * block}; lower --most, or take an earlier checkpoint"
            )
        if self.samples is None:
            blocks = max(math.ceil(samples_per_epoch / 2 / block), _MIN_DEFAULT_BLOCKS)
            return int(min(blocks, left // block)) * block
        if not 2 * block <= self.samples <= left:
            end = ""
            if left < math.inf:
                end = f", and at most {left:.0f}: there the schedule of [lr] ends"
            raise UsageError(f"--samples {self.samples}: {up_to} need at least {2 * block}{end}")
        return self.samples


@dataclass(frozen=True)
class BatchTrialResult:
    """The losses of one trial in the search for the critical batch size.

    A trial is a short training from a checkpoint at one batch size.
    """

    batch_global: int
    lr: float
    """Learning rate of the branch's first step."""
    losses: list[float]
    """Mean training loss of each step, before its update; not written to calibration.json."""
    block_losses: list[float]
    """Mean training loss of each block of samples; all branches use the same blocks."""
    loss: float
    """Exponential average of the block losses; inf if a loss or gradient was inf or NaN."""
    held_out_loss: float | None
    """Validation loss at the end of the branch; None if it diverged."""

    def format_table_row(self, baseline: BatchTrialResult) -> str:
        """Format this trial's batch size, learning rate, steps and losses as a table row.

        The row also shows by how much the loss exceeds that of `baseline`, the trial at the
        original batch size.
        """
        excess = "" if self is baseline else f"{self.loss - baseline.loss:+.4f}"
        held_out = "" if self.held_out_loss is None else f"{self.held_out_loss:.4f}"
        numbers = f"{self.batch_global:>9} {self.lr:>9.4g} {len(self.losses):>7}"
        return f"{numbers} {self.loss:>9.4f} {excess:>9} {held_out:>9}".rstrip()


# The column "more" is the amount by which a trial's loss exceeds that of the first trial.
TABLE_HEADER = f"{'batch':>9} {'lr':>9} {'steps':>7} {'loss':>9} {'more':>9} {'val loss':>9}"


@dataclass(frozen=True)
class CriticalBatchResult:
    """The result of the search for the largest batch size that trains as well as the original.

    It is identical on all ranks.
    """

    run: str
    step: int
    """The step of the checkpoint from which all branches start."""
    ranks: int
    samples: int
    """Number of samples that each branch trained on."""
    lr: LrScaling
    tolerance: str
    branches: list[BatchTrialResult]
    """The branches, with doubling batch sizes; the last may exceed the tolerance."""
    too_large: int | None
    """The first batch size that exceeded the tolerance; None if none did."""
    noise: NoiseEstimate | None
    """Gradient noise estimate at the end of the first branch; None if it is not measured."""

    @property
    def critical_batch(self) -> int:
        """The largest batch size tried that still trains about as well as the original one.

        Its loss, and that of every smaller one, stayed within the tolerance.
        """
        within = [b.batch_global for b in self.branches if b.batch_global != self.too_large]
        return within[-1]

    @property
    def bound(self) -> Literal["found", "at least", "less than twice"]:
        """Whether the critical batch size was found, or is only bounded from below or above.

        It is "at least" if even the largest batch size tried was fine, and "less than twice" if the
        first doubling was already too large.
        """
        if self.too_large is None:
            return "at least"
        first_doubling_failed = len(self.branches) == 2
        return "less than twice" if first_doubling_failed else "found"

    @property
    def noise_scale_factor(self) -> float | None:
        """The critical batch size divided by the gradient noise scale; None if that is unknown.

        The noise scale is B_S - 1, where B_S is the gradient diversity. The ratio is only a bound
        if `critical_batch` is.
        """
        if self.noise is None or not self.noise.resolved:
            return None
        return self.critical_batch / (self.noise.b_s - 1.0)

    def to_json(self) -> str:
        """Serialize the result as JSON, with null for inf and NaN."""
        content = {"format": FORMATS[RESULT_FILE], **asdict(self)}
        for branch in content["branches"]:
            branch["steps"] = len(branch.pop("losses"))
        for name in ("critical_batch", "bound", "noise_scale_factor"):
            content[name] = getattr(self, name)
        finite = json.loads(json.dumps(content), parse_constant=lambda _: None)  # inf and NaN
        return json.dumps(finite, indent=1, allow_nan=False) + "\n"

    def write(self, folder: Path) -> None:
        """Write the result to calibration.json in a run folder.

        Raises:
            WriteError: it cannot be written.
        """
        try:
            write_atomic(folder / RESULT_FILE, self.to_json().encode())
        except OSError as error:
            raise make_write_error(folder / RESULT_FILE, error) from None

    def format_summary(self) -> list[str]:
        """Return the lines of text that report the measured critical batch size.

        If gradient noise was measured, they suggest a value for the setting
        `batch.noise_scale_factor`.
        """
        critical = self.critical_batch
        headline = {
            "found": f"critical  {critical} samples; {self.too_large} is too large",
            "at least": f"critical  at least {critical} samples; raise --most to see where it ends",
            "less than twice": f"critical  less than {self.too_large} samples",
        }[self.bound]
        if self.noise is None:
            hint = "measured  B_S is not known; with --set batch.measure=on it is measured"
            return [headline, hint]
        lines = [headline, f"measured  {format_noise_estimate(self.noise)}"]
        if self.noise_scale_factor is not None:
            note = {"found": "", "at least": "  # or more", "less than twice": "  # or less"}
            factor = f"{self.noise_scale_factor:.3g}{note[self.bound]}"
            lines.append(f"config    batch.noise_scale_factor = {factor}")
        return lines


def mean_loss_per_sample_block(
    loss_T: np.ndarray, samples_T: np.ndarray, block: int
) -> list[float]:
    """Average per-step losses over consecutive blocks of equally many samples. Pure.

    This makes loss curves of different batch sizes comparable. Returns [] if there are no steps.

    Args:
        loss_T: Sum of the losses of each step's samples.
        samples_T: Samples of each step; a step that spans two blocks is shared out by samples.
        block: Samples of a block; the last one may be shorter.
    """
    # Interpolate the running total of the loss at the blocks' edges, and take its differences.
    total_samples = np.concatenate([[0.0], np.cumsum(samples_T)])
    total_loss = np.concatenate([[0.0], np.cumsum(loss_T)])
    n_samples = total_samples[-1]
    edges = np.append(np.arange(0.0, n_samples, block), n_samples)
    at_edges = np.interp(edges, total_samples, total_loss)
    means: list[float] = (np.diff(at_edges) / np.diff(edges)).tolist()
    return means


def exponential_moving_average(means: list[float]) -> float:
    """Return the exponential moving average (weight 1/2) of the values. Pure."""
    average = means[0]
    for mean in means[1:]:
        average = (average + mean) / 2.0
    return average
