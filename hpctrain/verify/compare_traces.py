"""Find the first stage of an update in which N ranks differ from a single process."""

from __future__ import annotations

from collections.abc import Iterator

from hpctrain.doctor.check_result import Finding
from hpctrain.verify.check_gradient import VerificationTraces, check_averaged_gradient
from hpctrain.verify.check_samples import check_data_sharding
from hpctrain.verify.mismatch_diagnoses import LR_CHECK, report_mismatch
from hpctrain.verify.shared_names import CANNOT_COMPARE
from hpctrain.verify.tensor_fingerprint import l2_norm, unequal_tensor_indices
from hpctrain.verify.training_trace import StepRecord, Steps, Traces, TrainingTrace

_RANK_TOLERANCE = 1e-5
"""The relative difference up to which the ranks' values count as equal."""
_REPLAY_TOLERANCE = 1e-3
"""The relative difference up to which the ranks and a single process count as equal."""
_ROUNDING_MARGIN = 10
_MAX_RATES_SHOWN = 4


def compare_with_single_process(runs: VerificationTraces, resumed: Traces) -> list[Finding]:
    """Check step by step that a script trains the same on N ranks as in one process.

    Returns the results of the checks that pass, followed by the first one that fails, if any.

    Args:
        runs: The traces of the distributed run and of its single-process replays.
        resumed: The per-rank traces of a second launch, after the script has saved a file.
    """
    if (replay := runs.first_successful_replay) is None:
        reason = runs.first_replay_error_message or "it makes fewer updates there"
        return [Finding(CANNOT_COMPARE, "warning", f"in one process, {reason}")]
    passed: dict[str, Finding] = {}
    for reference, *steps in zip(replay.steps, *(t.steps for t in runs.ranks), strict=False):
        for finding in _run_training_step_checks(runs, steps, reference, replay):
            if finding.level in ("warning", "fault"):
                return [*(f for f in passed.values() if f.check != finding.check), finding]
            if finding.check not in passed or finding.level == "note":
                passed[finding.check] = finding
    if reason := next((trace.unfinished for trace in runs.ranks if trace.unfinished), ""):
        return [*passed.values(), Finding(CANNOT_COMPARE, "warning", reason)]
    findings = list(passed.values())
    if sum(epoch.had_backward for epoch in runs.ranks[0].epochs) == 1:
        text = "not compared: no second pass over a loader was seen"
        findings.append(Finding("epochs", "note", text))
    return [*findings, *_check_script_resume(runs.ranks, resumed)]


def _run_training_step_checks(
    runs: VerificationTraces, steps: Steps, reference: StepRecord, trace: TrainingTrace
) -> Iterator[Finding]:
    """Compare one training step on N ranks with a single process, and yield each check's result.

    The checks follow the order of the step, from data loading to the parameter update.
    """
    yield check_data_sharding(runs.ranks, trace, reference.number)
    yield _check_rng_differs_across_ranks(steps)
    yield _check_buffers_equal(runs, steps)
    yield _check_weights_equal(runs, steps)
    yield from _check_clipping_order(runs, steps)
    yield check_averaged_gradient(runs, steps)
    yield _check_clipped_gradient(steps[0], reference)
    yield _check_learning_rate(steps, reference, [runs.ranks[0].steps, trace.steps])
    yield _check_update(runs, steps[0], reference)


def _check_rng_differs_across_ranks(steps: Steps) -> Finding:
    """Check that no two ranks draw the same random numbers, such as dropout masks, in a forward."""
    drawn = False
    for forward_by_rank in zip(*(step.rng_hashes for step in steps), strict=False):
        for generator in zip(*forward_by_rank, strict=True):  # of the host, then of the GPU
            before = [state for state, _ in generator]
            if steps[0].has_dropout or any(state != after for state, after in generator):
                drawn = True
                if same := [rank for rank, state in enumerate(before) if before.count(state) > 1]:
                    return report_mismatch("same draws", steps[0], ranks=same)
    text = "differ between the ranks" if drawn else "none from torch's global generator"
    return Finding("random draws", "ok", text)


