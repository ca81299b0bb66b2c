"""Check that the gradient applied on N ranks equals one process's gradient of all samples."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from torch import Tensor

from hpctrain.doctor.finding import Finding
from hpctrain.verify.diagnoses import fault
from hpctrain.verify.fingerprint import length, unequal
from hpctrain.verify.trace import Step, Trace

_ROOM = 10.0
"""A difference counts as a fault if it exceeds the rounding error by this factor."""
_NOT_WHOLE = (
    "; not compared with one process that has all samples, which draws other random numbers or "
    "computes another loss"
)
Gradient = Sequence[Tensor]


@dataclass(frozen=True)
class Runs:
    """The traces of one script: its distributed run, and its single-process replays."""

    ranks: list[Trace]
    parts: list[Trace]
    """One replay per rank, on that rank's samples; empty if one process accumulates N times more.
    """
    shaken: Trace
    """Rank 0's replay with the last bit of the parameters changed, to measure rounding errors."""
    whole: Trace
    """The replay on the samples of all ranks: as one batch, or as successive micro-batches."""

    @cached_property
    def alone(self) -> Trace | None:
        """The first single-process replay that made all updates without an error, if any."""
        usable = (trace for trace in (*self.parts, self.whole) if not trace.error)
        return next(
            (trace for trace in usable if len(trace.steps) >= len(self.ranks[0].steps)), None
        )

    @cached_property
    def noise(self) -> list[list[float]]:
        """The norm of the rounding error of each parameter's gradient, for each update."""
        pairs = zip(self.parts[0].steps if self.parts else (), self.shaken.steps, strict=False)
        return [
            [length([a - b]) for a, b in zip(step.gradient, other.gradient, strict=True)]
            for step, other in pairs
        ]

    def off(self, actual: Gradient, other: Gradient, factor: float = 1.0) -> list[int]:
        """Return the indices of the parameters whose gradients differ by more than rounding."""
        errors = [row for row in self.noise if len(row) == len(actual)]
        eps, total_norm = self.ranks[0].eps, max(length(actual), factor * length(other))
        return [
            index
            for index, (a, b) in enumerate(zip(actual, other, strict=True))
            if length([a - factor * b])
            > _ROOM * max((row[index] for row in errors), default=0.0)
            + _ROOM * eps * (_ROOM * max(length([a]), factor * length([b])) + total_norm)
        ]


def gradient(runs: Runs, steps: Sequence[Step]) -> Finding:
    """Compare the ranks' gradient of one update with the single-process replays. Local.

    The per-rank replays reproduce random masks and per-rank batch normalization. The full-batch
    replay gives the right gradient for a loss that is not a mean over samples.
    """
    step, ranks, first = steps[0], len(steps), runs.ranks[0]
    if mismatched := unequal([s.gradient for s in steps], first.eps):
        return _apart(runs, steps, mismatched)
    full = _usable(runs.whole, runs.ranks, step.number, in_turn=not runs.parts)
    if full and not runs.off(step.gradient, full):
        return Finding("gradient", "ok", "that of one process with the samples of all ranks")
    parts = [
        _usable(part, [rank], step.number)
        for part, rank in zip(runs.parts, runs.ranks, strict=False)
    ]
    per_rank = [part for part in parts if part]
    uses_rng = any(before != after for piece in step.draws for before, after in piece)
    exact = full if not runs.parts or not (uses_rng or first.normalises) else None
    finding = None
    if len(per_rank) == ranks and not (first.synced and uses_rng):
        finding = _of_parts(runs, steps, per_rank, full, exact)
    if finding is None and exact:
        factor = _factor(step.gradient, exact)
        scaled = not runs.off(step.gradient, exact, factor)
        finding = _scaled(step, factor, exact) if scaled else _wrong(runs, step, exact)
    if finding is None and len(per_rank) == ranks and not first.synced:
        finding = _wrong(runs, step, _mean(per_rank, _weights(runs, steps)))
    if finding is None:
        errors = (trace.error for trace in (*runs.parts, runs.whole) if trace.error)
        reason = next(
            errors, "its data come neither from a DataLoader nor from numbers that it seeds"
        )
        reason = (
            "batch normalisation over all ranks and random masks at once"
            if first.synced
            else reason
        )
        finding = Finding("followed", "warning", f"the gradient cannot be repeated: {reason}")
    return finding


