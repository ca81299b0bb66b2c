"""Run 24 jobs of the README's DDP script, each with two faults at random steps.

    python -m benchmarks.faults.two_faults run         all jobs that have no valid record yet
    python -m benchmarks.faults.two_faults run 7 12    these jobs, in any case
    python -m benchmarks.faults.two_faults plan        print the faults and steps
    python -m benchmarks.faults.two_faults table       print the recorded jobs

Needs root (tests/cluster), and PBS_EXEC for the four jobs under OpenPBS. The method is described in
docs/benchmarks/fault-injection.md. Every trial is appended to `--record`, with an `error` if the
benchmark could not make it. A trial that misses a target keeps its folder.
"""

from __future__ import annotations

import argparse
import re
import sys
import time
from concurrent.futures import Future
from itertools import groupby
from pathlib import Path

from benchmarks.faults.harness import runner
from benchmarks.faults.harness.plan import PICTURED_JOB, SEED, PlannedJob, draw_plan
from benchmarks.faults.harness.readme_script import STEPS
from benchmarks.faults.harness.results_file import append_result, read_results
from benchmarks.faults.harness.runner import Reference, Result
from benchmarks.faults.harness.trial import Report, Trial
from benchmarks.faults.two_faults_report import RESULTS_FILE, format_summary, format_table
from tests.cluster.cluster import ClusterError, missing
from tests.cluster.openpbs import OpenPbs
from tests.cluster.slurm import Slurm

PLAN = {job.number: job for job in draw_plan()}
MAX_DELAY_STEPS = 8
"""How far from its fault rank 0 may end: a loader prefetches, and replicas meet only in rounds."""


def measure(number: int, reference: Future[Reference]) -> Result:
    """Run one job and return its record; it has an `error` if the trial could not be made."""
    job = PLAN[number]
    result: Result = {"job": number, "seed": SEED, "scheduler": job.scheduler}
    result["faults"] = [{"kind": kind, "step": step} for step, kind in job.kinds.items()]
    began = time.monotonic()
    folder = runner.new_folder(f"job {number}")
    needs = job.combine_needs()
    try:
        with runner.new_trial(folder, needs, checkpoint_s=1, awaits_checkpoint=True) as trial:
            result |= _run_job(trial, job)
        weights = trial.weights() if result["complete"] else []
        result["identical"] = reference.result().is_identical(weights)
        if number == PICTURED_JOB:
            result["losses"] = _list_losses(trial.step_reports())
            result["undisturbed_losses"] = reference.result().losses
    except (ClusterError, OSError) as error:
        result["error"] = runner.report_error(error)
    result["seconds"] = round(time.monotonic() - began)
    result["missed"] = missed_targets(result)
    # An attempt that no planned fault explains is worth a look too.
    runner.close_folder(folder, keep=bool(result["missed"]) or result["attempts"] != 3)
    return result


def _run_job(trial: Trial, job: PlannedJob) -> Result:
    faults = {step: job.fault_at(step) for step in job.kinds}
    reached_at: dict[int, float] = {}

    def inject_due_faults() -> None:
        for step, fault in faults.items():
            ready = trial.observed / f"{fault.in_rank}-{step}.ready"
            if step in reached_at or not ready.exists():
                continue
            reached_at[step] = ready.stat().st_mtime
            if fault.inject:
                fault.inject(trial)

    needs = job.combine_needs()
    in_ranks = [(fault.in_rank, step / STEPS) for step, fault in faults.items()]
    trial.install_probe(needs.duration_s, in_ranks)
    trial.submit(needs)
    result = runner.finish_trial(trial, inject_due_faults)
    result.pop("resumed_after", None)  # each fault has its own
    # The benchmark never submits a job again, so a job that has completed needed nobody.
    result["unattended"] = result["complete"] and result["state"] == "COMPLETED"
    result["faults"] = [
        trace_fault(job, step, reached_at.get(step), trial.step_reports(), trial.read_logs())
        for step in faults
    ]
    return result


