"""Check that the gradient applied on N ranks equals one process's gradient of all samples."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from torch import Tensor

from hpctrain.doctor.check_result import Finding
from hpctrain.verify.mismatch_diagnoses import report_mismatch
from hpctrain.verify.shared_names import CANNOT_COMPARE
from hpctrain.verify.tensor_fingerprint import l2_norm, unequal_tensor_indices
from hpctrain.verify.training_trace import StepRecord, Steps, Traces, TrainingTrace

_TOLERANCE_FACTOR = 10.0
"""A difference counts as a fault if it exceeds the rounding error by this factor."""
_SCALE_TOLERANCE = 0.01
"""Two factors on a gradient count as equal if they are this close."""
_REPLAY_TOLERANCE = 1e-3
"""The relative tolerance for a replay's losses and its count of targets."""
_CAVEAT = (
    "; not compared with one process that has all samples, which draws other random numbers or "
    "computes another loss"
)
_UNKNOWN_DATA_SOURCE = "its data come neither from a DataLoader nor from numbers that it seeds"
Gradient = Sequence[Tensor]


@dataclass(frozen=True)
class VerificationTraces:
    """Recordings of one training script on N ranks and in single-process reruns, for comparison.

    Each rerun ("replay") uses the ranks' recorded weights and samples, so its gradients show what
    the ranks should have computed.
    """

    ranks: list[TrainingTrace]
    rank_replays: list[TrainingTrace]
    """One replay per rank, on that rank's samples; empty if one process accumulates N times more.
    """
    perturbed_replay: TrainingTrace
    """Rank 0's replay with the last bit of the parameters changed, to measure rounding errors."""
    full_replay: TrainingTrace
    """The replay on the samples of all ranks: as one batch, or as successive micro-batches."""

    @property
    def first_replay_error_message(self) -> str:
        """The error message of the first single-process rerun that failed; "" if none did.

        The reruns on each rank's samples are looked at first, then the one on the samples of all
        ranks.
        """
        return next((t.error for t in (*self.rank_replays, self.full_replay) if t.error), "")

    @cached_property
    def first_successful_replay(self) -> TrainingTrace | None:
        """The first single-process rerun of the script that can serve as the reference, if any.

        It must have made as many optimizer steps as the distributed run, without an error.
        """
        usable = (trace for trace in (*self.rank_replays, self.full_replay) if not trace.error)
        return next((t for t in usable if len(t.steps) >= len(self.ranks[0].steps)), None)

    @cached_property
    def gradient_rounding_errors(self) -> list[list[float]]:
        """The floating-point noise in each parameter's gradient, as a norm, per optimizer step.

        It is measured by rerunning the script with the last bit of the weights changed, and sets
        the tolerance for comparing gradients.
        """
        steps = self.rank_replays[0].steps if self.rank_replays else ()
        return [
            [l2_norm([a - b]) for a, b in zip(step.gradient, other.gradient, strict=True)]
            for step, other in zip(steps, self.perturbed_replay.steps, strict=False)
        ]

    def gradient_mismatches(
        self, actual: Gradient, other: Gradient, factor: float = 1.0
    ) -> list[int]:
        """Return the indices of the parameters whose gradients differ by more than rounding.

        `other` is multiplied by `factor` before it is compared with `actual`.
        """
        errors = [row for row in self.gradient_rounding_errors if len(row) == len(actual)]
        eps = self.ranks[0].eps
        overall = max(l2_norm(actual), factor * l2_norm(other))
        margin = _TOLERANCE_FACTOR
        indices = []
        for index, (a, b) in enumerate(zip(actual, other, strict=True)):
            measured = max((row[index] for row in errors), default=0.0)
            # The tolerance covers the measured rounding error, plus rounding in proportion to the
            # norms of this parameter's gradient and of the whole gradient.
            scale = margin * max(l2_norm([a]), factor * l2_norm([b])) + overall
            if l2_norm([a - factor * b]) > margin * measured + margin * eps * scale:
                indices.append(index)
        return indices


