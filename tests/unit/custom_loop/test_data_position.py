"""The position in the data after a resume: it is exact, or a warning says what differs."""

from __future__ import annotations

import importlib.util
import itertools
import random
import sys
from textwrap import indent

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, Sampler

import hpctrain
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.transport.threads import RankError, run_threads

pytestmark = pytest.mark.slow

DATA = list(range(12))


class ByEpoch(Sampler):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return len(DATA)

    def __iter__(self):
        return iter(random.Random(self.epoch).sample(DATA, len(DATA)))


class Stream(IterableDataset):
    epoch = 0
    set_epoch, __iter__ = ByEpoch.set_epoch, ByEpoch.__iter__


def distributed(comm):
    return DataLoader(DATA, 4, sampler=DistributedSampler(DATA, 1, 0))


def plain(comm):
    return DataLoader(DATA, 4, shuffle=True)


def stream(comm):
    return DataLoader(Stream(), 4)


def shared(comm):
    return hpctrain.share(DataLoader(DATA, 4, sampler=ByEpoch()), comm=comm)


def prepared(comm):
    import accelerate

    return accelerate.Accelerator(cpu=True).prepare(DataLoader(DATA, 4, shuffle=True))


def set_epoch(loader, epoch):
    (loader.dataset if isinstance(loader.dataset, Stream) else loader.sampler).set_epoch(epoch)


def job(out, loop, make=distributed, stop_at=None):
    """Run one job, and return what its loop gave to `train`."""
    trained = []

    def rank_program(comm):
        torch.manual_seed(0)
        model, loader, counters = nn.Linear(1, 1), make(comm), {"step": 0}
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

        def train(batch, *extra):
            trained.append((batch.tolist(), *extra))
            if len(trained) == stop_at:
                track._context.resume_manager._run_manager.stop._stop_file_seen = True

        with hpctrain.track(
            model, optimizer, loader=loader, held=counters, out=out, comm=comm
        ) as track:
            track.counters = counters
            loop(track, loader, train)

    if stop_at is None:
        run_threads(1, rank_program)
    else:
        with pytest.raises(RankError) as caught:
            run_threads(1, rank_program)
        assert isinstance(caught.value.__cause__, SystemExit)
    return trained


def warnings_of(out):
    return "\n".join(f"{category}: {text}" for category, text in read_resume_warnings(out))


def generator(track, loader, train):
    def endless():
        for epoch in itertools.count():
            set_epoch(loader, epoch)
            yield from loader

    batches = endless()
    for _ in track.steps(16):
        train(next(batches))


def restarted(track, loader, train, steps=None, by_step=False):
    batches, epoch = iter(loader), 0
    for step in steps or track.steps(16):
        try:
            batch = next(batches)
        except StopIteration:
            epoch += 1
            set_epoch(loader, step if by_step else epoch)
            batches = iter(loader)
            batch = next(batches)
        train(batch)


def restarted_by_step(track, loader, train):
    restarted(track, loader, train, by_step=True)


def restarted_with_saved_count(track, loader, train):
    def steps():
        while track.counters["step"] < 16:
            yield track.counters["step"]
            track.counters["step"] += 1

    restarted(track, loader, train, steps())


def enumerated(track, loader, train):
    for _ in range(6):
        for i, batch in enumerate(loader, loader.first_batch):
            train(batch, i)
            if len(batch) and i == 2:
                break


def epochs(track, loader, train):
    for epoch in track.epochs(2):
        if hasattr(loader.sampler, "set_epoch"):
            set_epoch(loader, epoch)
        for batch in loader:
            train(batch)


@pytest.mark.parametrize(
    ("loop", "make"),
    [
        (generator, distributed),
        (generator, stream),
        (generator, shared),
        (restarted, distributed),
        (restarted_by_step, distributed),
        (restarted_with_saved_count, distributed),
        (enumerated, distributed),
        (enumerated, shared),
        pytest.param(enumerated, prepared, marks=pytest.mark.frameworks("accelerate")),
    ],
)
def test_a_loop_continues_exactly_and_without_a_warning(tmp_path, loop, make):
    parts = [job(tmp_path / "parts", loop, make, stop_at) for stop_at in (7, 2, None)]
    assert sum(parts, []) == job(tmp_path / "whole", loop, make)
    assert not warnings_of(tmp_path / "parts")


@pytest.mark.parametrize("shares", [False, True])
def test_another_batch_size_continues_at_the_same_sample(tmp_path, shares):
    def sized(size):
        loader = DataLoader(DATA, size)
        return lambda comm: hpctrain.share(loader, comm=comm) if shares else loader

    job(tmp_path, epochs, sized(2), stop_at=4)
    assert job(tmp_path, epochs, sized(4))[0] == ([8, 9, 10, 11],)
    assert "the batch size was 2 and is 4" in warnings_of(tmp_path)


def test_another_length_with_another_batch_size_causes_a_warning(tmp_path):
    job(tmp_path, epochs, lambda _: DataLoader(DATA, 4), stop_at=1)
    job(tmp_path, epochs, lambda _: DataLoader(DATA[:11], 1))
    assert "changed: loader has changed" in warnings_of(tmp_path)
    assert "the dataset length was 12 and is 11" in warnings_of(tmp_path)


