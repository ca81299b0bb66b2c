"""Whether the ranks divide the data: each sample once in an epoch, in another order each time."""

from __future__ import annotations

from collections.abc import Sequence

from hpctrain.doctor.finding import Finding
from hpctrain.verify.diagnoses import fault
from hpctrain.verify.trace import Epoch, Step, Trace


def samples(ranks: Sequence[Trace], alone: Trace, number: int) -> Finding:
    """Of the epochs that begin with this update, and of what the models get for it. Local."""
    step = ranks[0].steps[number]
    passes = [[one for one in trace.epochs if one.learnt] for trace in (*ranks, alone)]
    for place, (*epochs, once) in enumerate(zip(*passes, strict=False)):
        if epochs[0].step == number:
            found = _divided(step, epochs, once) or _order(step, passes[0][:place], epochs[0])
            if found:
                return found
    return _inputs(ranks, number)


def _divided(step: Step, epochs: Sequence[Epoch], alone: Epoch) -> Finding | None:
    """Whether the ranks' parts are the whole, and no sample is in two of them."""
    data, line = epochs[0].data, epochs[0].line
    parts = [one.samples() for one in epochs]
    if not data or any(
        one.batches is None or one.data != data or not one.ended or len({*part}) < len(part)
        for one, part in zip(epochs, parts, strict=True)
    ):
        return None  # each has its own data, or draws with replacement
    union = {*parts[0]}.union(*parts)
    batch = sum(len(one.batches[0]) for one in epochs if one.batches)
    doubles = sum(map(len, parts)) - len(union)
    if doubles > batch:
        cause = "undivided" if all(len(part) == len(union) for part in parts) else "doubles"
        return fault(cause, step, line, samples=len(union), doubles=doubles)
    missing = {*alone.samples()} - union if alone.data == data else {*()}
    if len(missing) > batch:
        once = len({*alone.samples()})
        return fault("gaps", step, line, missing=len(missing), such=min(missing), alone=once)
    return None


def _order(step: Step, before: Sequence[Epoch], epoch: Epoch) -> Finding | None:
    """Whether an epoch begins as the one before it."""
    before = [one for one in before if one.line == epoch.line and len(one.batches or ()) > 1]
    if not before or not epoch.reseeded:
        return None
    first, now = before[-1].samples(), epoch.samples()
    shown = min(len(first), len(now))
    if shown < 3 or first[:shown] != now[:shown] or now == sorted(now):
        return None
    return fault("same order", step, epoch.line, ranks=now[:3])


def _inputs(ranks: Sequence[Trace], number: int) -> Finding:
    """Whether models get the same on several ranks, wherever it comes from."""
    steps = [trace.steps[number] for trace in ranks]
    inputs = [step.inputs for step in steps]
    same = [rank for rank, one in enumerate(inputs) if one and inputs.count(one) > 1]
    others = [one.inputs for one in ranks[0].steps if one.names == steps[0].names]
    constant = len(others) > 1 and all(one == others[0] for one in others)
    losses = [steps[rank].losses for rank in same]
    if same and (not constant or all(one == losses[0] for one in losses)):
        return fault("same samples", steps[0], ranks=same)
    rows = sum(step.given or step.rows for step in steps)
    if constant or not all(inputs):
        why = "the model's inputs do not show whether the ranks have different samples"
        return Finding("samples", "note", f"not compared: {why}")
    return Finding("samples", "ok", f"{rows:,} at an update, others on each rank")
