"""Check that the gradient applied on N ranks equals one process's gradient of all samples."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from torch import Tensor

from hpctrain.doctor.finding import Finding
from hpctrain.verify.diagnoses import report_fault
from hpctrain.verify.fingerprint import total_norm as length
from hpctrain.verify.fingerprint import unequal_indices
from hpctrain.verify.trace import StepRecord, Trace

_TOLERANCE_FACTOR = 10.0
"""A difference counts as a fault if it exceeds the rounding error by this factor."""
_NO_FULL_BATCH_NOTE = (
    "; not compared with one process that has all samples, which draws other random numbers or "
    "computes another loss"
)
Gradient = Sequence[Tensor]


@dataclass(frozen=True)
class TraceSet:
    """The traces of one script: its distributed run, and its single-process replays."""

    ranks: list[Trace]
    per_rank_replays: list[Trace]
    """One replay per rank, on that rank's samples; empty if one process accumulates N times more.
    """
    perturbed_replay: Trace
    """Rank 0's replay with the last bit of the parameters changed, to measure rounding errors."""
    full_batch_replay: Trace
    """The replay on the samples of all ranks: as one batch, or as successive micro-batches."""

    @cached_property
    def completed_replay(self) -> Trace | None:
        """The first single-process replay that made all updates without an error, if any."""
        usable = (
            trace for trace in (*self.per_rank_replays, self.full_batch_replay) if not trace.error
        )
        return next(
            (trace for trace in usable if len(trace.steps) >= len(self.ranks[0].steps)), None
        )

    @cached_property
    def rounding_errors(self) -> list[list[float]]:
        """The norm of the rounding error of each parameter's gradient, for each update."""
        pairs = zip(
            self.per_rank_replays[0].steps if self.per_rank_replays else (),
            self.perturbed_replay.steps,
            strict=False,
        )
        return [
            [length([a - b]) for a, b in zip(step.gradient, other.gradient, strict=True)]
            for step, other in pairs
        ]

    def mismatched_indices(
        self, actual: Gradient, other: Gradient, factor: float = 1.0
    ) -> list[int]:
        """Return the indices of the parameters whose gradients differ by more than rounding."""
        errors = [row for row in self.rounding_errors if len(row) == len(actual)]
        eps, total_norm = self.ranks[0].eps, max(length(actual), factor * length(other))
        return [
            index
            for index, (a, b) in enumerate(zip(actual, other, strict=True))
            if length([a - factor * b])
            > _TOLERANCE_FACTOR * max((row[index] for row in errors), default=0.0)
            + _TOLERANCE_FACTOR
            * eps
            * (_TOLERANCE_FACTOR * max(length([a]), factor * length([b])) + total_norm)
        ]


def check_gradient(runs: TraceSet, steps: Sequence[StepRecord]) -> Finding:
    """Compare the ranks' gradient of one update with the single-process replays. Local.

    The per-rank replays reproduce random masks and per-rank batch normalization. The full-batch
    replay gives the right gradient for a loss that is not a mean over samples.
    """
    step, ranks, first = steps[0], len(steps), runs.ranks[0]
    if mismatched := unequal_indices([s.gradient for s in steps], first.eps):
        return _report_unequal_gradients(runs, steps, mismatched)
    full = _replayed_gradient(
        runs.full_batch_replay, runs.ranks, step.number, in_turn=not runs.per_rank_replays
    )
    if full and not runs.mismatched_indices(step.gradient, full):
        return Finding("gradient", "ok", "that of one process with the samples of all ranks")
    parts = [
        _replayed_gradient(part, [rank], step.number)
        for part, rank in zip(runs.per_rank_replays, runs.ranks, strict=False)
    ]
    per_rank = [part for part in parts if part]
    uses_rng = any(before != after for piece in step.rng_hashes for before, after in piece)
    exact = full if not runs.per_rank_replays or not (uses_rng or first.has_batch_norm) else None
    finding = None
    if len(per_rank) == ranks and not (first.has_sync_batch_norm and uses_rng):
        finding = _compare_with_per_rank_mean(runs, steps, per_rank, full, exact)
    if finding is None and exact:
        factor = _least_squares_scale(step.gradient, exact)
        scaled = not runs.mismatched_indices(step.gradient, exact, factor)
        finding = (
            _report_scaled_gradient(step, factor, exact)
            if scaled
            else _report_unexplained_mismatch(runs, step, exact)
        )
    if finding is None and len(per_rank) == ranks and not first.has_sync_batch_norm:
        finding = _report_unexplained_mismatch(
            runs, step, _weighted_mean_gradient(per_rank, _rank_loss_weights(runs, steps))
        )
    if finding is None:
        errors = (
            trace.error for trace in (*runs.per_rank_replays, runs.full_batch_replay) if trace.error
        )
        reason = next(
            errors, "its data come neither from a DataLoader nor from numbers that it seeds"
        )
        reason = (
            "batch normalisation over all ranks and random masks at once"
            if first.has_sync_batch_norm
            else reason
        )
        finding = Finding("followed", "warning", f"the gradient cannot be repeated: {reason}")
    return finding


