"""Test a tracked script's resume: run it uninterrupted, then as a chain of stopped jobs."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from hpctrain.custom_loop.core.env_vars import RUN_DIR_VAR
from hpctrain.doctor.check_result import Finding
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.verify import training_trace
from hpctrain.verify.compare_resume import compare_resumed_run, report_resume_not_tested
from hpctrain.verify.resume_test_job import ResumeJobSettings, ResumeJobTrace, ResumeStepRecord

JobLauncher = Callable[[Path, dict[str, str]], str]
"""Runs the job in a directory with these environment variables, and returns its last output."""
_MAX_LOOP_ENDS = 8
"""A resume is tried at the end of this many loops at most, since each costs a launch."""
_FAST_UPDATE_S = 0.15
_SLOW_UPDATE_S = 0.8
_NO_STOP = 0
"""The stop step of the last job, which runs to the end without being stopped."""
_SEED_STRIDE = 1000
"""The distance between the hash seeds of successive jobs."""


def run_resume_test(
    launch: JobLauncher, folder: Path, ranks: int, update_s: float, passes: int
) -> list[Finding]:
    """Test that a script trains the same when it is stopped and resumed as when it is not.

    The first difference, if any, is reported.

    Args:
        launch: Starts the ranks of one job.
        folder: The scratch directory for everything that the jobs write.
        ranks: The number of ranks.
        update_s: The duration of one update, which decides how long epochs are.
        passes: The number of micro-batches per update.
    """

    def run(name: str, chain: str, plan: ResumeJobSettings) -> list[ResumeJobTrace]:
        """Launch the job `name`. The jobs of one `chain` share a run folder."""
        (folder / name).mkdir()
        training_trace.save_atomic(plan, folder / name / "plan")
        # Each job gets its own hash seed, as on a cluster, so the order of sets changes.
        variables = {RUN_DIR_VAR: str(folder / f"run-{chain}"), "PYTHONHASHSEED": str(plan.seed)}
        output = launch(folder / name, variables)
        files = [folder / name / f"rank-{rank}" for rank in range(ranks)]
        # The time inf sorts after every real error, so that a real one is reported first.
        missing = ResumeJobTrace(error="it ended early", raised=[(float("inf"), output)])
        return [training_trace.load_pickled(file) if file.exists() else missing for file in files]

    # The slower the updates are, the shorter the epochs, so that the test stays brief.
    if update_s < _FAST_UPDATE_S:
        updates_per_epoch = 32
    elif update_s < _SLOW_UPDATE_S:
        updates_per_epoch = max(8, 2 * ranks)
    else:
        updates_per_epoch = max(4, 2 * ranks)
    plan = ResumeJobSettings("files-straight", updates_per_epoch, passes, seed=_SEED_STRIDE)
    baseline = run("straight", chain="straight", plan=plan)
    # The script may have failed because its epochs were shortened, so retry with full epochs.
    if any(job.error for job in baseline) and baseline[0].shortened:
        plan = replace(plan, layer_name="files-whole", updates_per_epoch=0)
        baseline = run("whole", chain="whole", plan=plan)
    total = min(len(job.history) for job in baseline)
    if any(job.error for job in baseline) or total < 2:
        return [report_resume_not_tested(baseline)]
    jobs: list[list[ResumeJobTrace]] = []
    updates = baseline[0].history[:total]
    stops = sorted({*choose_interruption_steps(updates), *_find_loop_ends(updates)})
    for stop in [*stops, _NO_STOP]:
        done = sum(len(job[0].history) for job in jobs)
        if stop != _NO_STOP and stop <= done:  # the previous stop was delayed past this one
            continue
        plan = replace(plan, layer_name="files-stopped", seed=_SEED_STRIDE * (len(jobs) + 1))
        last = updates[-1] if stop == _NO_STOP else updates[stop - 1]
        # If the update ends a loop, the job must run past it to write the loop's checkpoint.
        if last.ends_loop:
            plan = replace(plan, stop_after=0, last_update=total - done + 1, last_loop=last.loop)
        else:
            stop_after = max(stop - done, 0)
            plan = replace(plan, stop_after=stop_after, last_update=total - done, last_loop=None)
        jobs.append(run(f"job-{len(jobs)}", chain="stopped", plan=plan))
        findings = compare_resumed_run(baseline, jobs)
        has_failed = findings and findings[-1].level in ("warning", "fault")
        if has_failed or jobs[-1][0].at_stop is None:
            break
    warned = [
        Finding("run's warning", "note", text, values={"category": category})
        for category, text in read_resume_warnings(folder / "run-stopped")
    ]
    return [*warned, *findings]


def _find_loop_ends(updates: Sequence[ResumeStepRecord]) -> list[int]:
    """Return the optimizer steps after which a training loop finishes or the next one begins."""
    ends = []
    for number, update in enumerate(updates, start=1):
        is_left = number < len(updates) and updates[number].loop != update.loop
        if update.ends_loop or is_left:
            ends.append(number)
    return ends[:_MAX_LOOP_ENDS]


def choose_interruption_steps(updates: Sequence[ResumeStepRecord]) -> list[int]:
    """Choose the optimizer steps after which to interrupt a script, to test its resume.

    The first stop lies in the second epoch, or in the middle of a single-epoch run. A run of four
    or more epochs is stopped again in its second-to-last epoch, to test state that is created late.
    """
    epochs: dict[int, list[int]] = {}
    for number, update in enumerate(updates[:-1], start=1):
        epochs.setdefault(math.ceil(update.epoch), []).append(number)
    has_second_epoch = 2 in epochs
    if not has_second_epoch:
        middle = len(updates) // 2
        # Stop after an odd number of updates, to expose code that acts on every other batch and
        # loses its counter in the resume.
        if middle % 2 == 0:
            middle += 1
        return [min(middle, len(updates) - 1)]
    chosen = [epochs[2]]
    late = max(epochs) - 1
    if late > 2 and late in epochs:
        chosen.append(epochs[late])
    # Stop a prime number of updates into the epoch, to expose code that acts on every n-th batch
    # and loses its counter in the resume.
    stops = []
    for numbers in chosen:
        if len(numbers) > 8:
            n_updates = 7
        elif len(numbers) > 3:
            n_updates = 3
        else:
            n_updates = 1
        stops.append(numbers[n_updates - 1])
    return stops
