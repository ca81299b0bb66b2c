"""Whether the gradient that N ranks update with is that of all their samples."""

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
"""What counts as a difference: so many times what rounding does."""
_NOT_WHOLE = (
    "; not compared with one process that has all samples, which draws other random numbers or "
    "computes another loss"
)
Gradient = Sequence[Tensor]


@dataclass(frozen=True)
class Runs:
    """What was seen of a script."""

    ranks: list[Trace]
    parts: list[Trace]
    """Of one process that took each rank's samples; none where it makes more passes an update."""
    shaken: Trace
    """As the first of them, with other last bits."""
    whole: Trace
    """Of one that took all samples: at once, or where it makes more passes, in turn."""

    @cached_property
    def alone(self) -> Trace | None:
        """A repetition that came to the end."""
        usable = (one for one in (*self.parts, self.whole) if not one.error)
        return next((one for one in usable if len(one.steps) >= len(self.ranks[0].steps)), None)

    @cached_property
    def noise(self) -> list[list[float]]:
        """What rounding changes in each gradient, update by update."""
        pairs = zip(self.parts[0].steps if self.parts else (), self.shaken.steps, strict=False)
        return [
            [length([a - b]) for a, b in zip(one.gradient, other.gradient, strict=True)]
            for one, other in pairs
        ]

    def off(self, mine: Gradient, other: Gradient, factor: float = 1.0) -> list[int]:
        """Places where gradients differ by more than rounding explains."""
        known = [one for one in self.noise if len(one) == len(mine)]
        eps, all_of_it = self.ranks[0].eps, max(length(mine), factor * length(other))
        return [
            place
            for place, (a, b) in enumerate(zip(mine, other, strict=True))
            if length([a - factor * b])
            > _ROOM * max((one[place] for one in known), default=0.0)
            + _ROOM * eps * (_ROOM * max(length([a]), factor * length([b])) + all_of_it)
        ]


def gradient(runs: Runs, steps: Sequence[Step]) -> Finding:
    """Compare it with those of one process: of each rank's samples in turn, and of all at once.

    The first repeats random masks, and normalises as the ranks do. The second knows what a loss
    means that is no mean over samples. Local.
    """
    step, ranks, first = steps[0], len(steps), runs.ranks[0]
    if wrong := unequal([one.gradient for one in steps], first.eps):
        return _apart(runs, steps, wrong)
    whole = _usable(runs.whole, runs.ranks, step.number, in_turn=not runs.parts)
    if whole and not runs.off(step.gradient, whole):
        return Finding("gradient", "ok", "that of one process with the samples of all ranks")
    parts = [
        _usable(part, [rank], step.number)
        for part, rank in zip(runs.parts, runs.ranks, strict=False)
    ]
    own = [part for part in parts if part]
    drawn = any(before != after for piece in step.draws for before, after in piece)
    exact = whole if not runs.parts or not (drawn or first.normalises) else None
    found = None
    if len(own) == ranks and not (first.synced and drawn):
        found = _of_parts(runs, steps, own, whole, exact)
    if found is None and exact:
        factor = _factor(step.gradient, exact)
        scaled = not runs.off(step.gradient, exact, factor)
        found = _scaled(step, factor, exact) if scaled else _wrong(runs, step, exact)
    if found is None and len(own) == ranks and not first.synced:
        found = _wrong(runs, step, _mean(own, _weights(runs, steps)))
    if found is None:
        errors = (one.error for one in (*runs.parts, runs.whole) if one.error)
        why = next(errors, "its data come neither from a DataLoader nor from numbers that it seeds")
        why = "batch normalisation over all ranks and random masks at once" if first.synced else why
        found = Finding("followed", "warning", f"the gradient cannot be repeated: {why}")
    return found


