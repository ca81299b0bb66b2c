"""Find the first stage of an update in which N ranks differ from a single process."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from hpctrain.doctor.finding import Finding
from hpctrain.verify.check_gradient import Runs, gradient
from hpctrain.verify.check_samples import samples
from hpctrain.verify.diagnoses import LR_CHECK, fault
from hpctrain.verify.fingerprint import length, unequal
from hpctrain.verify.trace import Step, Trace


def compare(runs: Runs, resumed: Sequence[Trace]) -> list[Finding]:
    """Return the checks that pass, followed by the first one that fails, if any. Local.

    Args:
        runs: The traces of the distributed run and of its single-process replays.
        resumed: The per-rank traces of a second launch, after the script has saved a file.
    """
    if runs.alone is None:
        errors = (trace.error for trace in (*runs.parts, runs.whole) if trace.error)
        reason = next(errors, "it makes fewer updates there")
        return [Finding("followed", "warning", f"in one process, {reason}")]
    passed: dict[str, Finding] = {}
    for reference, *steps in zip(
        runs.alone.steps, *(trace.steps for trace in runs.ranks), strict=False
    ):
        for finding in _stages(runs, steps, reference, runs.alone):
            if finding.level in ("warning", "fault"):
                return [*(f for f in passed.values() if f.check != finding.check), finding]
            if finding.check not in passed or finding.level == "note":
                passed[finding.check] = finding
    if reason := next((trace.unfinished for trace in runs.ranks if trace.unfinished), ""):
        return [*passed.values(), Finding("followed", "warning", reason)]
    return [*passed.values(), *_second_epoch(runs.ranks[0]), *_resumed(runs.ranks, resumed)]


def _second_epoch(trace: Trace) -> Iterator[Finding]:
    if sum(epoch.learnt for epoch in trace.epochs) == 1:
        yield Finding("epochs", "note", "not compared: no second pass over a loader was seen")


def _stages(runs: Runs, steps: Sequence[Step], reference: Step, trace: Trace) -> Iterator[Finding]:
    """Yield the findings of all checks of one update, from data loading to optimizer step."""
    yield samples(runs.ranks, trace, reference.number)
    yield _draws(steps)
    yield _statistics(runs, steps)
    yield _weights(runs, steps)
    yield from _clipped_early(runs, steps)
    yield gradient(runs, steps)
    yield _clipping(steps[0], reference)
    yield _step_size(steps, reference, [t.steps for t in (runs.ranks[0], trace)])
    yield _update(runs, steps[0], reference)


def _draws(steps: Sequence[Step]) -> Finding:
    """Return a fault if several ranks draw the same random numbers in the forward pass."""
    drawn = False
    for pieces in zip(*(step.draws for step in steps), strict=False):
        for generator in zip(*pieces, strict=True):  # of the host, then of the GPU
            before = [state for state, _ in generator]
            if steps[0].masked or any(state != after for state, after in generator):
                drawn = True
                if same := [rank for rank, state in enumerate(before) if before.count(state) > 1]:
                    return fault("same draws", steps[0], ranks=same)
    text = "differ between the ranks" if drawn else "none from torch's global generator"
    return Finding("random draws", "ok", text)


def _statistics(runs: Runs, steps: Sequence[Step]) -> Finding:
    """Check that the model's buffers, such as batch norm statistics, are equal on all ranks."""
    for name, buffer in steps[0].buffers.items():
        norms = [length([step.buffers.get(name, buffer)]) for step in steps]
        gaps = [length([buffer - step.buffers.get(name, buffer)]) for step in steps]
        if max(gaps) > 1e-5 * max(norms):
            if runs.ranks[0].attached:
                return Finding("statistics", "note", "of each rank until sync.join(): their mean")
            return fault("buffers", steps[0], name=name.partition(" ")[2], ranks=norms)
    return Finding("statistics", "ok", "equal on all ranks" if steps[0].buffers else "none")


def _weights(runs: Runs, steps: Sequence[Step]) -> Finding:
    if wrong := unequal([step.before for step in steps], runs.ranks[0].eps):
        norms = [length([step.before[wrong[0]]]) for step in steps]
        return fault("weights", steps[0], name=steps[0].names[wrong[0]], ranks=norms)
    return Finding("weights", "ok", "equal on all ranks")


def _clipped_early(runs: Runs, steps: Sequence[Step]) -> Iterator[Finding]:
    """Yield a fault if the ranks clip their local gradients before these are averaged."""
    eps, step = runs.ranks[0].eps, steps[0]
    between = [s.between for s in steps]
    if all(between) and unequal(between, eps):
        yield fault("clipped between", step, ranks=[length(grads) for grads in between])
    clips_local = any(step.clipped) and unequal([s.gradient for s in steps], eps)
    if clips_local and (step.averages or not unequal([s.used for s in steps], eps)):
        yield fault("clipped early", step, ranks=[length(s.gradient) for s in steps])


