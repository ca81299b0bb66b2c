"""Loops over data that `track` does not hold, which a resume either restarts or continues."""

import contextlib
import itertools

import torch
from torch.utils.data import DataLoader

import hpctrain
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.transport.threads import run_threads
from tests.support.random_sources import RandomSource
from tests.support.resuming import mlp

N_STEPS = 20
EPOCH_STEPS = 5


def read(indices, stream):
    return (sample for _, sample in zip(indices, stream, strict=False))


def nested_steps(track):
    for _ in track.epochs(N_STEPS // EPOCH_STEPS):
        yield from track.steps(EPOCH_STEPS)


def steps_in_stages(track):
    for _ in range(N_STEPS // EPOCH_STEPS):
        yield from track.steps(EPOCH_STEPS)


# Each takes the handle and a shuffled list, and returns the sample of each step.
RESTARTING = {
    "zipped order": lambda track, order: read(track.steps(N_STEPS), order),
    "own sampler": lambda track, order: read(
        track.steps(N_STEPS), DataLoader(range(1000), sampler=order)
    ),
    "across epochs": lambda track, order: read(nested_steps(track), itertools.count()),
    "only epochs": lambda track, order: read(track.epochs(N_STEPS), order),
}
CONTINUING = {
    "indexed order": lambda track, order: (order[step] for step in track.steps(N_STEPS)),
    "shuffled loader": lambda track, order: read(
        track.steps(N_STEPS), DataLoader(order, shuffle=True)
    ),
    "constant": lambda track, order: read(track.steps(N_STEPS), itertools.repeat(1)),
    "small cycle": lambda track, order: (step % EPOCH_STEPS for step in track.steps(N_STEPS)),
    "equal epochs": lambda track, order: nested_steps(track),
    "equal stages": lambda track, order: steps_in_stages(track),
}


def train_on_stream(out, name, stop_after, *, source="torch", ranks=1, wrap=lambda model: model):
    """Run one job. `wrap` returns what the loop calls in place of the model."""

    def script(comm):
        model = mlp()
        forward = wrap(model)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        rng = RandomSource(source, seed=0)
        track = hpctrain.track(model, optimizer, out=out, comm=comm, **rng.tracked)
        with contextlib.suppress(SystemExit), track:
            samples = (RESTARTING | CONTINUING)[name](track, rng.permutation(1000))
            for done, sample in enumerate(samples, 1):
                forward(torch.full((1, 4), int(sample) / 1000)).mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                if done == stop_after:
                    track._context.resume_manager._run_manager.stop._stop_file_seen = True

    run_threads(ranks, script)


def has_warned_of_restart(out):
    return any("same inputs" in text for _, text in read_resume_warnings(out))