def _of_parts(
    runs: Runs,
    steps: Sequence[Step],
    own: Sequence[Gradient],
    whole: Gradient | None,
    exact: Gradient | None,
) -> Finding | None:
    """Against the mean of the ranks' own gradients, each weighted by what its loss counts."""
    step, ranks, weights = steps[0], len(own), _weights(runs, steps)
    mine, mean = step.gradient, _mean(own, weights)
    grows = whole is not None and length(whole) > ranks**0.5 * length(mean)
    factor = _factor(mine, mean) if runs.off(mine, mean) else 1.0
    if not runs.off(mine, mean, factor):
        if abs(factor - ranks) < 0.01 and (grows or step.sums):
            return Finding("gradient", "note", f"the sum of the ranks' own gradients{_NOT_WHOLE}")
        if abs(factor - 1) > 0.01:
            return _scaled(step, factor, mean)
        if step.sums and (grows or whole is None):
            return fault("sum", step, ranks=length(mine), alone=ranks * length(mine))
        if exact and runs.off(exact, mine, ranks):
            return fault("pairs", step, ranks=length(mine), alone=length(exact))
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
    if len({*weights}) > 1 and not runs.off(mine, _mean(own, [1.0] * ranks)):
        at = runs.off(mine, mean)[0]
        here, there = length([mine[at]]), length([mean[at]])
        return fault("targets", step, targets=weights, name=step.names[at], ranks=here, alone=there)
    return None


def _usable(
    trace: Trace, ranks: Sequence[Trace], number: int, *, in_turn: bool = False
) -> Gradient | None:
    """The gradient of a repetition, where that has seen the same data as these ranks."""
    if trace.error or len(trace.steps) <= number:
        return None
    found, counted = trace.steps[number].gradient, trace.steps[number].counted
    theirs = [one.steps[number].counted for one in ranks]
    if min(abs(counted - one) for one in (sum(theirs), theirs[0])) > 1e-3 * counted:
        return None  # nor does each rank count the samples of all, as contrastive losses do
    if not trace.replaced:
        return found
    ratios = [
        once / (several or 1.0)
        for alone, *steps in zip(trace.steps, *(one.steps for one in ranks), strict=False)
        for once, several in zip(alone.losses, _losses(steps, in_turn), strict=False)
    ]
    return found if max(ratios) - min(ratios) <= 1e-3 * abs(max(ratios)) else None


def _losses(steps: Sequence[Step], in_turn: bool) -> list[float]:
    """Of the passes before an update, on all ranks; but for a factor that is always the same."""
    if in_turn:
        return [loss for step in steps for loss in step.losses]
    return [sum(some) / len(some) for some in zip(*(one.losses for one in steps), strict=False)]


def _weights(runs: Runs, steps: Sequence[Step]) -> list[float]:
    """How much each rank's loss counts: the script's own divisor, its targets or its samples."""
    divisors = [part.steps[steps[0].number].divisors for part in runs.parts]
    counts = [same for same in zip(*divisors, strict=False) if len({*same}) > 1 and min(same) > 0]
    if counts and not steps[0].sums:
        return [sum(of_rank) for of_rank in zip(*counts, strict=True)]
    return [1.0 if step.sums else step.counted or float(step.rows) for step in steps]


def _mean(own: Sequence[Gradient], weights: Sequence[float]) -> Gradient:
    whole = sum(weights)
    return [
        sum((weight / whole * one for weight, one in zip(weights, some, strict=True)), some[0] * 0)
        for some in zip(*own, strict=True)
    ]


def _factor(mine: Gradient, other: Gradient) -> float:
    """By which the other gradient is nearest to this one."""
    products = [float((a * b).sum()) for a, b in zip(mine, other, strict=True)]
    return sum(products) / (length(other) ** 2 or 1.0)


def _apart(runs: Runs, steps: Sequence[Step], wrong: list[int]) -> Finding:
    mine, other = steps[0].gradient, steps[1].gradient
    if not runs.off(other, mine, factor := _factor(other, mine)) and abs(factor - 1) > 0.01:
        return fault("scaled apart", steps[0], factor=factor)
    names = steps[0].names
    lengths = [length([step.gradient[wrong[0]]]) for step in steps]
    missing = [names[place] for place in wrong]
    return fault(
        "apart", steps[0], name=missing[0], number=len(wrong), all=len(names), ranks=lengths,
        missing=missing,
    )  # fmt: skip


def _scaled(step: Step, factor: float, other: Gradient) -> Finding:
    here, there = length(step.gradient), length(other)
    return fault("scaled", step, factor=factor, ranks=here, alone=there)


def _wrong(runs: Runs, step: Step, other: Gradient) -> Finding:
    """It is none of what is known."""
    if runs.ranks[0].lossy:
        text = "not compared: the ranks send it with fewer bits, or not whole"
        return Finding("gradient", "note", text)
    off = runs.off(step.gradient, other)
    here, there = length([step.gradient[off[0]]]), length([other[off[0]]])
    name, number = step.names[off[0]], len(off)
    return fault(
        "gradient", step, name=name, number=number, all=len(step.names), ranks=here, alone=there
    )
