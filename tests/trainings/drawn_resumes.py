"""Draws scripts with several loops from seeds, interrupts them, and compares them with plain ones.

    python -m tests.trainings.drawn_resumes 0 1000

`drawn_loops.py` draws what happens inside a step, and this module what happens around the steps:
`epochs` and `steps`, `break`, changes between loops, every scheduler of PyTorch, stops and kills,
shuffles by hand, other world sizes, and a second start of the complete run. Ranks are threads. A
kill is an exception on all ranks, after which nothing is saved.

At one world size, a script must end with the bits of the same script without hpctrain. After a
change of size, it must end where the plain script ends, and keep the learning rate in its range.
At any size, a whole epoch sees each sample once, and every rank has its own noise.
Every third seed also draws a loop over untracked data, which must warn exactly if it restarts.
"""

import contextlib
import gc
import io
import itertools
import json
import random
import sys
import tempfile
import warnings
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock

import torch
from torch.optim import lr_scheduler as lr
from torch.utils.data import DataLoader, DistributedSampler

import hpctrain
from hpctrain.custom_loop.resume.instance_finder import InstanceFinder
from hpctrain.custom_loop.variables import scopes
from hpctrain.errors import EXIT_STOPPED
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.transport.threads import RankError, run_threads
from tests.support.random_sources import SOURCES, RandomSource
from tests.support.resuming import mlp
from tests.support.untracked_streams import (
    CONTINUING,
    RESTARTING,
    has_warned_of_restart,
    train_on_stream,
)

PEAK = 0.05


def warm_up(optimizer, steps):
    return lr.LinearLR(optimizer, 0.1, total_iters=steps)


# Each takes the optimizer, the steps of the whole script, and the steps of one epoch.
WITH_LENGTH = {
    "ChainedScheduler": lambda o, n, e: lr.ChainedScheduler(
        [warm_up(o, e), lr.CosineAnnealingLR(o, n)]
    ),
    "ConstantLR": lambda o, n, e: lr.ConstantLR(o, 0.5, e),
    "CosineAnnealingLR": lambda o, n, e: lr.CosineAnnealingLR(o, n),
    "CosineAnnealingWarmRestarts": lambda o, n, e: lr.CosineAnnealingWarmRestarts(o, e, 2),
    "CyclicLR": lambda o, n, e: lr.CyclicLR(o, PEAK / 10, PEAK, e),
    "LinearLR": lambda o, n, e: lr.LinearLR(o, 1.0, 0.1, n),
    "MultiStepLR": lambda o, n, e: lr.MultiStepLR(o, [e, 2 * e], 0.5),
    "OneCycleLR": lambda o, n, e: lr.OneCycleLR(o, PEAK, n),
    "PolynomialLR": lambda o, n, e: lr.PolynomialLR(o, n, 2),
    "SequentialLR": lambda o, n, e: lr.SequentialLR(
        o, [warm_up(o, e), lr.CosineAnnealingLR(o, n - e)], [e]
    ),
    "StepLR": lambda o, n, e: lr.StepLR(o, e, 0.5),
}
WITHOUT_LENGTH = {
    "ExponentialLR": lambda o, n, e: lr.ExponentialLR(o, 0.1 ** (1 / n)),
    "LambdaLR": lambda o, n, e: lr.LambdaLR(o, lambda step: max(1 - step / n, 0)),
    "MultiplicativeLR": lambda o, n, e: lr.MultiplicativeLR(o, lambda step: 0.1 ** (1 / n)),
    "SWALR": lambda o, n, e: torch.optim.swa_utils.SWALR(o, PEAK / 5, n),
}
SCHEDULERS = WITH_LENGTH | WITHOUT_LENGTH
SCHEDULERS["ReduceLROnPlateau"] = lambda o, n, e: lr.ReduceLROnPlateau(o, factor=0.9, patience=2)


@dataclass(frozen=True)
class Stage:
    """One loop of a script, and the change that follows it."""

    loop: str
    """Either "epochs", "steps", or "nested" for a loop over steps in each epoch."""
    epochs: int
    breaks: bool
    """True if the loop is declared twice as long, and left with `break`."""
    change: str | None


@dataclass(frozen=True)
class Job:
    """One launch. Its events count the script's calls of `Launch.tick`."""

    ranks: int
    saves_at: int | None = None
    stops_at: int | None = None
    dies_at: int | None = None


