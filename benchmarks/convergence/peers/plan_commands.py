"""The commands that carry out a planned comparison in stages: missing, rest and compare."""

from __future__ import annotations

import argparse
import dataclasses
import json
import time
from concurrent.futures import ThreadPoolExecutor

from benchmarks.convergence.peers import common_loss
from benchmarks.convergence.peers.log import Log
from benchmarks.convergence.peers.plan import PLANS, Progress, Run
from benchmarks.convergence.peers.run_and_log import cluster_options, run_once


def load_progress(args: argparse.Namespace) -> Progress:
    """Return the task's plan, with the command line's overrides, and its progress in the log."""
    if args.task not in PLANS:
        raise SystemExit(f"--task {args.task} has no plan; one of {', '.join(PLANS)} has")
    names = ("systems", "lrs", "seeds", "rates", "rounds", "nodes", "steps")
    overrides = {name: getattr(args, name) for name in names if getattr(args, name) is not None}
    overrides = {name: tuple(x) if isinstance(x, list) else x for name, x in overrides.items()}
    return Progress(dataclasses.replace(PLANS[args.task], **overrides), Log(args.log))


def list_missing(args: argparse.Namespace) -> None:
    """Print the missing runs and their estimated core-minutes, by system and link."""
    progress = load_progress(args)
    missing = [run for run in progress.missing_runs() if args.part in (None, run.part)]
    groups: dict[tuple[str, str], list[Run]] = {}
    for run in missing:
        groups.setdefault((run.rate or "training", run.job.system), []).append(run)
    print("core-minutes  system: learning rate/seed of each run; ? is the best one, not known yet")
    for (stage, system), runs in groups.items():
        lrs = (f"{run.job.lr:g}" if run.lr_known else "?" for run in runs)
        listed = ", ".join(f"{lr}/{run.job.seed}" for lr, run in zip(lrs, runs, strict=True))
        print(f"{progress.core_minutes(runs):12.1f}  {stage}, {system}: {listed}")
    print(f"{progress.core_minutes(missing):12.1f}  in all, {len(missing)} runs")
    for system, reason in progress.refused.items():
        print(f"     refused  {system}: {reason}")


def run_missing(args: argparse.Namespace) -> None:
    """Run the missing trainings, including those that their results add, then the timings."""
    until = time.monotonic() + 60.0 * args.minutes
    if args.part != "timings":
        while _run_trainings(load_progress(args), until, args.at_once):
            pass
    if args.part != "trainings":
        _run_timings(load_progress(args), until)


def _run_trainings(progress: Progress, until: float, at_once: int) -> bool:
    """Run the trainings that can start now; return False if none could."""

    def train(run: Run) -> bool:
        fits = time.monotonic() + progress.wall_s(run) < until
        if fits:
            run_once(progress.log, run.stage, run.job)
        return fits

    runs = [run for run in progress.missing_runs() if run.part == "trainings" and run.lr_known]
    with ThreadPoolExecutor(at_once) as pool:
        return any([done.result() for done in [pool.submit(train, run) for run in runs]])


def _run_timings(progress: Progress, until: float) -> None:
    missing = [run for run in progress.missing_runs() if run.part == "timings"]
    for rate in dict.fromkeys(run.rate for run in missing):
        runs = [run for run in missing if run.rate == rate]
        if time.monotonic() + min(map(progress.wall_s, runs)) >= until:
            continue
        with cluster_options(progress.plan.nodes, rate) as where:
            links = [str(link) for link in where["cluster"].links]
            for run in runs:
                if time.monotonic() + progress.wall_s(run) < until:
                    run_once(progress.log, run.stage, run.job, links=links, **where)


def compare(args: argparse.Namespace) -> None:
    """Print the table of a planned comparison."""
    record = common_loss.summarise(load_progress(args), args.loss)
    if args.out:
        args.out.write_text(json.dumps(record, indent=1) + "\n")
    print(common_loss.format_table(record))
