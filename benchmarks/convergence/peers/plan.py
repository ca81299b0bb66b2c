"""A comparison as a list of runs, and which of them are still missing from the log.

Trainings: each system runs the learning rate grid with the first seed. While the best rate is at an
end of the grid, the grid is extended by a factor of two. The other seeds use the best rate. The
dense baseline runs a second set of seeds, which shows how large a difference arises by chance.
Timings: each system on each link, in several rounds.

The missing runs thus depend on earlier results, and a later call continues from the log.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace

from benchmarks.convergence.peers.job import Job
from benchmarks.convergence.peers.log import KEYS, Line, Log, log_key
from benchmarks.convergence.peers.tasks import DDP_DENSE, MUON, NEVER_SYNCED, SYSTEMS, TASKS
from hpctrain.config.loader import load_config_from_dict
from hpctrain.errors import ConfigError

START_S = 20.0
"""Estimated seconds of a run's start-up, before its first step."""
TIMED_STEPS = {False: 96, True: 32}
"""Number of steps in a timing, keyed by whether a step sends 16 or more bits per element."""


@dataclass(frozen=True)
class Plan:
    """The systems, seeds and links of one comparison."""

    task: str
    systems: tuple[str, ...]
    dense: str
    """The system whose steps and losses all others are compared with."""
    parameters: int
    core_s: float
    """Approximate CPU seconds per step over all ranks, including evaluations; for estimates."""
    lrs: tuple[float, ...] = ()
    """Learning rates to try; () for the task's grid, extended while the best is at an end."""
    seeds: tuple[int, ...] = (0, 1, 2, 3, 4)
    rates: tuple[str, ...] = ("27mbit", "270mbit", "670mbit")
    rounds: int = 3
    """Number of timings of each system on each link."""
    nodes: int = 4
    steps: int | None = None
    """Number of steps per training; None for the task's default."""


PLANS = {
    "gpt-adamw": Plan(
        task="gpt-adamw",
        systems=(
            DDP_DENSE,
            "DDP float16, small buckets",
            "DDP float16, buckets of 1 MiB",
            "DDP PowerSGD-4",
            "DDP PowerSGD-2, dense for 200 steps",
            "DDP PowerSGD-4, dense for 200 steps",
            "DDP local SGD, every 32, dense for 100 steps",
            "hpctrain dense float32",
            "hpctrain dense bfloat16",
            "hpctrain dense bfloat16, buckets of 1 MiB",
            "hpctrain dense int4",
            "hpctrain dense int4, buckets of 4 MiB",
            "hpctrain top-k 1 % of gradients",
            "hpctrain top-k 1 % of updates",
            "hpctrain Qsparse 3 %, every 8",
            "hpctrain DiLoCo, every 32",
            NEVER_SYNCED,
        ),
        dense=DDP_DENSE,
        parameters=3_190_000,
        core_s=0.6,
    ),
    "gpt-small": Plan(
        task="gpt-small",
        systems=(
            DDP_DENSE,
            "DDP float16, small buckets",
            "DDP float16, buckets of 1 MiB",
            "DDP PowerSGD-4, dense for 200 steps",
            "DDP local SGD, every 32, dense for 100 steps",
            "hpctrain dense int4",
            "hpctrain dense int4, buckets of 1 MiB",
            "hpctrain DiLoCo, every 32",
            "hpctrain DiLoCo, every 4",
            "torchft DiLoCo, every 4",
            MUON,
            "hpctrain dense int4, Muon",
            "hpctrain DiLoCo, every 32, Muon",
            "hpctrain SparseLoCo, every 4",
            "hpctrain SlowMo in int4, every 32",
            "hpctrain SlowMo in int4, every 32, Muon",
            NEVER_SYNCED,
        ),
        dense=DDP_DENSE,
        parameters=810_000,
        rates=("27mbit", "270mbit", "670mbit", "270mbit/27mbit"),
        core_s=0.13,
        steps=2000,
    ),
}


@dataclass(frozen=True)
class Run:
    """One run of a comparison."""

    stage: str
    """"steps" for a training on this host, "shaped" for a timing on the virtual cluster."""
    job: Job
    rate: str = ""
    lr_known: bool = True
    """False while the run waits for the best learning rate; `job` then has the grid's middle one.
    """

    @property
    def part(self) -> str:
        """The part of the comparison that this run belongs to: "timings" or "trainings"."""
        return "timings" if self.stage == "shaped" else "trainings"