@pytest.mark.parametrize("kind", ["given", "shared", "stream"])
def test_a_changed_sample_order_causes_a_warning(tmp_path, kind):
    def ordered(order):
        class Hidden(IterableDataset):
            def __iter__(self):
                return iter(order)

        class Drawn(Sampler):
            __len__, __iter__ = ByEpoch.__len__, Hidden.__iter__

        loader = DataLoader(Hidden(), 4)
        if kind != "stream":
            loader = DataLoader(DATA, 4, sampler=Drawn())
        return lambda comm: hpctrain.share(loader, comm=comm) if kind == "shared" else loader

    job(tmp_path, epochs, ordered(DATA), stop_at=1)
    job(tmp_path, epochs, ordered(DATA[::-1]))
    values = "[0, 1, 2, 3] and now begins with [11, 10, 9, 8]"
    assert ("begins with another batch" if kind == "stream" else values) in warnings_of(tmp_path)


def test_a_wrong_sampler_epoch_causes_a_warning(tmp_path):
    def loop(track, loader, train):
        for epoch, _ in enumerate(track.epochs(2)):
            set_epoch(loader, epoch)
            for batch in loader:
                train(batch)

    job(tmp_path, loop, stop_at=4)
    job(tmp_path, loop)
    assert "set_epoch(1), and the resumed script has set 0" in warnings_of(tmp_path)


def scripted(folder, source):
    """Return a loop whose source is a module of its own."""
    script = folder / "train.py"
    header = "from itertools import *\nbar = lambda items: (x for x in items)\n"
    body = indent(f"optimizer = track.model.optimizer\n{source}", " ")
    script.write_text(f"{header}def loop(track, loader, train):\n{body}")
    spec = importlib.util.spec_from_file_location("scripted_loop", script)
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.loop


@pytest.fixture(autouse=True)
def forget_script():
    yield
    if module := sys.modules.pop("scripted_loop", None):
        assert "enumerate" not in vars(module)


EPOCHS = "for epoch in track.epochs(4):\n "
ENDLESS = "endless = (x for _ in count() for x in loader)\n"


@pytest.mark.parametrize(
    "source",
    [
        EPOCHS + "for i, x in enumerate(loader): train(x, i)",
        EPOCHS + "for i, x in enumerate(bar(loader), start=1): train(x, i)",
        EPOCHS + "for i, (x, _) in bar(enumerate(zip(loader, count()), 3 * epoch)): train(x, i)",
        "for _ in range(4):\n for i, x in enumerate(loader):\n  train(x, i)\n  if i == 2: break",
        ENDLESS + "for i, x in enumerate(endless):\n train(x, i)\n if i == 11: break",
        ENDLESS + "both = enumerate(endless)\nfor _ in track.steps(12): train(*next(both)[::-1])",
        # These count correctly by themselves.
        EPOCHS + "first = loader.first_batch\n for i, x in enumerate(loader): train(x, first + i)",
        EPOCHS + "for x in loader: train(x, *enumerate('ab'))",
        ENDLESS
        + "for _ in track.steps(12):\n for i, x in enumerate(islice(endless, 1)): train(x, i)",
    ],
)
def test_enumerate_counts_as_without_a_stop(tmp_path, source):
    loop = scripted(tmp_path, source)
    parts = [job(tmp_path / "parts", loop, plain, stop_at) for stop_at in (4, 1, 1, 2, None)]
    assert sum(parts, []) == job(tmp_path / "whole", loop, plain)
    assert "enumerate" not in warnings_of(tmp_path / "parts")


@pytest.mark.parametrize("start", ["0", "(lambda: loader.first_batch)()"])
@pytest.mark.parametrize("shares", [False, True])
def test_enumerate_follows_another_batch_size(tmp_path, start, shares):
    def sized(size):
        loader = DataLoader(DATA, size)
        return lambda comm: hpctrain.share(loader, comm=comm) if shares else loader

    loop = scripted(tmp_path, f"for i, x in enumerate(loader, {start}): train(x, i)")
    job(tmp_path / "run", loop, sized(2), stop_at=4)
    assert job(tmp_path / "run", loop, sized(4)) == [([8, 9, 10, 11], 2)]


@pytest.mark.parametrize(
    ("source", "remedy"),
    [
        ("for i, x in zip(range(2), loader): optimizer.step()", r"range\(2\) begins again"),
        ("for x in islice(loader, 2): optimizer.step()", "Subtract loader.first_batch"),
        ("b = cycle(loader)\nfor _ in track.steps(4): next(b), optimizer.step()", "yield from"),
        ("b = iter(loader)\nfor _ in range(2):\n next(b)\n optimizer.step()", "track.steps"),
    ],
)
def test_the_first_job_refuses_a_limit_that_would_restart(tmp_path, source, remedy):
    with pytest.raises(RankError, match=f"UsageError.*{remedy}"):
        job(tmp_path / "run", scripted(tmp_path, source))


@pytest.mark.parametrize(
    "source",
    [
        "for x, _ in zip(loader, cycle(track.counters)): optimizer.step()",
        "for _, x in zip(track.steps(2), loader): optimizer.step()",
        "b = cycle(loader)\nfor _ in track.steps(3): next(b), optimizer.step()",
        "limit = None\nfor x in islice(loader, limit): optimizer.step()",
        "left = 2 - loader.first_batch\nfor x in islice(loader, left): optimizer.step()",
        "for x in islice(loader, 2): train(x)\nfor x in loader: optimizer.step()",
        ENDLESS + "for _ in 'ab':\n for x in islice(endless, 2): train(x)\n optimizer.step()",
    ],
)
def test_a_similar_loop_is_not_refused(tmp_path, source):
    job(tmp_path / "run", scripted(tmp_path, source))
