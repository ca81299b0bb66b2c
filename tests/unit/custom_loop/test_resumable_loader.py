"""`hpctrain.track` with the script's own loader: a resumed run continues with the next sample."""

from __future__ import annotations

import copy
import pickle
import random
import subprocess
import sys

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import (
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    Sampler,
    get_worker_info,
)
from torch.utils.data.dataloader import _BaseDataLoaderIter

import hpctrain
from hpctrain.errors import EXIT_STOPPED
from hpctrain.runs.resume_warnings import read_resume_warnings
from hpctrain.transport.threads import RankError, run_threads
from tests.support import framework_runs
from tests.support.leaks import end_data_workers

pytestmark = pytest.mark.slow

N, BATCHES, EPOCHS = 22, 6, 3


def drawn() -> list[float]:
    return [random.random(), np.random.rand(), float(torch.rand(()))]  # noqa: NPY002


class Noisy(Dataset):
    """Each item is its number and a random number from each of three RNGs."""

    def __len__(self):
        return N

    def __getitem__(self, index):
        return torch.tensor([float(index), *drawn()], dtype=torch.float64)


class Stream(IterableDataset):
    taken = 0

    def __iter__(self):
        info = get_worker_info()
        first, every = (info.id, info.num_workers) if info else (0, 1)
        for index in range(first, N, every)[self.taken :]:
            self.taken += 1
            yield torch.tensor([float(index), *drawn()], dtype=torch.float64)
        self.taken = 0


class StatefulStream(Stream):
    """A stream with a state dict, so that consumed items are not read again."""

    def state_dict(self):
        return {"taken": self.taken}

    def load_state_dict(self, state):
        self.taken = state["taken"]


class Endless(Sampler):
    """Draws again on its way, when the loop has drawn as well."""

    def __len__(self):
        return 2 * N

    def __iter__(self):
        for _ in range(2):
            yield from torch.randperm(N).tolist()


class Shuffling(Sampler):
    """Shuffles what the last pass left, by a generator of its own."""

    def __init__(self):
        self.order, self.random = list(range(N)), random.Random(3)

    def __len__(self):
        return N

    def __iter__(self):
        self.random.shuffle(self.order)
        return iter(self.order.copy())


class Prefetching(DataLoader):
    """Reads the next batch before it gives one."""

    def __iter__(self):
        batches = super().__iter__()
        following = next(batches, None)
        while following is not None:
            result, following = following, next(batches, None)
            yield result


class Filtering(DataLoader):
    """Leaves out some of its batches."""

    def __iter__(self):
        return (x for x in super().__iter__() if x[0, 0] > 4)


class WithoutTheSecond(DataLoader):
    """Leaves out one batch of each pass."""

    def __iter__(self):
        return (x for x in super().__iter__() if x[0, 0] != 2)


def prepared(**options):
    import accelerate

    return accelerate.Accelerator(cpu=True).prepare(DataLoader(Noisy(), **options))


def stateful(data, **options):
    from torchdata.stateful_dataloader import StatefulDataLoader

    return StatefulDataLoader(data, **options)


def seeded_generator():
    return torch.Generator().manual_seed(3)


KINDS = {
    "distributed": lambda **o: DataLoader(Noisy(), sampler=DistributedSampler(Noisy(), 2, 1), **o),
    "shuffled": lambda **o: DataLoader(Noisy(), shuffle=True, **o),
    "own generator": lambda **o: DataLoader(
        Noisy(), shuffle=True, generator=seeded_generator(), **o
    ),
    "batch sampler": lambda batch_size, **o: DataLoader(
        Noisy(), batch_sampler=[[3, 1, 4], [1, 5], [9, 2, 6, 5], [3]], **o
    ),
    "endless": lambda **o: DataLoader(Noisy(), sampler=Endless(), **o),
    "shuffling": lambda **o: DataLoader(Noisy(), sampler=Shuffling(), **o),
    "ahead": lambda **o: Prefetching(Noisy(), shuffle=True, **o),
    "choosy": lambda **o: Filtering(Noisy(), shuffle=True, **o),
    "stream": lambda **o: DataLoader(Stream(), **o),
    "accelerate": lambda **o: prepared(shuffle=True, **o),
    "stateful": lambda **o: stateful(Noisy(), shuffle=True, **o),
    "stateful stream": lambda **o: stateful(Stream(), **o),
    "stream with state": lambda **o: stateful(StatefulStream(), **o),
}