def check_averaged_gradient(runs: VerificationTraces, steps: Steps) -> Finding:
    """Check that the ranks' gradient at one optimizer step equals that of a single process.

    The references are single-process reruns of the script. Those on each rank's samples reproduce
    random masks and per-rank batch normalization. The one on the samples of all ranks gives the
    right gradient for a loss that is not a mean over samples.
    """
    step = steps[0]
    ranks = len(steps)
    first = runs.ranks[0]
    if mismatched := unequal_tensor_indices([s.gradient for s in steps], first.eps):
        return _report_unsynced_gradients(runs, steps, mismatched)
    accumulates = not runs.rank_replays
    full = _replayed_gradient(runs.full_replay, runs.ranks, step.number, accumulates=accumulates)
    if full and not runs.gradient_mismatches(step.gradient, full):
        return Finding("gradient", "ok", "that of one process with the samples of all ranks")
    pairs = zip(runs.rank_replays, runs.ranks, strict=False)
    parts = [_replayed_gradient(replay, [rank], step.number) for replay, rank in pairs]
    per_rank = [part for part in parts if part]
    uses_rng = any(before != after for piece in step.rng_hashes for before, after in piece)
    # Random masks and batch statistics change when the ranks' batches are concatenated.
    depends_on_batching = uses_rng or first.has_batch_norm
    exact = full if accumulates or not depends_on_batching else None
    has_all_replays = len(per_rank) == ranks
    comparable = has_all_replays and not (first.has_sync_batch_norm and uses_rng)
    if comparable:
        finding = _compare_with_mean_gradient(runs, steps, per_rank, full, exact)
        if finding:
            return finding
    if exact:
        factor = _least_squares_scale(step.gradient, exact)
        if not runs.gradient_mismatches(step.gradient, exact, factor):
            return _report_misscaled_gradient(step, factor, exact)
        return _report_unknown_cause(runs, step, exact)
    if first.has_sync_batch_norm:
        reason = "batch normalization over all ranks and random masks at once"
    elif has_all_replays:
        mean = _weighted_mean_gradient(per_rank, _rank_loss_weights(runs, steps))
        return _report_unknown_cause(runs, step, mean)
    else:
        reason = runs.first_replay_error_message or _UNKNOWN_DATA_SOURCE
    return Finding(CANNOT_COMPARE, "warning", f"the gradient cannot be repeated: {reason}")


def _compare_with_mean_gradient(
    runs: VerificationTraces,
    steps: Steps,
    per_rank: Sequence[Gradient],
    full: Gradient | None,
    exact: Gradient | None,
) -> Finding | None:
    """Compare the distributed gradient with the weighted mean of each rank's recomputed one.

    Returns the check's result if they agree, or differ in a known way such as by a constant factor;
    otherwise None. `full` is one process's gradient of all samples. `exact` is the same, but None
    if random masks or batch statistics make it differ from the ranks' anyway.
    """
    step = steps[0]
    ranks = len(per_rank)
    weights = _rank_loss_weights(runs, steps)
    actual = step.gradient
    mean = _weighted_mean_gradient(per_rank, weights)
    # On all ranks' samples, a summed loss has `ranks` times the mean gradient, and an averaged loss
    # has the same gradient. The threshold sqrt(ranks) separates the two cases.
    grows = full is not None and l2_norm(full) > ranks**0.5 * l2_norm(mean)
    factor = _least_squares_scale(actual, mean) if runs.gradient_mismatches(actual, mean) else 1.0
    if not runs.gradient_mismatches(actual, mean, factor):
        if abs(factor - ranks) < _SCALE_TOLERANCE and (grows or step.loss_is_sum):
            return Finding("gradient", "note", f"the sum of the ranks' own gradients{_CAVEAT}")
        if abs(factor - 1) > _SCALE_TOLERANCE:
            return _report_misscaled_gradient(step, factor, mean)
        if step.loss_is_sum and (grows or full is None):
            norm = l2_norm(actual)
            return report_mismatch("sum", step, ranks=norm, alone=ranks * norm)
        # The loss is neither a mean nor a sum over samples, so it must couple the samples of a
        # batch, as a contrastive loss does.
        if exact and runs.gradient_mismatches(exact, actual, factor=ranks):
            return report_mismatch("pairs", step, ranks=l2_norm(actual), alone=l2_norm(exact))
        if grows:
            text = "the mean over all samples, if the loss is divided by the batch size of a rank"
            return Finding("gradient", "note", text)
        if runs.ranks[0].has_batch_norm:
            text = (
                "the mean over all samples, but batch normalization sees those of each rank alone, "
                "and a checkpoint has the statistics of rank 0's"
            )
            fix = "nn.SyncBatchNorm.convert_sync_batchnorm(model), where ranks have few samples"
            return Finding("gradient", "note", text, fix)
        return Finding("gradient", "note", f"the mean of the ranks' own gradients{_CAVEAT}")
    unweighted = _weighted_mean_gradient(per_rank, [1.0] * ranks)
    if len(set(weights)) > 1 and not runs.gradient_mismatches(actual, unweighted):
        index = runs.gradient_mismatches(actual, mean)[0]
        name = step.names[index]
        norm = l2_norm([actual[index]])
        ref = l2_norm([mean[index]])
        return report_mismatch("targets", step, targets=weights, name=name, ranks=norm, alone=ref)
    return None


