"""Find the first difference between an uninterrupted run and a stopped and resumed one."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from hpctrain.doctor.check_result import Finding
from hpctrain.units import join_truncated
from hpctrain.verify import unsaved_state_report
from hpctrain.verify.resume_test_job import ResumeJobTrace, ResumeStepRecord
from hpctrain.verify.shared_names import OUTPUT_KEY
from hpctrain.verify.state_snapshot import ValueSummary, relative_difference
from hpctrain.verify.unsaved_state_report import UnrestoredValue, diff_state_snapshots

Mismatch = tuple[str, str]
"""The cause of a difference, and a sentence that describes it."""
NamedPair = tuple[str, ValueSummary, ValueSummary]
UpdatePair = tuple[ResumeStepRecord, ResumeStepRecord]
_CHECK_ID = "resume"
_EXACT_TOLERANCE = 1e-6
"""Relative tolerance while the two runs have been bitwise identical so far."""
_DRIFT_JUMP_FACTOR = 100.0
"""Rounding errors grow slowly: a difference counts if it is this many times the largest so far."""
_LR_TOLERANCE = 1e-9
_NOISE_MARGIN = 10
_NOISE_UPDATES = 3
"""Number of final updates of a job in which harmless differences are collected.

If the job's training matched, variables that differ in these updates are ignored in later jobs.
"""
_MAX_NAMES_SHOWN = 9
_UNKNOWN_CAUSE = ""
_STATEFUL_KINDS = ("object", "generator", "hook")
_GENERIC_FIXES = {
    "batches": "give track the loader that the loop reads, and let the order and the random "
    "numbers of the data follow from a seed and the epoch",
    _UNKNOWN_CAUSE: "give track all that the loop changes: objects with a state_dict() by name, "
    "and other values in a dictionary",
}


def report_resume_not_tested(jobs: Sequence[ResumeJobTrace], reason: str = "") -> Finding:
    """Return a warning that resuming the script from a checkpoint could not be tested.

    Unless `reason` is given, the cause is that a test job failed or trained for too few steps.
    """
    error, values = _earliest_rank_error(jobs)
    reason = reason or error or "it makes fewer than two updates in a loop that track follows"
    return Finding(_CHECK_ID, "warning", f"not rehearsed: {reason}", values=values)


def _earliest_rank_error(jobs: Sequence[ResumeJobTrace]) -> tuple[str, dict[str, str]]:
    """Return the earliest error message among a job's ranks, and the script's traceback if any."""
    failed = [job for job in jobs if job.error]
    if not failed:
        return "", {}
    # The timestamp 1e300 sorts errors without a traceback after all real tracebacks, but before
    # ranks that left no trace, whose timestamp is inf.
    without_traceback = [(1e300, "")]
    earliest = min(failed, key=lambda job: job.raised or without_traceback)
    if not earliest.raised:
        return earliest.error, {}
    _, traceback_text = earliest.raised[0]
    return earliest.error, {OUTPUT_KEY: traceback_text}


def compare_resumed_run(
    baseline: Sequence[ResumeJobTrace], jobs: Sequence[Sequence[ResumeJobTrace]]
) -> list[Finding]:
    """Check that training with stops and resumes gives the same steps as without them.

    The two are compared on each rank.

    A fault or a warning, if there is one, is the last finding.

    Args:
        baseline: The per-rank traces of the uninterrupted run.
        jobs: The per-rank traces of each job in the chain of stops and resumes.
    """
    reorders_sums = len(baseline) > 2  # a sum over two ranks is the same in either order
    ranks = [
        _RankResumeComparison(rank, trace, [job[rank] for job in jobs], reorders_sums)
        for rank, trace in enumerate(baseline)
    ]
    by_rank = [rank.find_first_difference() for rank in ranks]
    differences = [finding for finding in by_rank if finding]
    if differences:
        return [min(differences, key=lambda finding: finding.values["update"])]
    error, values = _earliest_rank_error(jobs[-1])
    done = sum(len(job[0].history) for job in jobs[:-1])
    first = ranks[0]
    if len(jobs) == 1:
        if error or jobs[0][0].at_stop is None:
            reason = error or "it continues after SIGUSR1, and saves nothing"
            return [report_resume_not_tested(jobs[0], reason)]
        return []
    n_made = done + len(jobs[-1][0].history)
    n_expected = min(len(trace.history) for trace in baseline)
    if error or (jobs[-1][0].at_stop is None and n_made < n_expected):
        problem = error or f"it ends after update {n_made}, and without the stop it continues"
        text = f"resumed after update {done}, {problem}"
        return [first.report_fault(_UNKNOWN_CAUSE, text, n_made + 1, values)]
    all_lost = (diff for rank in ranks for diff in rank.lost if diff.baseline.kind != "data")
    lost = unsaved_state_report.keep_one_value_per_object(all_lost)
    findings = [_report_resume_matches(ranks)]
    if lost:
        text = "lost at the stop, without an effect on the compared updates: "
        text += unsaved_state_report.format_unrestored_values(lost)
        advice = unsaved_state_report.suggest_checkpoint_fixes(lost)
        fix = f"if more than logging depends on it: {advice}"
        findings.append(Finding("variables", "note", text, fix, {"lost": [d.name for d in lost]}))
    return findings


def _report_resume_matches(ranks: Sequence[_RankResumeComparison]) -> Finding:
    """Return the check result that resumed training matched uninterrupted training.

    Its text lists what was and was not compared.
    """
    first = ranks[0]
    compared = min(rank.n_compared for rank in ranks)
    updates = first.baseline.history
    stops = [stop for stop in first.stops if stop < compared or stop == len(updates)]
    if not stops:
        return report_resume_not_tested([], "two runs drift apart by rounding before the stop")
    labels = []
    for stop in stops:
        epoch = updates[stop - 1].epoch
        labels.append(f"{stop} (epoch {math.ceil(epoch)})" if epoch else str(stop))
    points = " and ".join(labels)
    state = updates[compared - 1].state.values()
    objects = [*dict.fromkeys(leaf.owner for leaf in state if leaf.kind in _STATEFUL_KINDS)]
    inputs = ["batches"] if any(update.inputs for update in updates) else []
    names = join_truncated([*inputs, "learning rates", "weights", *objects], _MAX_NAMES_SHOWN)
    text = f"stopped after update {points}: {names} are as without a stop up to update {compared}"
    if any(rank.drift for rank in ranks):
        text += ", but for rounding"
    if first.baseline.shortened:
        text += "; long epochs were shortened"
    values = {"stops": stops, "updates": compared, "objects": objects}
    if 0 < updates[compared - 1].epoch <= 1:
        return Finding(_CHECK_ID, "note", f"{text}. A second epoch was not compared", values=values)
    return Finding(_CHECK_ID, "ok", text, values=values)


@dataclass
class _RankResumeComparison:
    """Compares one rank's optimizer steps between resumed and uninterrupted training."""

    rank: int
    baseline: ResumeJobTrace
    jobs: Sequence[ResumeJobTrace]
    reorders_sums: bool
    """True if a resume changes the summation order, as DDP's new buckets do on more than 2 ranks.
    """
    drift: float = 0.0
    """The largest relative difference so far that was attributed to rounding."""
    n_compared: int = 0
    stops: list[int] = field(default_factory=list)
    lost: list[UnrestoredValue] = field(default_factory=list)
    ignored: set[str] = field(default_factory=set)
    """Paths of values that differ even without a stop, such as times, or since an earlier stop."""

    @property
    def _max_rounding_error(self) -> float:
        """The largest relative difference that rounding can explain at the training precision."""
        return 2e-2 if self.baseline.half_precision else 1e-4

    @property
    def _relative_tolerance(self) -> float:
        return self._max_rounding_error if self.reorders_sums or self.drift else _EXACT_TOLERANCE

    def find_first_difference(self) -> Finding | None:
        """Report the first optimizer step at which resumed and uninterrupted training differ.

        Returns None if there is none.
        """
        for job_index, job in enumerate(self.jobs):
            pairs = [*zip(self.baseline.history[self.n_compared :], job.history, strict=False)]
            is_resumed = job_index > 0
            if is_resumed:
                self._collect_unrestored_state(self.jobs[job_index - 1], job)
                if fault := self._compare_final_state(self.jobs[job_index - 1], job):
                    return fault
            for index, (expected, actual) in enumerate(pairs):
                mismatch = next(self._iter_step_mismatches(expected, actual), None)
                if mismatch and not is_resumed:
                    _, description = mismatch
                    return self._report_nondeterminism(description)
                if not mismatch and is_resumed:
                    mismatch = self._compare_script_state(pairs, index)
                if mismatch:
                    return self.report_fault(*mismatch, self.n_compared + 1, {"line": actual.line})
                # Beyond this drift, a fault could no longer be told from rounding.
                if self.drift > self._max_rounding_error:
                    return None
                self.n_compared += 1
            noise = _NOISE_MARGIN * self._max_rounding_error if self.drift else 0.0
            for a, b in pairs[-_NOISE_UPDATES:]:
                self.ignored |= {d.path for d in diff_state_snapshots(a.state, b.state, noise)}
        return None

    def _compare_final_state(self, stopped: ResumeJobTrace, job: ResumeJobTrace) -> Finding | None:
        """Compare the final state of a job that resumed after the last loop and made no update."""
        expected = stopped.at_loop_end
        actual = job.at_loop_end
        if job.history or expected is None or actual is None:
            return None
        if mismatch := next(self._iter_step_mismatches(expected, actual), None):
            return self.report_fault(*mismatch, self.n_compared, {"line": actual.line})
        return None

    def _collect_unrestored_state(self, stopped: ResumeJobTrace, job: ResumeJobTrace) -> None:
        """Collect the script's variables that have other values after a resume than at the stop.

        They are the candidate causes if training differs later.
        """
        self.stops.append(self.n_compared)
        before = stopped.at_stop or {}
        created = self.jobs[0].at_start
        changed = {d.path for d in diff_state_snapshots(before, created)}
        lost = [
            d._replace(is_constant=d.path not in changed and d.path in created)
            for d in diff_state_snapshots(before, job.at_start)
        ]
        if job.history and self.n_compared < len(self.baseline.history):
            expected = self.baseline.history[self.n_compared]
            after_update = diff_state_snapshots(expected.state, job.history[0].state)
            paths = {d.path for d in after_update}
            # Keep only values that still differ after one update; the loop overwrote the others.
            # Loop indices do not exist at the job's start, so they are added below.
            lost = [d for d in lost if d.path in paths or d.path not in job.history[0].state]
            for diff in after_update:
                only_in_loop = diff.path in before and diff.path not in job.at_start
                is_integer = type(diff.resumed.value.exact) is int
                is_variable = diff.path == diff.baseline.owner
                if only_in_loop and is_integer and is_variable:
                    lost.append(diff._replace(is_index=True))
        self.lost += [d for d in lost if d.path not in self.ignored]

    def _iter_step_mismatches(
        self, expected: ResumeStepRecord, actual: ResumeStepRecord
    ) -> Iterator[Mismatch]:
        """Compare one optimizer step of resumed training with that of uninterrupted training.

        Yields (cause, description) for each difference in inputs, learning rate, loss, weights or
        saved files.
        """
        # An input may be computed from the weights, and then inherits their rounding errors.
        limit = self._relative_tolerance + _DRIFT_JUMP_FACTOR * self.drift
        if len(actual.inputs) != len(expected.inputs):
            counts = len(actual.inputs), len(expected.inputs)
            subject = "the number of the model's inputs for this update"
            yield "batches", _format_diff(subject, *counts)
        for a, b in zip(actual.inputs, expected.inputs, strict=False):
            if relative_difference(a, b) > limit:
                yield "batches", _format_diff("the batch that the model gets", a.text, b.text)
        for a, b in zip(actual.learning_rates, expected.learning_rates, strict=False):
            if relative_difference(a, b) > (limit if self.drift else _LR_TOLERANCE):
                yield "learning rate", _format_diff("the learning rate", a.text, b.text)
        if len(actual.weights) != len(expected.weights):
            counts = len(actual.weights), len(expected.weights)
            yield "weights", _format_diff("the number of the optimizer's parameters", *counts)
        losses = [("the loss", *pair) for pair in zip(actual.losses, expected.losses, strict=False)]
        weight_pairs = zip(actual.weights, expected.weights, strict=False)
        weights = [(name, a, b) for (name, a), (_, b) in weight_pairs]
        for cause, values in (("loss", losses), ("weights", weights)):
            if text := self._describe_worst_mismatch(values, limit):
                yield cause, text
        if self.stops and len(actual.files) > len(expected.files):
            saved = (join_truncated(update.files) or "nothing" for update in (actual, expected))
            yield "files", _format_diff("what the script saves before this update", *saved)

    def _describe_worst_mismatch(self, values: Sequence[NamedPair], limit: float) -> str:
        """Describe the resumed value that differs most from its value in uninterrupted training.

        Returns "" if the relative differences are within `limit`.
        """
        gaps = [relative_difference(a, b) for _, a, b in values] or [0.0]
        # If rounding may differ, use the median: in a few tensors, Adam amplifies the rounding
        # error of a zero gradient into full-sized steps.
        gap = statistics.median_low(gaps) if self.reorders_sums or self.drift else max(gaps)
        if gap <= limit:
            self.drift = max(self.drift, gap)
            return ""
        name, a, b = values[gaps.index(max(gaps))]
        return _format_diff(name, a.text, b.text) + f" (relative difference {max(gaps):.2g})"

    def _compare_script_state(self, pairs: list[UpdatePair], index: int) -> Mismatch | None:
        """Compare the script's variables after a resumed step with those of uninterrupted training.

        Returns (cause, description) if a stateful object such as an optimizer differs, or if a
        tensor that the resume did not restore stays different; otherwise None.
        """
        expected, actual = pairs[index]
        lost = {d.path for d in self.lost}
        shapes = {value.exact for _, value in expected.weights}
        for diff in diff_state_snapshots(expected.state, actual.state, _EXACT_TOLERANCE):
            leaf = diff.baseline
            may_round = (self.reorders_sums or self.drift) and leaf.value.numbers is not None
            if diff.path in self.ignored or (may_round and diff.path not in lost):
                continue
            if leaf.kind in _STATEFUL_KINDS:
                self.lost.append(diff)
                return "state", str(diff)
            if index == 0 and leaf.is_array and diff.path in lost and leaf.kind != "data":
                # A lost array matters if it persists, like an EMA of the weights. Logging sums that
                # reset every epoch do not matter.
                has_weight_shape = leaf.value.exact in shapes
                last = len(pairs) - 1
                # So a weight-shaped array must still differ two updates later, and any other array
                # at the end of the job.
                later = min(2, last) if has_weight_shape else last
                uninterrupted, resumed = pairs[later]
                diffs = diff_state_snapshots(uninterrupted.state, resumed.state, _EXACT_TOLERANCE)
                is_constant = any(d.is_constant for d in self.lost if d.path == diff.path)
                if any(d.path == diff.path for d in diffs) and not is_constant:
                    self.lost.append(diff)
                    return "state", str(diff)
        return None

    def _report_nondeterminism(self, text: str) -> Finding:
        """Return the warning that two launches of the script differ even before any stop."""
        text = text.replace("after the resume", "in one")
        text = text.replace("without the stop", "in the other")
        update = self.n_compared + 1
        text = f"not rehearsed: two starts differ before any stop. At update {update}, {text}"
        fix = (
            "seed every generator that the script creates, and let no clock or file of an earlier "
            "start decide what is trained"
        )
        return Finding(_CHECK_ID, "warning", text, fix, {"update": update})

    def report_fault(self, cause: str, text: str, update: int, values: dict[str, str]) -> Finding:
        """Return a failed check result for training that differs after a resume.

        It names the variables that the checkpoint did not restore, and says how to save them.
        """
        lost = unsaved_state_report.keep_one_value_per_object(self.lost)
        if cause != _UNKNOWN_CAUSE:
            rank = f" on rank {self.rank}" if self.rank else ""
            place = f"{values['line']}, update {update}{rank}"
            text = f"{place}, after a stop at update {self.stops[-1]}: {text}"
        differing_owner = self.lost[-1].baseline.owner if cause == "state" else ""
        # The object whose state was found to differ comes first.
        lost.sort(key=lambda d: d.baseline.owner != differing_owner)
        if others := [d for d in lost if d.baseline.owner != differing_owner]:
            text += f". Lost at the stop: {unsaved_state_report.format_unrestored_values(others)}"
        # If a tracked object was restored correctly and differs only later, the cause lies in the
        # other lost values.
        n_entries = sum(d.baseline.owner == differing_owner for d in self.lost)
        was_restored = n_entries == 1 and self.lost[-1].baseline.is_tracked
        causes = others if was_restored and others else lost
        fixes = [unsaved_state_report.suggest_checkpoint_fixes(causes)] if causes else []
        if not lost or (cause == "batches" and all(d.baseline.kind == "variable" for d in lost)):
            fixes.append(_GENERIC_FIXES.get(cause, _GENERIC_FIXES[_UNKNOWN_CAUSE]))
        fields = {"cause": cause, "update": update, "rank": self.rank}
        names = {"lost": [d.name for d in lost]}
        return Finding(_CHECK_ID, "fault", text, "; ".join(fixes), fields | names | values)


def _format_diff(subject: str, resumed: object, baseline: object) -> str:
    return f"{subject} is {resumed} after the resume, and {baseline} without the stop"
