"""Draws the faults and steps of the 24 jobs of `two_faults`."""

from __future__ import annotations

import random
from dataclasses import dataclass

from benchmarks.faults.harness.fault_injection import INTERRUPTIONS, PBS_TIME_LIMIT
from benchmarks.faults.harness.trial import Fault

SEED = 0
PICTURED_JOB = 1
"""The job whose losses are stored. Only its steps are drawn."""
_PICTURED_KINDS = ("time limit", "node lost")
_STOPS = {"time limit", "preempted"}
_MIN_GAP = 25
"""The steps between a job's faults, in which the second attempt must write a checkpoint."""
_ROUND_STEPS = 4
"""As in probe.py, which only a job can import."""
_IDLE_S = {"node lost": 70, "stalled round": 60, "time limit": 30, "preempted": 20}
"""Roughly how long a job waits after a fault, without using a CPU."""


@dataclass(frozen=True)
class PlannedJob:
    """A job with the kinds of its faults, by step."""

    number: int
    scheduler: str
    kinds: dict[int, str]

    def fault_at(self, step: int) -> Fault:
        if (self.scheduler, self.kinds[step]) == ("OpenPBS", "time limit"):
            return PBS_TIME_LIMIT
        return INTERRUPTIONS[self.kinds[step]]

    def combine_needs(self) -> Fault:
        """Return the script and the submission that both faults need."""
        first, second = map(self.fault_at, self.kinds)
        minutes = min(first.minutes, second.minutes)
        on_pbs = self.scheduler == "OpenPBS"
        return Fault(edits=first.edits + second.edits, minutes=minutes, on_pbs=on_pbs)


def draw_plan() -> list[PlannedJob]:
    """Return the jobs in the order in which they start; every call gives the same."""
    rng = random.Random(SEED)
    # The virtual OpenPBS cannot reboot a node.
    on_pbs = _draw_pairs([kind for kind in INTERRUPTIONS if kind != "node lost"], rng)
    on_slurm = _draw_pairs([*INTERRUPTIONS] * 4 + [*_PICTURED_KINDS], rng)
    # Jobs that wait long start early, so that the CPUs have work until the end.
    on_slurm.sort(key=lambda pair: -sum(_IDLE_S.get(kind, 0) for kind in pair))
    jobs = [("SLURM", pair) for pair in (_PICTURED_KINDS, *on_slurm)]
    for index, pair in enumerate(on_pbs):
        jobs.insert(1 + 3 * index, ("OpenPBS", pair))  # apart, as each sets up a database
    return [
        PlannedJob(number, scheduler, _draw_steps(pair, rng))
        for number, (scheduler, pair) in enumerate(jobs, start=1)
    ]


def _draw_pairs(kinds: list[str], rng: random.Random) -> list[tuple[str, str]]:
    while True:
        rng.shuffle(kinds)
        pairs = list(zip(kinds[::2], kinds[1::2], strict=True))
        if all(map(_can_share_job, pairs)):
            return pairs


def _can_share_job(pair: tuple[str, str]) -> bool:
    if "stalled round" in pair and _STOPS.intersection(pair):
        return False  # replicas agree on a stop up to 32 steps late, when the training may be over
    return pair[0] != pair[1]


def _draw_steps(pair: tuple[str, str], rng: random.Random) -> dict[int, str]:
    first = _draw_step(pair[0], range(15, 51), rng)
    second = _draw_step(pair[1], range(first + _MIN_GAP, 91), rng)
    return {first: pair[0], second: pair[1]}


def _draw_step(kind: str, steps: range, rng: random.Random) -> int:
    if kind == "stalled round":
        return rng.choice([step for step in steps if step % _ROUND_STEPS == 0])
    return rng.choice(steps)