NEEDS = {
    "accelerate": "accelerate",
    "stateful": "torchdata",
    "stateful stream": "torchdata",
    "stream with state": "torchdata",
}


@pytest.fixture(autouse=True)
def end_workers_of_stopped_loops(monkeypatch):
    iterators = []
    create = _BaseDataLoaderIter.__init__

    def create_and_keep(iterator, loader):
        create(iterator, loader)
        iterators.append(iterator)

    monkeypatch.setattr(_BaseDataLoaderIter, "__init__", create_and_keep)
    yield
    end_data_workers(iterators)


def case(kind, *values):
    """Return a test's parameters, marked with the framework that this kind of loader needs."""
    marks = [pytest.mark.frameworks(NEEDS[kind])] if kind in NEEDS else []
    return pytest.param(kind, *values, marks=marks)


def run(make, out, stop_at=None, tracked=True):
    """Return a loop's batches and random numbers, and its final weights."""
    trained = []

    def rank_program(comm):
        random.seed(1)
        np.random.seed(2)  # noqa: NPY002
        torch.manual_seed(3)
        model = nn.Linear(4, 1).double()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        loader = make()
        if tracked:
            track = hpctrain.track(model, optimizer, loader=loader, out=out, comm=comm)
        for epoch in track.epochs(EPOCHS) if tracked else range(EPOCHS):
            if hasattr(loader.sampler, "set_epoch"):
                loader.sampler.set_epoch(epoch)
            for x in loader:
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
                trained.append((epoch, x.tolist(), drawn()))
                if len(trained) == stop_at:
                    track._context.resume_manager._run_manager.stop._stop_file_seen = True
        if tracked:
            track.join()
        return model.weight.tolist()

    if stop_at is None:
        return trained, run_threads(1, rank_program)
    with pytest.raises(RankError) as caught:
        run_threads(1, rank_program)
    assert isinstance(caught.value.__cause__, SystemExit)
    assert caught.value.__cause__.code == EXIT_STOPPED
    return trained, None


def assert_resumes(make, folder, stops):
    expected, weights = run(make, folder / "whole")
    for stop_at in stops:
        first, _ = run(make, folder / str(stop_at), stop_at)
        rest, result = run(make, folder / str(stop_at))
        assert first + rest == expected
        assert result == weights
        assert not read_resume_warnings(folder / str(stop_at))


@pytest.mark.filterwarnings("ignore:.*set_vital")
@pytest.mark.parametrize("kind", [case(kind) for kind in KINDS])
def test_a_stopped_loop_resumes_with_the_next_sample(tmp_path, kind):
    assert_resumes(lambda: KINDS[kind](batch_size=4), tmp_path, [2, 7])


@pytest.mark.filterwarnings("ignore:.*set_vital")
@pytest.mark.parametrize(
    ("kind", "lasting"),
    [
        ("distributed", False),
        ("shuffled", True),
        ("endless", False),
        ("ahead", False),
        ("stream", False),
        case("accelerate", False),
        case("stateful", True),
        case("stream with state", False),
    ],
)
def test_random_transforms_in_workers_resume_exactly(tmp_path, kind, lasting):
    options = {"batch_size": 4, "num_workers": 2, "persistent_workers": lasting}
    assert_resumes(lambda: KINDS[kind](**options), tmp_path, [8])


class LazyDraws(Sampler):
    """A sampler that draws each index when it is needed, and not from torch."""

    def __iter__(self):
        return (random.randrange(1000) for _ in range(8))


class WithNoise:
    def __getitem__(self, index):
        return torch.tensor([index, random.random()])