@dataclass
class Progress:
    """A comparison plan together with the runs that the log already has."""

    plan: Plan
    log: Log
    _lines: dict[tuple[object, ...], Line] = field(init=False)
    refused: dict[str, str] = field(init=False)
    """Systems that hpctrain cannot run on this task, with its error message."""

    def __post_init__(self) -> None:
        self._lines = {tuple(line[name] for name in KEYS): line for line in self.log.lines()}
        reasons = {name: unsupported_reason(self.plan.task, name) for name in self.plan.systems}
        self.refused = {name: reason for name, reason in reasons.items() if reason}

    @property
    def systems(self) -> list[str]:
        """The plan's systems that can run."""
        return [name for name in self.plan.systems if name not in self.refused]

    def find_result(self, run: Run) -> Line | None:
        """Return the log's newest line for a run, or None."""
        if not run.lr_known:
            return None
        return self._lines.get(tuple(log_key(run.stage, run.job, run.rate).values()))

    def missing_runs(self) -> list[Run]:
        """Return the runs that are not in the log: trainings first, then timings by link."""
        trainings = [run for name in self.systems for run in self.trainings(name)]
        timings = [run for rate in self.plan.rates for run in self.timings(rate)]
        return [run for run in trainings + timings if self.find_result(run) is None]

    def trainings(self, name: str) -> Iterator[Run]:
        """Yield a system's trainings, unless it takes its steps from another system."""
        if SYSTEMS[name].steps_of or name == NEVER_SYNCED:
            return
        tried = self.losses_by_lr(name)
        for lr in tried:
            yield self.training(name, lr, self.plan.seeds[0])
        known = None not in tried.values()
        lr = self.best_lr(name) if known else sorted(tried)[len(tried) // 2]
        assert lr is not None
        again = self.other_seeds() if name == self.plan.dense else ()
        for seed in (*self.plan.seeds[1:], *again):
            yield replace(self.training(name, lr, seed), lr_known=known)

    def other_seeds(self) -> tuple[int, ...]:
        """Return a second set of seeds of the same size, following the plan's."""
        return tuple(seed + max(self.plan.seeds) + 1 for seed in range(len(self.plan.seeds)))

    def training(self, name: str, lr: float, seed: int) -> Run:
        """Return one training run; a system that is linear in the gradients runs as one rank."""
        ranks = 1 if SYSTEMS[name].linear else self.plan.nodes
        return Run("steps", Job(self.plan.task, name, lr, seed, ranks, steps=self.plan.steps))

    def losses_by_lr(self, name: str) -> dict[float, float | None]:
        """Return the first seed's final loss by learning rate; inf if diverged, None if missing."""
        lrs = self.plan.lrs or TASKS[self.plan.task].lrs
        losses = {lr: self._final_loss(name, lr) for lr in lrs}
        while not self.plan.lrs and None not in losses.values():
            best = min(losses, key=lambda lr: losses[lr] or math.inf)
            if min(losses) < best < max(losses):
                break
            beyond = best / 2 if best == min(losses) else 2 * best
            losses[beyond] = self._final_loss(name, beyond)
        return dict(sorted(losses.items()))

    def best_lr(self, name: str) -> float | None:
        """Return the best learning rate among those that have run so far."""
        losses = {lr: loss for lr, loss in self.losses_by_lr(name).items() if loss is not None}
        return min(losses, key=lambda lr: losses[lr], default=None)

    def _final_loss(self, name: str, lr: float) -> float | None:
        line = self.find_result(self.training(name, lr, self.plan.seeds[0]))
        if line is None:
            return None
        return math.inf if line["diverged"] or not line["curve"] else float(line["curve"][-1][1])

    def timings(self, rate: str) -> Iterator[Run]:
        """Yield one timing per system and round, reversing the order in every other round."""
        lrs = TASKS[self.plan.task].lrs
        for turn in range(self.plan.rounds):
            for name in self.systems[:: 1 if turn % 2 == 0 else -1]:
                steps = TIMED_STEPS[SYSTEMS[name].wire_bits >= 16]
                job = Job(self.plan.task, name, lrs[len(lrs) // 2], turn, self.plan.nodes)
                job = replace(job, steps=steps, evaluate=False, to_target=False)
                yield Run("shaped", job, rate)

    def wall_s(self, run: Run) -> float:
        """Estimate a run's duration from the last similar run, or else from the plan."""
        for line in reversed(self._lines.values()):
            same = line["system"] == run.job.system and line["job"]["steps"] == run.job.steps
            if same and (line["what"], line["rate"]) == (run.stage, run.rate):
                return float(line["wall_s"])
        plan = self.plan
        steps = run.job.steps or TASKS[plan.task].tables["train"]["steps"]
        step_s = plan.core_s / busy_cores(run)
        if run.rate:
            sent = 2 * (plan.nodes - 1) / plan.nodes * plan.parameters
            step_s += sent * SYSTEMS[run.job.system].wire_bits / bits_per_second(run.rate)
        return START_S + steps * step_s

    def core_minutes(self, runs: Iterable[Run]) -> float:
        """Estimate the core-minutes of some runs; a timing needs all cores to itself."""
        return sum(self.wall_s(run) * busy_cores(run) for run in runs) / 60.0


def busy_cores(run: Run) -> int:
    """Return the number of cores that a run occupies; hpctrain's threads share one."""
    count = len(os.sched_getaffinity(0))
    if run.stage == "shaped":
        return count
    return 1 if SYSTEMS[run.job.system].family == "hpctrain" else min(run.job.ranks, count)


def bits_per_second(rate: str) -> float:
    """Convert a rate such as "27mbit" to bits per second; of "270mbit/27mbit", the last one."""
    return 1e6 * float(rate.rpartition("/")[2].removesuffix("mbit"))


def unsupported_reason(task: str, name: str) -> str:
    """Return the reason why hpctrain cannot run a system on a task, or "" if it can."""
    try:
        load_config_from_dict(Job(task, name, 1e-3, 0, 4).build_config())
    except ConfigError as error:
        return str(error)
    return ""