def _compare_with_per_rank_mean(
    runs: TraceSet,
    steps: Sequence[StepRecord],
    per_rank: Sequence[Gradient],
    full: Gradient | None,
    exact: Gradient | None,
) -> Finding | None:
    """Compare the applied gradient with the weighted mean of the per-rank replays' gradients."""
    step, ranks, weights = steps[0], len(per_rank), _rank_loss_weights(runs, steps)
    actual, mean = step.gradient, _weighted_mean_gradient(per_rank, weights)
    grows = full is not None and length(full) > ranks**0.5 * length(mean)
    factor = _least_squares_scale(actual, mean) if runs.mismatched_indices(actual, mean) else 1.0
    if not runs.mismatched_indices(actual, mean, factor):
        if abs(factor - ranks) < 0.01 and (grows or step.loss_is_sum):
            return Finding(
                "gradient", "note", f"the sum of the ranks' own gradients{_NO_FULL_BATCH_NOTE}"
            )
        if abs(factor - 1) > 0.01:
            return _report_scaled_gradient(step, factor, mean)
        if step.loss_is_sum and (grows or full is None):
            return report_fault("sum", step, ranks=length(actual), alone=ranks * length(actual))
        if exact and runs.mismatched_indices(exact, actual, ranks):
            return report_fault("pairs", step, ranks=length(actual), alone=length(exact))
        if grows:
            text = "the mean over all samples, if the loss is divided by the batch size of a rank"
            return Finding("gradient", "note", text)
        if runs.ranks[0].has_batch_norm:
            return Finding(
                "gradient",
                "note",
                "the mean over all samples, but batch normalisation sees those of each rank alone, "
                "and a checkpoint has the statistics of rank 0's",
                "nn.SyncBatchNorm.convert_sync_batchnorm(model), where ranks have few samples",
            )
        return Finding(
            "gradient", "note", f"the mean of the ranks' own gradients{_NO_FULL_BATCH_NOTE}"
        )
    if len({*weights}) > 1 and not runs.mismatched_indices(
        actual, _weighted_mean_gradient(per_rank, [1.0] * ranks)
    ):
        index = runs.mismatched_indices(actual, mean)[0]
        norm, ref = length([actual[index]]), length([mean[index]])
        return report_fault(
            "targets", step, targets=weights, name=step.names[index], ranks=norm, alone=ref
        )
    return None