def _of_parts(
    runs: Runs,
    steps: Sequence[Step],
    per_rank: Sequence[Gradient],
    full: Gradient | None,
    exact: Gradient | None,
) -> Finding | None:
    """Compare the applied gradient with the weighted mean of the per-rank replays' gradients."""
    step, ranks, weights = steps[0], len(per_rank), _weights(runs, steps)
    actual, mean = step.gradient, _mean(per_rank, weights)
    grows = full is not None and length(full) > ranks**0.5 * length(mean)
    factor = _factor(actual, mean) if runs.off(actual, mean) else 1.0
    if not runs.off(actual, mean, factor):
        if abs(factor - ranks) < 0.01 and (grows or step.sums):
            return Finding("gradient", "note", f"the sum of the ranks' own gradients{_NOT_WHOLE}")
        if abs(factor - 1) > 0.01:
            return _scaled(step, factor, mean)
        if step.sums and (grows or full is None):
            return fault("sum", step, ranks=length(actual), alone=ranks * length(actual))
        if exact and runs.off(exact, actual, ranks):
            return fault("pairs", step, ranks=length(actual), alone=length(exact))
        if grows:
            text = "the mean over all samples, if the loss is divided by the batch size of a rank"
            return Finding("gradient", "note", text)
        if runs.ranks[0].normalises:
            return Finding(
                "gradient",
                "note",
                "the mean over all samples, but batch normalisation sees those of each rank alone, "
                "and a checkpoint has the statistics of rank 0's",
                "nn.SyncBatchNorm.convert_sync_batchnorm(model), where ranks have few samples",
            )
        return Finding("gradient", "note", f"the mean of the ranks' own gradients{_NOT_WHOLE}")
    if len({*weights}) > 1 and not runs.off(actual, _mean(per_rank, [1.0] * ranks)):
        index = runs.off(actual, mean)[0]
        norm, ref = length([actual[index]]), length([mean[index]])
        return fault(
            "targets", step, targets=weights, name=step.names[index], ranks=norm, alone=ref
        )
    return None


def _usable(
    trace: Trace, ranks: Sequence[Trace], number: int, *, in_turn: bool = False
) -> Gradient | None:
    """Return a replay's gradient at an update, or None unless it saw these ranks' data."""
    if trace.error or len(trace.steps) <= number:
        return None
    grads, counted = trace.steps[number].gradient, trace.steps[number].counted
    counts = [rank.steps[number].counted for rank in ranks]
    if min(abs(counted - n) for n in (sum(counts), counts[0])) > 1e-3 * counted:
        return None  # matches neither the ranks' total nor one rank's (contrastive losses)
    if not trace.replaced:
        return grads
    ratios = [
        once / (several or 1.0)
        for alone, *steps in zip(trace.steps, *(rank.steps for rank in ranks), strict=False)
        for once, several in zip(alone.losses, _losses(steps, in_turn), strict=False)
    ]
    return grads if max(ratios) - min(ratios) <= 1e-3 * abs(max(ratios)) else None


def _losses(steps: Sequence[Step], in_turn: bool) -> list[float]:
    """Return the ranks' micro-batch losses as a replay would see them, up to a fixed factor."""
    if in_turn:
        return [loss for step in steps for loss in step.losses]
    return [
        sum(losses) / len(losses) for losses in zip(*(step.losses for step in steps), strict=False)
    ]


def _weights(runs: Runs, steps: Sequence[Step]) -> list[float]:
    """Return each rank's weight in the mean: its loss divisor, target count or sample count."""
    divisors = [part.steps[steps[0].number].divisors for part in runs.parts]
    counts = [same for same in zip(*divisors, strict=False) if len({*same}) > 1 and min(same) > 0]
    if counts and not steps[0].sums:
        return [sum(of_rank) for of_rank in zip(*counts, strict=True)]
    return [1.0 if step.sums else step.counted or float(step.rows) for step in steps]


def _mean(per_rank: Sequence[Gradient], weights: Sequence[float]) -> Gradient:
    total = sum(weights)
    return [
        sum(
            (weight / total * grad for weight, grad in zip(weights, grads, strict=True)),
            grads[0] * 0,
        )
        for grads in zip(*per_rank, strict=True)
    ]


def _factor(actual: Gradient, other: Gradient) -> float:
    """Return the factor that scales `other` closest to `actual`, by least squares."""
    products = [float((a * b).sum()) for a, b in zip(actual, other, strict=True)]
    return sum(products) / (length(other) ** 2 or 1.0)


def _apart(runs: Runs, steps: Sequence[Step], mismatched: list[int]) -> Finding:
    """Return the fault for ranks that hold different gradients before the optimizer step."""
    first, other = steps[0].gradient, steps[1].gradient
    if not runs.off(other, first, factor := _factor(other, first)) and abs(factor - 1) > 0.01:
        return fault("scaled apart", steps[0], factor=factor)
    names = steps[0].names
    norms = [length([step.gradient[mismatched[0]]]) for step in steps]
    missing = [names[index] for index in mismatched]
    return fault(
        "apart", steps[0], name=missing[0], number=len(mismatched), all=len(names), ranks=norms,
        missing=missing,
    )  # fmt: skip


def _scaled(step: Step, factor: float, other: Gradient) -> Finding:
    return fault("scaled", step, factor=factor, ranks=length(step.gradient), alone=length(other))


def _wrong(runs: Runs, step: Step, other: Gradient) -> Finding:
    """Return the finding for a gradient mismatch that has no known cause."""
    if runs.ranks[0].lossy:
        text = "not compared: the ranks send it with fewer bits, or not whole"
        return Finding("gradient", "note", text)
    mismatched = runs.off(step.gradient, other)
    norm, ref = length([step.gradient[mismatched[0]]]), length([other[mismatched[0]]])
    name, number = step.names[mismatched[0]], len(mismatched)
    return fault(
        "gradient", step, name=name, number=number, all=len(step.names), ranks=norm, alone=ref
    )
