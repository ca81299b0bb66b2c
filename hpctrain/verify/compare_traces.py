"""Finds the first thing that N ranks do otherwise than one process, stage by stage."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from hpctrain.doctor.finding import Finding
from hpctrain.verify.check_gradient import Runs, gradient
from hpctrain.verify.check_samples import samples
from hpctrain.verify.diagnoses import fault
from hpctrain.verify.fingerprint import length, unequal
from hpctrain.verify.trace import Step, Trace


def compare(runs: Runs, again: Sequence[Trace]) -> list[Finding]:
    """What agrees, up to the first thing that does not. Local.

    Args:
        runs: The script on its ranks, and in one process.
        again: On its ranks once more, after it had saved something.
    """
    if runs.alone is None:
        errors = (one.error for one in (*runs.parts, runs.whole) if one.error)
        why = next(errors, "it makes fewer updates there")
        return [Finding("followed", "warning", f"in one process, {why}")]
    fine: dict[str, Finding] = {}
    for alone, *steps in zip(runs.alone.steps, *(one.steps for one in runs.ranks), strict=False):
        for found in _stages(runs, steps, alone, runs.alone):
            if found.level in ("warning", "fault"):
                return [*(one for one in fine.values() if one.check != found.check), found]
            if found.check not in fine or found.level == "note":
                fine[found.check] = found
    if why := next((one.unfinished for one in runs.ranks if one.unfinished), ""):
        return [*fine.values(), Finding("followed", "warning", why)]
    return [*fine.values(), *_second_epoch(runs.ranks[0]), *_resumed(runs.ranks, again)]


def _second_epoch(trace: Trace) -> Iterator[Finding]:
    if sum(one.learnt for one in trace.epochs) == 1:
        yield Finding("epochs", "note", "not compared: no second pass over a loader was seen")


def _stages(runs: Runs, steps: Sequence[Step], alone: Step, trace: Trace) -> Iterator[Finding]:
    """In the order in which an update is made."""
    yield samples(runs.ranks, trace, alone.number)
    yield _draws(steps)
    yield _statistics(runs, steps)
    yield _weights(runs, steps)
    yield from _clipped_early(runs, steps)
    yield gradient(runs, steps)
    yield _clipping(steps[0], alone)
    yield _step_size(steps, alone, [one.steps for one in (runs.ranks[0], trace)])
    yield _update(runs, steps[0], alone)


def _draws(steps: Sequence[Step]) -> Finding:
    drawn = False
    for pieces in zip(*(one.draws for one in steps), strict=False):
        for generator in zip(*pieces, strict=True):  # of the host, then of the GPU
            before = [state for state, _ in generator]
            if steps[0].masked or any(state != after for state, after in generator):
                drawn = True
                if same := [rank for rank, one in enumerate(before) if before.count(one) > 1]:
                    return fault("same draws", steps[0], ranks=same)
    text = "differ between the ranks" if drawn else "none from torch's global generator"
    return Finding("random draws", "ok", text)


def _statistics(runs: Runs, steps: Sequence[Step]) -> Finding:
    for name, buffer in steps[0].buffers.items():
        lengths = [length([step.buffers.get(name, buffer)]) for step in steps]
        others = [length([buffer - step.buffers.get(name, buffer)]) for step in steps]
        if max(others) > 1e-5 * max(lengths):
            if runs.ranks[0].attached:
                return Finding("statistics", "note", "of each rank until sync.join(): their mean")
            return fault("buffers", steps[0], name=name.partition(" ")[2], ranks=lengths)
    return Finding("statistics", "ok", "equal on all ranks" if steps[0].buffers else "none")


def _weights(runs: Runs, steps: Sequence[Step]) -> Finding:
    if wrong := unequal([step.before for step in steps], runs.ranks[0].eps):
        lengths = [length([step.before[wrong[0]]]) for step in steps]
        return fault("weights", steps[0], name=steps[0].names[wrong[0]], ranks=lengths)
    return Finding("weights", "ok", "equal on all ranks")


def _clipped_early(runs: Runs, steps: Sequence[Step]) -> Iterator[Finding]:
    """Where each rank clips what only it has."""
    eps, step = runs.ranks[0].eps, steps[0]
    between = [one.between for one in steps]
    if all(between) and unequal(between, eps):
        yield fault("clipped between", step, ranks=[length(one) for one in between])
    own = any(step.clipped) and unequal([one.gradient for one in steps], eps)
    if own and (step.averages or not unequal([one.used for one in steps], eps)):
        yield fault("clipped early", step, ranks=[length(one.gradient) for one in steps])


def _clipping(mine: Step, alone: Step) -> Finding:
    clipped = [a or b for a, b in zip(mine.clipped, alone.clipped, strict=True)]
    here, there = (
        [one for one, is_clipped in zip(step.used, clipped, strict=True) if is_clipped]
        for step in (mine, alone)
    )
    apart = length([a - b for a, b in zip(here, there, strict=True)])
    if apart > 1e-3 * max(length(here), length(there)):
        return fault(
            "clipped", mine, ranks=length(here), threshold=mine.threshold,
            alone=length(there), threshold_alone=alone.threshold,
        )  # fmt: skip
    text = f"to {mine.threshold:g}, as in one process" if any(clipped) else "none"
    return Finding("clipping", "ok", text)


def _step_size(steps: Sequence[Step], alone: Step, every: Sequence[list[Step]]) -> Finding:
    """`every`: all updates of a rank, and those of one process."""
    mine, ranks, sizes = steps[0], len(steps), [step.lr for step in steps]
    if any(one != mine.lr for one in sizes):
        return fault("step sizes", mine, ranks=[one[0] for one in sizes])
    for values in zip(*(step.watched for step in steps), strict=False):
        if max(values) - min(values) > 1e-5 * max(map(abs, values)):
            return fault("plateau", mine, ranks=values)
    often = [mine.schedules, alone.schedules]
    if mine.number and often[0] != often[1] and not mine.accelerated:
        return fault("schedule", mine, ranks=often[0], alone=often[1], lr=mine.lr)
    if not mine.lr:
        return Finding(
            "step size", "note", "not compared: the optimizer's groups have no learning rate"
        )
    text = ", ".join(f"{one:g}" for one in mine.lr[:4])
    if _ratios([mine], [alone]) == {1.0}:
        return Finding("step size", "ok", text)
    if _ratios(*every) in ({float(ranks)}, {_short(ranks**0.5)}):
        text += ": that of one process, scaled with the number of ranks"
    elif len(_ratios(*every)) > 1 == len(_ratios(every[0], every[1][::ranks])) and (
        len(every[0]) <= ranks or every[0][1].lr != every[1][1].lr
    ):
        text += f": its schedule is {ranks} times as short in updates, as epochs are"
    else:
        return fault("step size", mine, ranks=mine.lr, alone=alone.lr)
    return Finding("step size", "note", text)


def _ratios(mine: Sequence[Step], other: Sequence[Step]) -> set[float]:
    """Of step sizes; 1 where there are none."""
    pairs = [
        pair
        for one, another in zip(mine, other, strict=False)
        for pair in zip(one.lr, another.lr, strict=True)
    ]
    return {_short(a / b) if b else float(a == b) for a, b in pairs} or {1.0}


def _short(number: float) -> float:
    return float(f"{number:.5g}")


def _update(runs: Runs, mine: Step, alone: Step) -> Finding:
    for name, before, here, there in zip(
        mine.names, mine.before, mine.after, alone.after, strict=True
    ):
        moved = [length([here - before]), length([there - before])]
        room = 1e-3 * max(moved) + 10 * runs.ranks[0].eps * length([here])
        if length([here - there]) > room:
            return fault("update", mine, name=name, ranks=moved[0], alone=moved[1])
    return Finding("update", "ok", "as in one process")


def _resumed(ranks: Sequence[Trace], again: Sequence[Trace]) -> Iterator[Finding]:
    """Where a script was started again and found what it had saved."""
    if not all(one.loaded and one.steps for one in again):
        if error := next((one.error for one in again if one.loaded and one.error), ""):
            yield Finding("resume", "note", f"started again, {error}")
        return
    after, eps = ranks[0].saved.get(again[0].loaded, len(ranks[0].steps)), ranks[0].eps
    for trace, other in zip(ranks, again, strict=True):
        for once, now in zip(trace.steps[after:], other.steps, strict=False):
            if now.lr != once.lr:
                yield fault("resumed step size", now, ranks=now.lr, alone=once.lr)
                return
            if now.number:
                continue  # from here on they may draw other random numbers
            if wrong := unequal([now.before, once.before], eps):
                here, there = (length([one.before[wrong[0]]]) for one in (now, once))
                name = now.names[wrong[0]]
                yield fault("resumed weights", now, name=name, ranks=here, alone=there)
                return
            if len(now.state) != len(once.state) or unequal([now.state, once.state], eps):
                yield fault("resumed state", now)
                return
    if after < len(ranks[0].steps):
        yield Finding("resume", "ok", "started again, it goes on as without the stop")
    else:
        yield Finding("resume", "note", "not compared: no update has followed its last save")
