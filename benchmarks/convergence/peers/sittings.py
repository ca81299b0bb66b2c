"""A planned comparison piece by piece: what is missing, go on with it, compare what is there."""

from __future__ import annotations

import argparse
import dataclasses
import json
import time
from concurrent.futures import ThreadPoolExecutor

from benchmarks.convergence.peers import common_loss
from benchmarks.convergence.peers.log import Log
from benchmarks.convergence.peers.once import linked_nodes, once
from benchmarks.convergence.peers.plan import PLANS, Progress, Run


def planned(args: argparse.Namespace) -> Progress:
    """The task's plan, with what the command line changes, and what the log has of it."""
    if args.task not in PLANS:
        raise SystemExit(f"--task {args.task} has no plan; one of {', '.join(PLANS)} has")
    names = ("systems", "lrs", "seeds", "rates", "rounds", "nodes", "steps")
    given = {name: getattr(args, name) for name in names if getattr(args, name) is not None}
    given = {name: tuple(x) if isinstance(x, list) else x for name, x in given.items()}
    return Progress(dataclasses.replace(PLANS[args.task], **given), Log(args.log))


def list_missing(args: argparse.Namespace) -> None:
    """A line for each system and link: core-minutes, and step size and seed of each run."""
    progress = planned(args)
    missing = [run for run in progress.missing() if args.part in (None, run.part)]
    groups: dict[tuple[str, str], list[Run]] = {}
    for run in missing:
        groups.setdefault((run.rate or "training", run.job.system), []).append(run)
    print("core-minutes  system: step size/seed of each run; ? is the best one, not known yet")
    for (what, system), runs in groups.items():
        lrs = (f"{run.job.lr:g}" if run.lr_known else "?" for run in runs)
        each = ", ".join(f"{lr}/{run.job.seed}" for lr, run in zip(lrs, runs, strict=True))
        print(f"{progress.core_minutes(runs):12.1f}  {what}, {system}: {each}")
    print(f"{progress.core_minutes(missing):12.1f}  in all, {len(missing)} runs")
    for system, reason in progress.refused.items():
        print(f"     refused  {system}: {reason}")


def run_missing(args: argparse.Namespace) -> None:
    """Trainings, as long as what they find asks for more, then timings link by link."""
    until = time.monotonic() + 60.0 * args.minutes
    if args.part != "timings":
        while _train(planned(args), until, args.at_once):
            pass
    if args.part != "trainings":
        _time(planned(args), until)


def _train(progress: Progress, until: float, at_once: int) -> bool:
    """What can be run now; False where there was nothing, or no time."""

    def train(run: Run) -> bool:
        fits = time.monotonic() + progress.wall_s(run) < until
        if fits:
            once(progress.log, run.what, run.job)
        return fits

    runs = [run for run in progress.missing() if run.part == "trainings" and run.lr_known]
    with ThreadPoolExecutor(at_once) as pool:
        return any([done.result() for done in [pool.submit(train, run) for run in runs]])


def _time(progress: Progress, until: float) -> None:
    missing = [run for run in progress.missing() if run.part == "timings"]
    for rate in dict.fromkeys(run.rate for run in missing):
        runs = [run for run in missing if run.rate == rate]
        if time.monotonic() + min(map(progress.wall_s, runs)) >= until:
            continue
        with linked_nodes(progress.plan.nodes, rate) as where:
            links = [str(link) for link in where["cluster"].links]
            for run in runs:
                if time.monotonic() + progress.wall_s(run) < until:
                    once(progress.log, run.what, run.job, links=links, **where)


def compare(args: argparse.Namespace) -> None:
    """The table of a planned comparison."""
    record = common_loss.summarise(planned(args), args.loss)
    if args.out:
        args.out.write_text(json.dumps(record, indent=1) + "\n")
    print(common_loss.table(record))
