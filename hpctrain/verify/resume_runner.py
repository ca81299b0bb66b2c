"""Rehearses a tracked script: straight through, and as a chain of jobs that are stopped."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from hpctrain.custom_loop.env_vars import OUT
from hpctrain.doctor.finding import Finding
from hpctrain.runs.resume_warnings import read_warnings
from hpctrain.verify import trace
from hpctrain.verify.compare_resume import compare_jobs, not_rehearsed
from hpctrain.verify.resume_job import Job, Plan, Update

Launch = Callable[[Path, dict[str, str]], str]
"""Runs the job of a folder with these environment variables, and returns its last output."""


def rehearse(
    launch: Launch, folder: Path, ranks: int, update_s: float, passes: int
) -> list[Finding]:
    """Run the jobs in scratch run folders, and report the first difference. Local.

    Args:
        launch: Starts the ranks.
        folder: For all that is written.
        ranks: Their number.
        update_s: The time that an update takes, which decides how long epochs are.
        passes: Batches in an update.
    """

    def run(name: str, chain: str, plan: Plan) -> list[Job]:
        (folder / name).mkdir()
        trace.write(plan, folder / name / "plan")
        # A later job gets other hashes, as it would on a cluster: sets have another order.
        variables = {OUT: str(folder / f"run-{chain}"), "PYTHONHASHSEED": str(plan.seed)}
        said = launch(folder / name, variables)
        files = [folder / name / f"rank-{rank}" for rank in range(ranks)]
        gone = Job(error="it ended early", raised=[(float("inf"), said)])
        return [trace.read(file) if file.exists() else gone for file in files]

    epoch = 32 if update_s < 0.15 else max(8 if update_s < 0.8 else 4, 2 * ranks)
    plan = Plan(folder / "saved-straight", epoch, passes, seed=1000)
    straight = run("straight", "straight", plan)
    if any(one.error for one in straight) and straight[0].shortened:  # it may need all its data
        plan = replace(plan, saved=folder / "saved-whole", epoch=0)
        straight = run("whole", "whole", plan)
    total = min(len(one.made) for one in straight)
    if any(one.error for one in straight) or total < 2:
        return [not_rehearsed(straight)]
    jobs: list[list[Job]] = []
    for stop in [*stops(straight[0].made[:total]), 0]:
        done = sum(len(job[0].made) for job in jobs)
        plan = replace(plan, saved=folder / "saved-stopped", seed=1000 * (len(jobs) + 1))
        plan = replace(plan, stop=max(stop - done, 0), last=total - done)
        jobs.append(run(f"job-{len(jobs)}", "stopped", plan))
        findings = compare_jobs(straight, jobs)
        if findings and findings[-1].level in ("warning", "fault"):
            break
        if jobs[-1][0].at_stop is None:
            break
    warned = [
        Finding("run's warning", "note", text, values={"category": category})
        for category, text in read_warnings(folder / "run-stopped")
    ]
    return [*warned, *findings]


def stops(updates: Sequence[Update]) -> list[int]:
    """Choose the updates after which jobs are stopped. Local.

    The first lies inside the second epoch, or in the middle of a run without one. A run of four
    epochs or more is stopped again in its last epoch but one, for state that begins late.
    """
    epochs: dict[int, list[int]] = {}
    for number, update in enumerate(updates[:-1], start=1):
        epochs.setdefault(-int(-update.epoch // 1), []).append(number)
    if 2 not in epochs:
        return [min(len(updates) // 2 | 1, len(updates) - 1)]
    chosen = [
        epochs[2],
        *([epochs[late]] if (late := max(epochs) - 1) > 2 and late in epochs else []),
    ]
    # After a prime number of updates, so that "every n-th batch" is out of step if it restarts.
    return [some[6 if len(some) > 8 else 2 if len(some) > 3 else 0] for some in chosen]