def _check_buffers_equal(runs: VerificationTraces, steps: Steps) -> Finding:
    """Check that the model's buffers, such as batch norm statistics, are equal on all ranks."""
    for name, buffer in steps[0].buffers.items():
        norms = [l2_norm([step.buffers.get(name, buffer)]) for step in steps]
        gaps = [l2_norm([buffer - step.buffers.get(name, buffer)]) for step in steps]
        if max(gaps) > _RANK_TOLERANCE * max(norms):
            if runs.ranks[0].attached:
                return Finding("statistics", "note", "of each rank until sync.join(): their mean")
            _, _, buffer_name = name.partition(" ")  # after the model's number
            return report_mismatch("buffers", steps[0], name=buffer_name, ranks=norms)
    return Finding("statistics", "ok", "equal on all ranks" if steps[0].buffers else "none")


def _check_weights_equal(runs: VerificationTraces, steps: Steps) -> Finding:
    if wrong := unequal_tensor_indices([step.before for step in steps], runs.ranks[0].eps):
        norms = [l2_norm([step.before[wrong[0]]]) for step in steps]
        return report_mismatch("weights", steps[0], name=steps[0].names[wrong[0]], ranks=norms)
    return Finding("weights", "ok", "equal on all ranks")


def _check_clipping_order(runs: VerificationTraces, steps: Steps) -> Iterator[Finding]:
    """Yield a failed check result if the ranks clip their gradients before averaging them."""
    eps = runs.ranks[0].eps
    step = steps[0]
    between = [s.early_clipped for s in steps]
    if all(between) and unequal_tensor_indices(between, eps):
        yield report_mismatch("clipped between", step, ranks=[l2_norm(grads) for grads in between])
    clips_local = any(step.clipped) and unequal_tensor_indices([s.gradient for s in steps], eps)
    applied = [s.applied for s in steps]
    is_averaged = step.optimizer_averages or not unequal_tensor_indices(applied, eps)
    if clips_local and is_averaged:
        yield report_mismatch("clipped early", step, ranks=[l2_norm(s.gradient) for s in steps])


def _check_clipped_gradient(first: StepRecord, reference: StepRecord) -> Finding:
    """Check that the same gradient is clipped to the same result as in a single process."""
    clipped = [a or b for a, b in zip(first.clipped, reference.clipped, strict=True)]
    actual, expected = (
        [grad for grad, is_clipped in zip(step.applied, clipped, strict=True) if is_clipped]
        for step in (first, reference)
    )
    distance = l2_norm([a - b for a, b in zip(actual, expected, strict=True)])
    if distance > _REPLAY_TOLERANCE * max(l2_norm(actual), l2_norm(expected)):
        return report_mismatch(
            "clipped", first, ranks=l2_norm(actual), threshold=first.threshold,
            alone=l2_norm(expected), threshold_alone=reference.threshold,
        )  # fmt: skip
    text = f"to {first.threshold:g}, as in one process" if any(clipped) else "none"
    return Finding("clipping", "ok", text)


def _check_learning_rate(steps: Steps, reference: StepRecord, history: list[Steps]) -> Finding:
    """Check that the learning rate is equal on all ranks and matches single-process training.

    `history` holds all optimizer steps of rank 0, and those of the single process.
    """
    first = steps[0]
    ranks = len(steps)
    lrs = [step.lr for step in steps]
    if any(lr != first.lr for lr in lrs):
        return report_mismatch("step sizes", first, ranks=[lr[0] for lr in lrs])
    for values in zip(*(step.plateau_metrics for step in steps), strict=False):
        if max(values) - min(values) > _RANK_TOLERANCE * max(map(abs, values)):
            return report_mismatch("plateau", first, ranks=values)
    counts = [first.n_scheduler_steps, reference.n_scheduler_steps]
    # Accelerate steps its scheduler once per rank on purpose.
    if first.number > 0 and counts[0] != counts[1] and not first.uses_accelerate:
        return report_mismatch("schedule", first, ranks=counts[0], alone=counts[1], lr=first.lr)
    if not first.lr:
        text = "not compared: the optimizer's groups have no learning rate"
        return Finding(LR_CHECK, "note", text)
    text = ", ".join(f"{lr:g}" for lr in first.lr[:_MAX_RATES_SHOWN])
    if _lr_ratios([first], [reference]) == {1.0}:
        return Finding(LR_CHECK, "ok", text)
    linear_scaling = {float(ranks)}
    sqrt_scaling = {_round_to_five_digits(ranks**0.5)}
    if _lr_ratios(*history) in (linear_scaling, sqrt_scaling):
        text += ": that of one process, scaled with the number of ranks"
    elif _is_schedule_shortened(history, ranks):
        text += f": its schedule is {ranks} times as short in updates, as epochs are"
    else:
        return report_mismatch(LR_CHECK, first, ranks=first.lr, alone=reference.lr)
    return Finding(LR_CHECK, "note", text)