@dataclass(frozen=True)
class Script:
    samples: int
    tracks_loader: bool
    fixed_epoch: int | None
    """The steps that count as an epoch; None if that is the length of the loader."""
    scheduler: str
    stages: tuple[Stage, ...]
    jobs: tuple[Job, ...]
    rerun: Job
    first_step: int
    sources: tuple[str, str]
    """The generator that all ranks seed alike and shuffle with, and one that is seeded by rank."""
    side_read: str | None
    """How the script reads an untracked loader before each shuffle."""


def draw_script(seed):
    rng = random.Random(seed)
    fixed_epoch = rng.choice([None, None, None, 7])
    loops = ["steps"] if fixed_epoch else ["epochs", "epochs", "steps", "steps", "nested"]
    changes = [None, "shrink", "halve the rate", "freeze", "reset momentum"]
    stages = [
        Stage(rng.choice(loops), rng.randint(2, 3), rng.random() < 0.25, rng.choice(changes))
        for _ in range(rng.randint(1, 3))
    ]
    sizes = itertools.cycle(rng.choice([[1], [1], [2], [1, 2], [2, 1], rng.sample([1, 2, 3], 3)]))
    samples = rng.choice([18, 20])

    def draw_interrupted_job():
        ranks = next(sizes)
        n_steps = sum(stage.epochs for stage in stages) * (fixed_epoch or samples // ranks)
        tick = rng.randint(1, rng.choice([n_steps // 2, n_steps + 10]))
        if rng.random() < 0.5:
            return Job(ranks, stops_at=tick)
        return Job(ranks, saves_at=rng.randint(1, tick), dies_at=tick)

    jobs = [draw_interrupted_job() for _ in range(rng.randint(1, 2))]
    return Script(
        samples=samples,
        tracks_loader=rng.random() < 0.7,
        fixed_epoch=fixed_epoch,
        scheduler=sorted(SCHEDULERS)[seed % len(SCHEDULERS)],
        stages=tuple(stages),
        jobs=(*jobs, Job(next(sizes))),
        rerun=Job(next(sizes)),
        first_step=rng.choice([0, 0, 1]),
        sources=tuple(rng.sample(SOURCES, 2)),
        side_read=rng.choice([None, "peek", "pass"]),
    )


class Killed(Exception):
    pass


@dataclass
class Outcome:
    rates: list = field(default_factory=list)
    weights: list | None = None
    """None if the job was interrupted."""
    epochs: float = 0.0
    """How much the run has trained in all its jobs."""
    schedule_step: int = 0
    whole_epochs: list = field(default_factory=list)
    """This rank's samples in each epoch that the job has trained from its start to its end."""
    noise: list = field(default_factory=list)


class Launch:
    """One rank's part of a job. Without a run folder, it is the plain script."""

    def __init__(self, script, job, comm, out):
        self.script, self.job, self.comm = script, job, comm.duplicate()
        self.data = torch.randn(script.samples, 4, generator=torch.Generator().manual_seed(1))
        sampler = DistributedSampler(self.data, comm.size, comm.rank)
        self.loader = DataLoader(range(script.samples), sampler=sampler)
        self.epoch_steps = script.fixed_epoch or len(self.loader)
        total = self.epoch_steps * sum(stage.epochs for stage in script.stages)
        self.model = mlp()
        self.optimizer = torch.optim.SGD(self.model.parameters(), PEAK, momentum=0.5)
        self.scheduler = SCHEDULERS[script.scheduler](self.optimizer, total, self.epoch_steps)
        self.state = {"epochs": 0.0}
        self.shared = RandomSource(script.sources[0], seed=5)
        self.own = RandomSource(script.sources[1], seed=6 + comm.rank)
        self.seen = []
        self.outcome = Outcome()
        self.ticks = itertools.count(1)
        self.track = None
        self.epochs = self.steps = range
        if out:
            given = {"scheduler": self.scheduler, "state": self.state}
            given |= self.shared.tracked | self.own.tracked
            if script.tracks_loader:
                given["loader"] = self.loader
            self.track = hpctrain.track(self.model, self.optimizer, out=out, comm=comm, **given)
            self.epochs, self.steps = self.track.epochs, self.track.steps

    def tick(self):
        """Mark a place of the script at which a job's events can happen."""
        if self.track is None:
            return
        tick = next(self.ticks)
        manager = self.track._context.resume_manager._run_manager
        manager.checkpointer._tasks.wait_for_current_task()  # so that a seed gives one course
        if tick == self.job.saves_at:
            manager.checkpointer._overdue = True
        if tick == self.job.stops_at:
            manager.stop._stop_file_seen = True
        if tick == self.job.dies_at:
            self.comm.barrier()
            raise Killed

    def run(self):
        try:
            with self.track or contextlib.nullcontext():
                for stage in self.script.stages:
                    self.tick()
                    self.run_steps(stage) if stage.loop == "steps" else self.run_epochs(stage)
                    self.apply_change(stage.change)
                self.tick()
        except Killed:
            return self.outcome
        except SystemExit as stop:
            if stop.code != EXIT_STOPPED:
                raise
            return self.outcome
        self.outcome.weights = [weight.tolist() for weight in self.model.parameters()]
        self.outcome.epochs = self.state["epochs"]
        self.outcome.schedule_step = getattr(self.scheduler, "last_epoch", 0)
        return self.outcome

    def run_epochs(self, stage):
        for epoch in self.epochs(stage.epochs * (1 + stage.breaks)):
            self.loader.sampler.set_epoch(epoch)
            self.shuffle()
            self.seen = []
            self.tick()
            self.model[0].bias.detach().mul_(0.9)  # a resumed epoch repeats this line
            if stage.loop == "nested":
                batches = iter(self.loader)
                for step in self.count_steps(self.epoch_steps):
                    self.train_step(self.fetch(batches, step))
                del batches
            else:
                for batch in self.loader:
                    self.train_step(batch)
            if len(self.seen) == self.epoch_steps:
                self.outcome.whole_epochs.append(list(self.seen))
            self.tick()
            if stage.breaks and epoch + 1 >= stage.epochs:
                break

    def run_steps(self, stage):
        def endless():
            for epoch in itertools.count():
                self.loader.sampler.set_epoch(epoch)
                yield from self.loader

        self.shuffle()
        batches = endless()
        n_steps = stage.epochs * self.epoch_steps
        for step in self.count_steps(n_steps * (1 + stage.breaks)):
            self.train_step(self.fetch(batches, step))
            if step + 1 >= n_steps:
                del batches  # hpctrain warns of an iterator that outlives its loop
                if stage.breaks:
                    break

    def shuffle(self):
        untracked = DataLoader(range(6), 2, shuffle=True)
        if self.script.side_read == "peek":
            next(iter(untracked))
        elif self.script.side_read == "pass":
            list(untracked)
        self.order = self.shared.permutation(self.script.samples)

    def count_steps(self, count):
        first = self.script.first_step
        return (step - first for step in self.steps(first, first + count))

    def fetch(self, batches, step):
        if self.script.tracks_loader:
            return next(batches)
        return (step * self.comm.size + self.comm.rank) % len(self.data)

    def train_step(self, position):
        sample = self.order[int(position)]
        noise = self.own.uniform()
        self.seen.append(sample)
        self.outcome.noise.append(noise)
        batch = self.data[None, sample] + 0.1 * (noise - self.shared.uniform())
        self.optimizer.zero_grad()
        (self.model(batch) - batch.flip(1)).square().mean().div(self.comm.size).backward()
        gradients = [weight.grad for weight in self.model.parameters() if weight.requires_grad]
        flat = torch.nn.utils.parameters_to_vector(gradients)
        self.comm.allreduce(flat.numpy())
        torch.nn.utils.vector_to_parameters(flat, gradients)
        self.outcome.rates.append(self.optimizer.param_groups[0]["lr"])
        self.optimizer.step()
        if isinstance(self.scheduler, lr.ReduceLROnPlateau):
            self.scheduler.step(self.model[2].weight.grad.norm())
        else:
            self.scheduler.step()
        self.state["epochs"] += 1 / self.epoch_steps
        self.tick()

    def apply_change(self, change):
        if change == "shrink":
            self.model[2].weight.detach().mul_(0.5)
        elif change == "halve the rate":
            self.optimizer.param_groups[0]["lr"] /= 2
        elif change == "freeze":
            self.model[0].requires_grad_(False)
        elif change == "reset momentum":
            self.optimizer.state.clear()


def launch(script, job, out=None):
    """Run one job, and return the outcome of rank 0."""
    outcomes = run_threads(job.ranks, lambda comm: Launch(script, job, comm, out).run())
    # A last batch is padded, as by DistributedSampler, so only distinct samples are counted.
    for by_rank in zip(*(outcome.whole_epochs for outcome in outcomes), strict=True):
        n_seen = len(set().union(*by_rank))
        assert n_seen == script.samples, f"an epoch saw {n_seen} of {script.samples} samples"
    streams = {tuple(outcome.noise) for outcome in outcomes}
    assert streams == {()} or len(streams) == job.ranks, "several ranks drew the same noise"
    return outcomes[0]


def find_fault(script, out, counts):
    """Return what is wrong with the interrupted runs of a script, or None."""
    rates, sizes = [], set()
    for job in script.jobs:
        outcome = launch(script, job, out)
        rates += outcome.rates
        sizes.add(job.ranks)
        if outcome.weights:
            break
        counts["killed" if job.dies_at else "stopped"] += 1
    plain = launch(script, Job(job.ranks))
    warned = [text for category, text in read_resume_warnings(out) if category == "changed"]
    if has_warned_of_restart(out):
        return "false warning of restarted data"

    rerun = launch(script, script.rerun, out)
    if rerun.rates or rerun.weights != outcome.weights:
        return f"the second start changed the model, in {len(rerun.rates)} steps"
    if len(sizes) == 1:
        counts["same size"] += 1
        is_equal = (outcome.weights, outcome.epochs) == (plain.weights, plain.epochs)
        return None if is_equal else "the result differs from the plain script's"

    counts["resized"] += 1
    if not 0 <= min(rates) <= max(rates) <= 1.001 * PEAK:
        return f"the rate went from {min(rates) / PEAK:.3f} to {max(rates) / PEAK:.3f} of the peak"
    if warned and script.scheduler in WITHOUT_LENGTH:
        counts["warned"] += 1
        return None
    return compare_ends(script, outcome, plain, warned)


def compare_ends(script, outcome, plain, warned):
    """Return how a resized run's end differs from that of a plain run of its last size, or None."""
    # Each resume may repeat two batches, of at most three samples.
    repeated = 0 if script.fixed_epoch else 6 * (len(script.jobs) - 1) / script.samples
    if not -0.1 < outcome.epochs - plain.epochs <= repeated:
        return f"it trained {outcome.epochs:.2f} epochs of {plain.epochs:.2f}"
    if script.scheduler not in WITH_LENGTH:
        return None
    if abs(outcome.schedule_step - plain.schedule_step) > 1:
        return f"the schedule ended at step {outcome.schedule_step} of {plain.schedule_step}"
    # The last job's rates are the plain script's, up to a shift by one step.
    for back, rate in enumerate(reversed(outcome.rates), start=1):
        index = len(plain.rates) - back
        near = plain.rates[max(index - 1, 0) : index + 2]
        if not 0.99 * min(near) <= rate <= 1.01 * max(near):
            return f"step {index} had the rate {rate:.4f} in place of {plain.rates[index]:.4f}"
    return next((f"false warning: {text}" for text in warned if "after the last" not in text), None)


def find_stream_fault(seed, out, counts):
    """Interrupt a loop over untracked data, which must warn exactly if its data has restarted."""
    rng = random.Random(f"stream {seed}")
    name = rng.choice(sorted(RESTARTING | CONTINUING))
    source = rng.choice(SOURCES)
    ranks = rng.choice([1, 1, 2])
    for stop_after in (rng.randint(3, 12), None):
        train_on_stream(out, name, stop_after, source=source, ranks=ranks)
    has_warned = has_warned_of_restart(out)
    counts["restarted streams" if name in RESTARTING else "continued streams"] += 1
    return None if has_warned == (name in RESTARTING) else f"{name}: warned is {has_warned}"


# The search of the heap for unsaved schedulers would take a third of the time, and find none.
@mock.patch.object(InstanceFinder, "find_new", list)
def check_seeds(seeds):
    """Return the fault of each seed that has one, and the counts of what was drawn."""
    faults, counts = {}, Counter()
    for seed in seeds:
        with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings():
            warnings.simplefilter("ignore")
            try:
                fault = find_fault(draw_script(seed), Path(folder, "run"), counts)
                if seed % 3 == 0:
                    fault = fault or find_stream_fault(seed, Path(folder, "stream"), counts)
            except RankError as error:
                fault = repr(error.__cause__)
            except AssertionError as error:
                fault = str(error)
        if fault:
            faults[seed] = fault
    return faults, counts


def main():
    # As under pytest, checkpoints leave out this module's variables, which record each job.
    scopes.is_library = lambda module, file: True
    torch.optim.SGD(mlp().parameters())  # imports the rest of torch
    gc.freeze()  # a `break` searches the heap too
    with contextlib.redirect_stderr(io.StringIO()):
        faults, counts = check_seeds(range(*map(int, sys.argv[1:])))
    for seed, fault in faults.items():
        print(f"seed {seed}: {fault}\n    {draw_script(seed)}")
    print(json.dumps({"wrong": len(faults), **counts}))
    sys.exit(bool(faults))


if __name__ == "__main__":
    main()