def trace_fault(
    job: PlannedJob, step: int, reached_at: float | None, reports: list[Report], log: str
) -> Result:
    """Return whether a fault ended its attempt, and whether the next one used its checkpoint.

    Args:
        job: the job of the fault.
        step: the planned step of the fault.
        reached_at: when the training got there, in seconds since the epoch; None if it never did.
        reports: the steps of rank 0 in all attempts.
        log: the output of the job.
    """
    trace: Result = {"kind": job.kinds[step], "step": step, "struck": False, "resumed": False}
    if reached_at is None:
        return trace
    attempts = _split_attempts(reports)
    earlier = [attempt for attempt in attempts if attempt[0]["started"] < reached_at]
    hit = earlier[-1]
    trace["last_step"] = hit[-1]["step"]
    has_ended = abs(trace["last_step"] - step) <= MAX_DELAY_STEPS
    trace["struck"] = has_ended and bool(re.search(job.fault_at(step).evidence, log))
    if len(attempts) > len(earlier):
        following = attempts[len(earlier)]
        trace["resumed_after"] = following[0]["step"] - 1
        # A run that starts over ends with identical weights too.
        trace["resumed"] = trace["resumed_after"] >= hit[0]["step"]
    return trace


def _split_attempts(reports: list[Report]) -> list[list[Report]]:
    return [list(steps) for _, steps in groupby(reports, lambda report: report["started"])]


def _list_losses(reports: list[Report]) -> list[Result]:
    return [
        {"first_step": attempt[0]["step"], "losses": [report["loss"] for report in attempt]}
        for attempt in _split_attempts(reports)
    ]


def missed_targets(result: Result) -> list[str]:
    """Return what a job should have shown and did not."""
    if "error" in result:
        return ["a valid trial"]
    targets = {
        "both faults": all(fault["struck"] for fault in result["faults"]),
        "both resumes": all(fault["resumed"] for fault in result["faults"]),
        "completion": result["unattended"],
        "identical weights": result["identical"],
    }
    return [target for target, is_met in targets.items() if not is_met]


def _run_jobs(numbers: list[int], parallel: int, record: Path) -> None:
    if not numbers:
        done = {result["job"] for result in read_results(record) if "error" not in result}
        numbers = [number for number in PLAN if number not in done]
    jobs = {number: PLAN[number].combine_needs() for number in numbers}
    reason = missing() or Slurm.missing()
    if any(job.on_pbs for job in jobs.values()):
        reason = reason or OpenPbs.missing()
    if reason:
        sys.exit(reason)
    runner.prepare_process("benchmarks.faults.two_faults")
    checkout = runner.describe_checkout()
    for result in runner.run_in_parallel(jobs, measure, parallel):
        append_result(record, result | checkout)


def main() -> None:
    """Run or print the jobs, and exit with 1 if a recorded one has missed a target."""
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("what", choices=["run", "plan", "table"])
    parser.add_argument("numbers", nargs="*", type=int, metavar="JOB", help="the jobs to run")
    parser.add_argument("--parallel", type=int, default=6, help="jobs at a time; 6 fill two cores")
    parser.add_argument("--record", type=Path, default=RESULTS_FILE, help="the results file")
    args = parser.parse_args()
    if unknown := set(args.numbers) - set(PLAN):
        parser.error(f"there is no job {min(unknown)}: choose from 1 to {len(PLAN)}")
    if args.what == "plan":
        for job in PLAN.values():
            faults = ", ".join(f"{kind} at step {step}" for step, kind in job.kinds.items())
            print(f"{job.number:2} {job.scheduler:7} {faults}")
        return
    if args.what == "run":
        _run_jobs(args.numbers, args.parallel, args.record)
    results = read_results(args.record)
    if not results:
        sys.exit(f"{args.record} has no jobs: start them with `run`")
    print(format_table(results), format_summary(results), sep="\n\n")
    made = {result["job"] for result in results if "error" not in result}
    if unmade := {result["job"] for result in results} - made:
        sys.exit(f"the jobs {sorted(unmade)} could not be made: repeat them with `run`")
    sys.exit(any(result["missed"] for result in results if "error" not in result))


if __name__ == "__main__":
    main()