def _replayed_gradient(
    trace: TrainingTrace, ranks: Traces, number: int, *, accumulates: bool = False
) -> Gradient | None:
    """Return the gradient that a single-process rerun computed at optimizer step `number`.

    Returns None if the rerun failed or did not see the same data as `ranks`, since it is then no
    valid reference.
    """
    if trace.error or len(trace.steps) <= number:
        return None
    grads = trace.steps[number].gradient
    counted = trace.steps[number].n_targets
    counts = [rank.steps[number].n_targets for rank in ranks]
    if min(abs(counted - n) for n in (sum(counts), counts[0])) > _REPLAY_TOLERANCE * counted:
        return None  # matches neither the ranks' total nor one rank's (contrastive losses)
    if not trace.n_replaced_inputs:
        return grads
    # A rerun with replaced inputs is a valid reference only if its losses are proportional to the
    # ranks' losses.
    ratios = []
    for alone, *steps in zip(trace.steps, *(rank.steps for rank in ranks), strict=False):
        rank_losses = _combine_rank_losses(steps, accumulates)
        for replayed, recorded in zip(alone.losses, rank_losses, strict=False):
            ratios.append(replayed / (recorded or 1.0))
    return grads if max(ratios) - min(ratios) <= _REPLAY_TOLERANCE * abs(max(ratios)) else None


def _combine_rank_losses(steps: Steps, accumulates: bool) -> list[float]:
    """Combine the ranks' micro-batch losses into those of one process, up to a fixed factor.

    They are concatenated if that process accumulates the ranks' batches one after another
    (`accumulates`), and averaged otherwise.
    """
    if accumulates:
        return [loss for step in steps for loss in step.losses]
    return [sum(row) / len(row) for row in zip(*(step.losses for step in steps), strict=False)]


def _rank_loss_weights(runs: VerificationTraces, steps: Steps) -> list[float]:
    """Return the weight that each rank should have when the ranks' gradients are averaged.

    It is the number by which the rank divided its loss, or else its count of targets or samples.
    """
    divisors = [part.steps[steps[0].number].divisors for part in runs.rank_replays]
    # A positive divisor that differs between the ranks is taken for a count of targets.
    by_division = zip(*divisors, strict=False)
    counts = [by_rank for by_rank in by_division if len(set(by_rank)) > 1 and min(by_rank) > 0]
    if counts and not steps[0].loss_is_sum:
        return [sum(of_rank) for of_rank in zip(*counts, strict=True)]
    weights = []
    for step in steps:
        n_terms = step.n_targets or float(step.n_rows)
        weights.append(1.0 if step.loss_is_sum else n_terms)
    return weights


def _weighted_mean_gradient(per_rank: Sequence[Gradient], weights: Sequence[float]) -> Gradient:
    total = sum(weights)
    return [
        sum((w / total * grad for w, grad in zip(weights, grads, strict=True)), grads[0] * 0)
        for grads in zip(*per_rank, strict=True)
    ]


def _least_squares_scale(actual: Gradient, other: Gradient) -> float:
    """Return the factor that scales `other` closest to `actual`, by least squares."""
    products = [float((a * b).sum()) for a, b in zip(actual, other, strict=True)]
    return sum(products) / (l2_norm(other) ** 2 or 1.0)


def _report_unsynced_gradients(runs: VerificationTraces, steps: Steps, wrong: list[int]) -> Finding:
    """Return a failed check result for ranks whose gradients differ before the optimizer step."""
    first = steps[0].gradient
    other = steps[1].gradient
    factor = _least_squares_scale(other, first)
    if not runs.gradient_mismatches(other, first, factor) and abs(factor - 1) > _SCALE_TOLERANCE:
        return report_mismatch("scaled apart", steps[0], factor=factor)
    names = steps[0].names
    norms = [l2_norm([step.gradient[wrong[0]]]) for step in steps]
    missing = [names[index] for index in wrong]
    summary: dict[str, Any] = {"name": missing[0], "number": len(wrong), "all": len(names)}
    return report_mismatch("apart", steps[0], **summary, ranks=norms, missing=missing)


def _report_misscaled_gradient(step: StepRecord, factor: float, other: Gradient) -> Finding:
    norm = l2_norm(step.gradient)
    ref = l2_norm(other)
    return report_mismatch("scaled", step, factor=factor, ranks=norm, alone=ref)


def _report_unknown_cause(runs: VerificationTraces, step: StepRecord, other: Gradient) -> Finding:
    """Return the check result for a gradient that differs from one process's for no known cause.

    It is a failure, unless the ranks compress or delay their gradients on purpose.
    """
    if runs.ranks[0].lossy:
        return Finding("gradient", "note", "not compared: the ranks send it compressed or delayed")
    mismatched = runs.gradient_mismatches(step.gradient, other)
    norm = l2_norm([step.gradient[mismatched[0]]])
    ref = l2_norm([other[mismatched[0]]])
    name = step.names[mismatched[0]]
    n = len(mismatched)
    total = len(step.names)
    return report_mismatch("gradient", step, name=name, number=n, all=total, ranks=norm, alone=ref)