@pytest.mark.parametrize("entry", ["persistent workers", "own generator"])
def test_epochs_differ_although_nothing_draws_from_torch(tmp_path, entry):
    def train(comm, out, seen, stop_at=None):
        random.seed(1)
        torch.manual_seed(3)
        model = nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
        options = {
            "persistent workers": {"num_workers": 1, "persistent_workers": True},
            "own generator": {"generator": torch.Generator()},
        }
        loader = DataLoader(WithNoise(), 4, sampler=LazyDraws(), **options[entry])
        track = hpctrain.track(model, optimizer, loader=loader, out=out, comm=comm)
        for _ in track.epochs(5):
            for batch in loader:
                optimizer.zero_grad()
                model(batch).sum().backward()
                optimizer.step()
                seen.append(batch.T.tolist())
                if len(seen) == stop_at:
                    framework_runs.stop(comm)
        track.join()

    whole, parts = [], []
    framework_runs.run(train, tmp_path / "whole", whole)
    for stop_at in 4, 5, None:
        framework_runs.run(train, tmp_path / "parts", parts, stop_at)
    assert parts == whole
    assert len({tuple(indices) for indices, _ in whole}) == len(whole)
    assert len({tuple(noise) for _, noise in whole}) == len(whole)


def test_a_loader_that_drops_an_early_batch_resumes_exactly(tmp_path):
    """Near the end of the epoch, workers prefetch as if no batch had been dropped."""

    def make():
        return WithoutTheSecond(Noisy(), batch_size=2, num_workers=1)

    assert_resumes(make, tmp_path, range(1, -(-N // 2) - 1))


@pytest.mark.parametrize("kind", ["distributed", "shuffled", "own generator"])
def test_tracking_changes_neither_samples_nor_random_numbers(tmp_path, kind):
    def make():
        return KINDS[kind](batch_size=4)

    assert run(make, tmp_path) == run(make, None, tracked=False)


def test_consumed_samples_are_not_loaded_again(tmp_path):
    read = []

    class Noted(Noisy):
        def __getitem__(self, index):
            read.append(index)
            return super().__getitem__(index)

    def make():
        return DataLoader(Noted(), batch_size=4)

    run(make, tmp_path, stop_at=3)
    run(make, tmp_path)
    assert read == list(range(N)) * EPOCHS


@pytest.mark.parametrize("kind", ["shuffled", "endless"])
def test_a_prefetched_batch_is_repeated_after_a_resume(tmp_path, kind):
    """A trainer fetches the second batch of an epoch before it trains on the first."""
    trained = []

    def rank_program(comm, stops):
        torch.manual_seed(3)
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = KINDS[kind](batch_size=4, num_workers=1)
        with hpctrain.track(model, optimizer, loader=loader, out=tmp_path, comm=comm) as track:
            (tracked,) = track._context.resume_manager.loaders.values()
            tracked.num_prefetched = 1
            for x in loader:
                trained.append(x[:, 0].tolist())
                track._context.resume_manager._run_manager.stop._stop_file_seen = stops

    with pytest.raises(RankError):
        run_threads(1, lambda comm: rank_program(comm, True))
    run_threads(1, lambda comm: rank_program(comm, False))
    assert trained[0] == trained[1]
    assert sorted(sum(trained[1:], [])) == sorted([*range(N)] * (len(trained) // BATCHES))


def test_replaying_a_stream_prints_a_notice(tmp_path, capfd):
    def make():
        return DataLoader(Stream(), batch_size=4)

    run(make, tmp_path, stop_at=3)
    run(make, tmp_path)
    assert "loader: reads 3 batches once more" in capfd.readouterr().err


def test_progress_counts_training_batches_but_not_validation(tmp_path):
    def rank_program(comm):
        model = nn.Linear(4, 1).double()
        data = Noisy()
        loader = DataLoader(data, batch_size=4, sampler=DistributedSampler(data, 2, comm.rank))
        original = type(loader)
        track = hpctrain.track(
            model,
            torch.optim.SGD(model.parameters(), lr=0.1),
            loader=loader,
            out=tmp_path,
            comm=comm,
        )
        result = []
        for _ in track.epochs(1):
            for number, _ in enumerate(loader, 1):
                with torch.no_grad():
                    assert sum(map(len, loader)) == N // 2
                tracking = track._context.resume_manager
                assert loader.batch == number
                result.append(
                    (
                        tracking.position.step,
                        tracking.position.samples,
                        round(tracking.position.epoch, 2),
                    )
                )
        for copied in (copy.copy(loader), pickle.loads(pickle.dumps(loader))):
            assert type(copied) is original
        track.join()
        assert type(loader) is original
        return result

    assert run_threads(2, rank_program) == [[(1, 8, 0.33), (2, 16, 0.67), (3, 22, 1.0)]] * 2


def test_another_world_size_resumes_at_the_same_point_of_the_epoch(tmp_path, capfd):
    trained = []

    def rank_program(comm, stop_at=None):
        data = list(range(240))
        model = nn.Linear(1, 1).double()
        loader = DataLoader(data, 4, sampler=DistributedSampler(data, comm.size, comm.rank))
        track = hpctrain.track(
            model,
            torch.optim.SGD(model.parameters(), lr=0.1),
            loader=loader,
            out=tmp_path,
            comm=comm,
        )
        for epoch in track.epochs(2):
            loader.sampler.set_epoch(epoch)
            for x in loader:
                trained.extend((epoch, number) for number in x.tolist())
                if loader.batch == stop_at and epoch == 1:
                    track._context.resume_manager._run_manager.stop._stop_file_seen = True
        track.join()

    with pytest.raises(RankError):
        run_threads(2, lambda comm: rank_program(comm, stop_at=10))
    run_threads(3, rank_program)
    assert set(trained) == {(epoch, number) for epoch in range(2) for number in range(240)}
    assert len(trained) - 480 <= 2 * 3 * 4
    assert "2 ranks saved it after 10 batches" in capfd.readouterr().err


@pytest.mark.cold
def test_workers_exit_when_the_script_fails_during_loader_startup():
    """Startup fails, as when memory cannot be pinned, after some workers have started."""
    script = """
import time
from multiprocessing import get_context
from hpctrain.data.loading.worker_signals import IgnoreStopSignals, shield_workers_from_signals


def work():
    IgnoreStopSignals(None)(0)
    time.sleep(600)


with shield_workers_from_signals():
    get_context("fork").Process(target=work, daemon=True).start()
    raise OSError("half of it")
"""
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=False, timeout=60
    )
    assert "half of it" in done.stderr


class Carrying(IterableDataset):
    """A stream whose every pass changes its state."""

    def __init__(self, state, advance):
        self.state = copy.deepcopy(state)
        self.advance = advance

    def __iter__(self):
        self.advance(self)
        return iter(torch.ones(2, 4, dtype=torch.float64))


def next_shard(stream):
    stream.state += 1


def test_a_stream_in_persistent_workers_causes_a_warning_at_the_first_batch(tmp_path):
    options = {"num_workers": 1, "persistent_workers": True}
    run(lambda: DataLoader(Carrying(0, next_shard), **options), tmp_path, stop_at=1)
    ((category, text),) = read_resume_warnings(tmp_path)
    assert (category, "Carrying in persistent workers" in text) == ("data", True)


@pytest.mark.parametrize(
    ("state", "advance"),
    [
        (0, next_shard),
        (["a", "b"], lambda stream: stream.state.reverse()),
        (random.Random(0), lambda stream: stream.state.random()),
        (np.random.default_rng(0), lambda stream: stream.state.random()),
    ],
)
def test_a_stream_with_unsaved_state_causes_a_warning_in_the_first_job(state, advance, tmp_path):
    run(lambda: DataLoader(Carrying(state, advance)), tmp_path, stop_at=3)
    ((_, text),) = read_resume_warnings(tmp_path)
    assert "Carrying, which changes its attribute state" in text