def _is_schedule_shortened(history: list[Steps], ranks: int) -> bool:
    """Return True if the ranks follow the schedule of one process, `ranks` times as fast."""
    distributed, single = history
    if len(_lr_ratios(distributed, single)) == 1:  # they differ only by a constant factor
        return False
    if len(_lr_ratios(distributed, single[::ranks])) > 1:
        return False
    if len(distributed) <= ranks:
        return True
    # A faster schedule must already differ at the second update.
    return distributed[1].lr != single[1].lr


def _lr_ratios(actual: Steps, other: Steps) -> set[float]:
    """Return the distinct ratios of two runs' learning rates; {1.0} if there are none."""
    steps = zip(actual, other, strict=False)
    pairs = [pair for a, b in steps for pair in zip(a.lr, b.lr, strict=True)]
    ratios = set()
    for lr, other_lr in pairs:
        if other_lr:
            ratios.add(_round_to_five_digits(lr / other_lr))
        else:
            # Two zeros count as equal, and 0 stands for any other ratio to zero.
            ratios.add(1.0 if lr == 0.0 else 0.0)
    return ratios or {1.0}


def _round_to_five_digits(number: float) -> float:
    return float(f"{number:.5g}")


def _check_update(runs: VerificationTraces, step: StepRecord, reference: StepRecord) -> Finding:
    """Check that the optimizer moves each parameter as it does in a single process."""
    tensors = zip(step.names, step.before, step.after, reference.after, strict=True)
    for name, before, actual, expected in tensors:
        moved = [l2_norm([actual - before]), l2_norm([expected - before])]
        rounding = _ROUNDING_MARGIN * runs.ranks[0].eps * l2_norm([actual])
        tolerance = _REPLAY_TOLERANCE * max(moved) + rounding
        if l2_norm([actual - expected]) > tolerance:
            return report_mismatch("update", step, name=name, ranks=moved[0], alone=moved[1])
    return Finding("update", "ok", "as in one process")


def _check_script_resume(ranks: Traces, resumed: Traces) -> Iterator[Finding]:
    """Check that a script's own checkpoint restores weights, learning rate and optimizer state."""
    if not all(t.loaded_file and t.steps for t in resumed):
        if error := next((t.error for t in resumed if t.loaded_file and t.error), ""):
            yield Finding("resume", "note", f"started again, {error}")
        return
    saved_at = ranks[0].saved_files.get(resumed[0].loaded_file, len(ranks[0].steps))
    eps = ranks[0].eps
    for trace, other in zip(ranks, resumed, strict=True):
        for expected, actual in zip(trace.steps[saved_at:], other.steps, strict=False):
            if actual.lr != expected.lr:
                lr = actual.lr
                yield report_mismatch("resumed step size", actual, ranks=lr, alone=expected.lr)
                return
            if actual.number:
                continue  # later updates may draw other random numbers
            if wrong := unequal_tensor_indices([actual.before, expected.before], eps):
                norm, ref = (l2_norm([step.before[wrong[0]]]) for step in (actual, expected))
                name = actual.names[wrong[0]]
                yield report_mismatch("resumed weights", actual, name=name, ranks=norm, alone=ref)
                return
            states = actual.state, expected.state
            if len(actual.state) != len(expected.state) or unequal_tensor_indices(states, eps):
                yield report_mismatch("resumed state", actual)
                return
    if saved_at < len(ranks[0].steps):
        yield Finding("resume", "ok", "started again, it resumes as without the stop")
    else:
        yield Finding("resume", "note", "not compared: no update has followed its last save")