def _clipping(s: Step, reference: Step) -> Finding:
    """Check that the same gradient is clipped to the same result as in a single process."""
    clipped = [a or b for a, b in zip(s.clipped, reference.clipped, strict=True)]
    actual, expected = (
        [grad for grad, is_clipped in zip(step.used, clipped, strict=True) if is_clipped]
        for step in (s, reference)
    )
    apart = length([a - b for a, b in zip(actual, expected, strict=True)])
    if apart > 1e-3 * max(length(actual), length(expected)):
        return fault(
            "clipped", s, ranks=length(actual), threshold=s.threshold,
            alone=length(expected), threshold_alone=reference.threshold,
        )  # fmt: skip
    text = f"to {s.threshold:g}, as in one process" if any(clipped) else "none"
    return Finding("clipping", "ok", text)


def _step_size(steps: Sequence[Step], reference: Step, history: Sequence[list[Step]]) -> Finding:
    """Check the learning rate across ranks, and against the single-process replay.

    `history` holds all updates of rank 0, and those of the replay.
    """
    first, ranks, lrs = steps[0], len(steps), [step.lr for step in steps]
    if any(lr != first.lr for lr in lrs):
        return fault("step sizes", first, ranks=[lr[0] for lr in lrs])
    for values in zip(*(step.watched for step in steps), strict=False):
        if max(values) - min(values) > 1e-5 * max(map(abs, values)):
            return fault("plateau", first, ranks=values)
    counts = [first.schedules, reference.schedules]
    if first.number and counts[0] != counts[1] and not first.accelerated:
        return fault("schedule", first, ranks=counts[0], alone=counts[1], lr=first.lr)
    if not first.lr:
        text = "not compared: the optimizer's groups have no learning rate"
        return Finding(LR_CHECK, "note", text)
    text = ", ".join(f"{lr:g}" for lr in first.lr[:4])
    if _ratios([first], [reference]) == {1.0}:
        return Finding(LR_CHECK, "ok", text)
    if _ratios(*history) in ({float(ranks)}, {_short(ranks**0.5)}):
        text += ": that of one process, scaled with the number of ranks"
    elif len(_ratios(*history)) > 1 == len(_ratios(history[0], history[1][::ranks])) and (
        len(history[0]) <= ranks or history[0][1].lr != history[1][1].lr
    ):
        text += f": its schedule is {ranks} times as short in updates, as epochs are"
    else:
        return fault(LR_CHECK, first, ranks=first.lr, alone=reference.lr)
    return Finding(LR_CHECK, "note", text)


def _ratios(actual: Sequence[Step], other: Sequence[Step]) -> set[float]:
    """Return the distinct ratios of two runs' learning rates; {1.0} if there are none."""
    steps = zip(actual, other, strict=False)
    pairs = [pair for a, b in steps for pair in zip(a.lr, b.lr, strict=True)]
    return {_short(a / b) if b else float(a == b) for a, b in pairs} or {1.0}


def _short(number: float) -> float:
    return float(f"{number:.5g}")


def _update(runs: Runs, step: Step, reference: Step) -> Finding:
    """Check that the optimizer moves each parameter as it does in a single process."""
    for name, before, actual, expected in zip(
        step.names, step.before, step.after, reference.after, strict=True
    ):
        moved = [length([actual - before]), length([expected - before])]
        tolerance = 1e-3 * max(moved) + 10 * runs.ranks[0].eps * length([actual])
        if length([actual - expected]) > tolerance:
            return fault("update", step, name=name, ranks=moved[0], alone=moved[1])
    return Finding("update", "ok", "as in one process")


def _resumed(ranks: Sequence[Trace], resumed: Sequence[Trace]) -> Iterator[Finding]:
    """Check that a script's own checkpoint restores weights, learning rate and optimizer state."""
    if not all(t.loaded and t.steps for t in resumed):
        if error := next((t.error for t in resumed if t.loaded and t.error), ""):
            yield Finding("resume", "note", f"started again, {error}")
        return
    after, eps = ranks[0].saved.get(resumed[0].loaded, len(ranks[0].steps)), ranks[0].eps
    for trace, other in zip(ranks, resumed, strict=True):
        for expected, actual in zip(trace.steps[after:], other.steps, strict=False):
            if actual.lr != expected.lr:
                yield fault("resumed step size", actual, ranks=actual.lr, alone=expected.lr)
                return
            if actual.number:
                continue  # later updates may draw other random numbers
            if wrong := unequal([actual.before, expected.before], eps):
                norm, ref = (length([step.before[wrong[0]]]) for step in (actual, expected))
                name = actual.names[wrong[0]]
                yield fault("resumed weights", actual, name=name, ranks=norm, alone=ref)
                return
            if len(actual.state) != len(expected.state) or unequal(
                [actual.state, expected.state], eps
            ):
                yield fault("resumed state", actual)
                return
    if after < len(ranks[0].steps):
        yield Finding("resume", "ok", "started again, it goes on as without the stop")
    else:
        yield Finding("resume", "note", "not compared: no update has followed its last save")
