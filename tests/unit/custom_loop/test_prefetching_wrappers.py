"""A loader that a wrapper reads ahead of the loop resumes with the same batches and bits."""

from __future__ import annotations

import itertools
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch.utils.data import DataLoader

from hpctrain.errors import UsageError
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.transport.threads import RankError
from tests.support.prefetchers import DATA, Ahead, counted, inner, job, noisy


class OwnGenerator(Ahead):
    def __init__(self, loader):
        super().__init__(loader, 2)
        self.rng = random.Random(0)

    def transform(self, batch):
        return batch + self.rng.random() / 8


class WithNext:
    """A prefetcher that starts when it is created, and ends a pass with None."""

    def __init__(self, loader):
        self.source = loader
        self.reset()

    def reset(self):
        self.batches = iter(self.source)
        self.preload()

    def preload(self):
        batch = next(self.batches, None)
        self.waiting = None if batch is None else noisy(batch)

    def next(self):
        batch = self.waiting
        self.preload()
        return batch


def peeked(track, loader, train):
    assert next(iter(loader)) is not None
    counted(track, loader, train)


def created_each_epoch(track, loader, train):
    for _ in track.epochs(2):
        prefetcher = WithNext(loader)
        track.model.optimizer.zero_grad()
        i = loader.first_batch
        while (batch := prefetcher.next()) is not None:
            train(batch, i)
            i += 1


def reset_each_epoch(track, prefetcher, train):
    for _ in track.epochs(2):
        prefetcher.reset()
        while (batch := prefetcher.next()) is not None:
            train(batch)


def endless(loader):
    while True:
        yield from loader


def steps_outside(track, loader, train):
    batches = endless(loader)
    for step in track.steps(14):
        train(next(batches), step)


def steps_inside(track, loader, train):
    steps_outside(track, Ahead(endless(loader), 2), train)


def accumulating_and_skipping(track, loader, train):
    for _ in track.epochs(3):
        for i, batch in enumerate(loader, loader.first_batch):
            if i not in (0, 2):
                train(batch, i, update=i % 2)


def grouped(track, loader, train):
    def pairs():
        batches = iter(loader)
        while group := [noisy(batch) for batch in itertools.islice(batches, 2)]:
            yield torch.cat(group)

    for _ in track.epochs(3):
        for batch in pairs():
            train(batch)


def filtered(track, loader, train):
    for _ in track.epochs(2):
        for batch in (b for i, b in enumerate(loader, loader.first_batch) if i):
            train(batch)


def counted_plainly(track, loader, train):
    def prefetch():
        waiting = None
        for i, batch in enumerate(loader):
            if waiting:
                yield waiting
            waiting = batch, i
        yield waiting

    for _ in track.epochs(2):
        for j, (batch, i) in enumerate(prefetch()):
            train(batch, i, j)


def counted_after_creation(track, loader, train):
    for _ in track.epochs(2):
        prefetcher = WithNext(loader)
        for i, batch in enumerate(
            itertools.takewhile(torch.is_tensor, (prefetcher.next() for _ in range(9)))
        ):
            train(batch, i)


def plain(loader):
    return loader


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("loop", "give"),
    [
        (counted, Ahead),
        slow(counted, OwnGenerator),
        slow(counted, lambda loader: Ahead(Ahead(loader))),
        slow(inner, plain),
        slow(peeked, Ahead),
        slow(created_each_epoch, plain),
        slow(reset_each_epoch, WithNext),
        slow(steps_outside, lambda loader: Ahead(loader, 2)),
        slow(steps_inside, plain),
        slow(accumulating_and_skipping, Ahead),
        slow(accumulating_and_skipping, plain),
        slow(grouped, plain),
        slow(filtered, plain),
        slow(counted_plainly, plain),
        slow(counted_after_creation, plain),
    ],
)
def test_a_resume_loses_no_prefetched_batch(tmp_path, loop, give):
    whole = job(tmp_path / "whole", loop, give=give)
    # The first stop is requested inside an epoch, and the second one near its end.
    parts = [job(tmp_path / "parts", loop, stop_at, give) for stop_at in (2, 3, None)]
    assert len(parts[0]) <= 3
    assert sum(parts, []) == whole
    assert not read_resume_warnings(tmp_path / "parts")


@pytest.mark.slow
def test_a_prefetcher_around_a_shared_loader_resumes_exactly(tmp_path):
    parts = [job(tmp_path / "parts", counted, stop, Ahead, shares=True) for stop in (3, None)]
    assert sum(parts, []) == job(tmp_path / "whole", counted, give=Ahead, shares=True)


@pytest.mark.slow
def test_a_prefetching_thread_causes_a_warning_and_defers_a_stop_to_the_epoch_end(tmp_path):
    def loop(track, loader, train):
        for _ in track.epochs(2):
            with ThreadPoolExecutor(1) as pool:
                batches = pool.submit(list, loader).result()
            for batch in batches:
                train(batch)

    parts = [job(tmp_path / "parts", loop, stop_at) for stop_at in (3, None)]
    assert sum(parts, []) == job(tmp_path / "whole", loop)
    assert "background thread" in read_resume_warnings(tmp_path / "parts")[0][1]


@pytest.mark.slow
@pytest.mark.parametrize("is_kept", [True, False])
def test_a_run_with_persistent_validation_workers_resumes_exactly(tmp_path, is_kept):
    def loop(track, loader, train):
        kept = DataLoader(DATA, 6, num_workers=1, persistent_workers=True)
        for _ in track.epochs(3):
            for batch in loader:
                train(batch)
            list(kept if is_kept else DataLoader(DATA, 6, num_workers=1, persistent_workers=True))

    parts = [job(tmp_path / "parts", loop, stop_at) for stop_at in (8, None)]
    assert sum(parts, []) == job(tmp_path / "whole", loop)


def test_a_prefetcher_started_before_track_causes_a_warning(tmp_path):
    def loop(track, prefetcher, train):
        for _ in track.steps(2):
            train(prefetcher.next())

    job(tmp_path, loop, give=WithNext)
    assert "began to read before track" in read_resume_warnings(tmp_path)[0][1]


def test_a_wrapper_around_two_loaders_is_refused(tmp_path):
    with pytest.raises(RankError, match="each of them: loader.loader, loader.depth") as caught:
        job(tmp_path, counted, give=lambda loader: Ahead(loader, DataLoader(DATA)))
    assert isinstance(caught.value.__cause__, UsageError)