def _replayed_gradient(
    trace: Trace, ranks: Sequence[Trace], number: int, *, in_turn: bool = False
) -> Gradient | None:
    """Return a replay's gradient at an update, or None unless it saw these ranks' data."""
    if trace.error or len(trace.steps) <= number:
        return None
    grads, counted = trace.steps[number].gradient, trace.steps[number].n_targets
    counts = [rank.steps[number].n_targets for rank in ranks]
    if min(abs(counted - n) for n in (sum(counts), counts[0])) > 1e-3 * counted:
        return None  # matches neither the ranks' total nor one rank's (contrastive losses)
    if not trace.n_replaced_inputs:
        return grads
    ratios = [
        once / (several or 1.0)
        for alone, *steps in zip(trace.steps, *(rank.steps for rank in ranks), strict=False)
        for once, several in zip(alone.losses, _combine_rank_losses(steps, in_turn), strict=False)
    ]
    return grads if max(ratios) - min(ratios) <= 1e-3 * abs(max(ratios)) else None


def _combine_rank_losses(steps: Sequence[StepRecord], in_turn: bool) -> list[float]:
    """Return the ranks' micro-batch losses as a replay would see them, up to a fixed factor."""
    if in_turn:
        return [loss for step in steps for loss in step.losses]
    return [
        sum(losses) / len(losses) for losses in zip(*(step.losses for step in steps), strict=False)
    ]


def _rank_loss_weights(runs: TraceSet, steps: Sequence[StepRecord]) -> list[float]:
    """Return each rank's weight in the mean: its loss divisor, target count or sample count."""
    divisors = [part.steps[steps[0].number].divisors for part in runs.per_rank_replays]
    counts = [same for same in zip(*divisors, strict=False) if len({*same}) > 1 and min(same) > 0]
    if counts and not steps[0].loss_is_sum:
        return [sum(of_rank) for of_rank in zip(*counts, strict=True)]
    return [1.0 if step.loss_is_sum else step.n_targets or float(step.n_rows) for step in steps]


def _weighted_mean_gradient(per_rank: Sequence[Gradient], weights: Sequence[float]) -> Gradient:
    total = sum(weights)
    return [
        sum(
            (weight / total * grad for weight, grad in zip(weights, grads, strict=True)),
            grads[0] * 0,
        )
        for grads in zip(*per_rank, strict=True)
    ]


def _least_squares_scale(actual: Gradient, other: Gradient) -> float:
    """Return the factor that scales `other` closest to `actual`, by least squares."""
    products = [float((a * b).sum()) for a, b in zip(actual, other, strict=True)]
    return sum(products) / (length(other) ** 2 or 1.0)


def _report_unequal_gradients(
    runs: TraceSet, steps: Sequence[StepRecord], mismatched: list[int]
) -> Finding:
    """Return the fault for ranks that hold different gradients before the optimizer step."""
    first, other = steps[0].gradient, steps[1].gradient
    if (
        not runs.mismatched_indices(other, first, factor := _least_squares_scale(other, first))
        and abs(factor - 1) > 0.01
    ):
        return report_fault("scaled apart", steps[0], factor=factor)
    names = steps[0].names
    norms = [length([step.gradient[mismatched[0]]]) for step in steps]
    missing = [names[index] for index in mismatched]
    return report_fault(
        "apart", steps[0], name=missing[0], number=len(mismatched), all=len(names), ranks=norms,
        missing=missing,
    )  # fmt: skip


def _report_scaled_gradient(step: StepRecord, factor: float, other: Gradient) -> Finding:
    return report_fault(
        "scaled", step, factor=factor, ranks=length(step.gradient), alone=length(other)
    )


def _report_unexplained_mismatch(runs: TraceSet, step: StepRecord, other: Gradient) -> Finding:
    """Return the finding for a gradient mismatch that has no known cause."""
    if runs.ranks[0].lossy:
        text = "not compared: the ranks send it with fewer bits, or not whole"
        return Finding("gradient", "note", text)
    mismatched = runs.mismatched_indices(step.gradient, other)
    norm, ref = length([step.gradient[mismatched[0]]]), length([other[mismatched[0]]])
    name, number = step.names[mismatched[0]], len(mismatched)
    return report_fault(
        "gradient", step, name=name, number=number, all=len(step.names), ranks=norm, alone=ref
    )
