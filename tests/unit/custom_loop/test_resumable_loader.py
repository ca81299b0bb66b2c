"""`hpctrain.track` with the script's own loader: the next start goes on with the next sample."""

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

import hpctrain
from hpctrain.errors import EXIT_STOPPED
from hpctrain.runs.resume_warnings import read_warnings
from hpctrain.transport.threads import RankError, run_threads

N, BATCHES, EPOCHS = 22, 6, 3


def drawn() -> list[float]:
    return [random.random(), np.random.rand(), float(torch.rand(()))]  # noqa: NPY002


class Noisy(Dataset):
    """Each item is its number and what three generators say."""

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


class Telling(Stream):
    """It has a state, and nobody reads again what was taken."""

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


class Ahead(DataLoader):
    """Reads the next batch before it gives one."""

    def __iter__(self):
        batches = super().__iter__()
        following = next(batches, None)
        while following is not None:
            found, following = following, next(batches, None)
            yield found


class Choosy(DataLoader):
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


def own_generator():
    return torch.Generator().manual_seed(3)


KINDS = {
    "distributed": lambda **o: DataLoader(Noisy(), sampler=DistributedSampler(Noisy(), 2, 1), **o),
    "shuffled": lambda **o: DataLoader(Noisy(), shuffle=True, **o),
    "own generator": lambda **o: DataLoader(Noisy(), shuffle=True, generator=own_generator(), **o),
    "batch sampler": lambda batch_size, **o: DataLoader(
        Noisy(), batch_sampler=[[3, 1, 4], [1, 5], [9, 2, 6, 5], [3]], **o
    ),
    "endless": lambda **o: DataLoader(Noisy(), sampler=Endless(), **o),
    "shuffling": lambda **o: DataLoader(Noisy(), sampler=Shuffling(), **o),
    "ahead": lambda **o: Ahead(Noisy(), shuffle=True, **o),
    "choosy": lambda **o: Choosy(Noisy(), shuffle=True, **o),
    "stream": lambda **o: DataLoader(Stream(), **o),
    "accelerate": lambda **o: prepared(shuffle=True, **o),
    "stateful": lambda **o: stateful(Noisy(), shuffle=True, **o),
    "stateful stream": lambda **o: stateful(Stream(), **o),
    "telling stream": lambda **o: stateful(Telling(), **o),
}

NEEDS = {
    "accelerate": "accelerate",
    "stateful": "torchdata.stateful_dataloader",
    "stateful stream": "torchdata.stateful_dataloader",
    "telling stream": "torchdata.stateful_dataloader",
}


def require(kind):
    """Skip where its package is absent; ranks in threads cannot."""
    if kind in NEEDS:
        pytest.importorskip(NEEDS[kind])


def run(make, out, stop_at=None, tracked=True):
    """What a loop saw and drew, and its weights."""
    seen = []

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
                seen.append((epoch, x.tolist(), drawn()))
                if len(seen) == stop_at:
                    track._script.tracking._keeper.stop._stop_file_seen = True
        if tracked:
            track.join()
        return model.weight.tolist()

    if stop_at is None:
        return seen, run_threads(1, rank_program)
    with pytest.raises(RankError) as caught:
        run_threads(1, rank_program)
    assert isinstance(caught.value.__cause__, SystemExit)
    assert caught.value.__cause__.code == EXIT_STOPPED
    return seen, None


def goes_on(make, folder, stops):
    whole, weights = run(make, folder / "whole")
    for stop_at in stops:
        first, _ = run(make, folder / str(stop_at), stop_at)
        rest, found = run(make, folder / str(stop_at))
        assert first + rest == whole
        assert found == weights
        assert not read_warnings(folder / str(stop_at))


@pytest.mark.filterwarnings("ignore:.*set_vital")
@pytest.mark.parametrize("kind", KINDS)
def test_a_stopped_loop_goes_on_with_the_next_sample(tmp_path, kind):
    require(kind)
    goes_on(lambda: KINDS[kind](batch_size=4), tmp_path, [2, 7])


@pytest.mark.filterwarnings("ignore:.*set_vital")
@pytest.mark.parametrize(
    ("kind", "lasting"),
    [
        ("distributed", False),
        ("shuffled", True),
        ("endless", False),
        ("ahead", False),
        ("stream", False),
        ("accelerate", False),
        ("stateful", True),
        ("telling stream", False),
    ],
)
def test_transforms_in_worker_processes_draw_what_they_would_have(tmp_path, kind, lasting):
    require(kind)
    options = {"batch_size": 4, "num_workers": 2, "persistent_workers": lasting}
    goes_on(lambda: KINDS[kind](**options), tmp_path, [8])


def test_a_batch_left_out_early_in_the_first_pass_is_not_forgotten(tmp_path):
    """Near its end workers read as far ahead as if there had been none."""

    def make():
        return WithoutTheSecond(Noisy(), batch_size=2, num_workers=1)

    goes_on(make, tmp_path, range(1, -(-N // 2) - 1))


@pytest.mark.parametrize("kind", ["distributed", "shuffled", "own generator"])
def test_a_loop_sees_and_draws_what_it_does_without_tracking(tmp_path, kind):
    def make():
        return KINDS[kind](batch_size=4)

    assert run(make, tmp_path) == run(make, None, tracked=False)


def test_samples_that_were_taken_are_not_read_again(tmp_path):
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
def test_a_batch_that_was_only_fetched_comes_again(tmp_path, kind):
    """As the first one of a pass, before whose step a trainer has fetched the next."""
    seen = []

    def rank_program(comm, stops):
        torch.manual_seed(3)
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = KINDS[kind](batch_size=4, num_workers=1)
        with hpctrain.track(model, optimizer, loader=loader, out=tmp_path, comm=comm) as track:
            (tracked,) = track._script.tracking.loaders.values()
            tracked.ahead = 1
            for x in loader:
                seen.append(x[:, 0].tolist())
                track._script.tracking._keeper.stop._stop_file_seen = stops

    with pytest.raises(RankError):
        run_threads(1, lambda comm: rank_program(comm, True))
    run_threads(1, lambda comm: rank_program(comm, False))
    assert seen[0] == seen[1]
    assert sorted(sum(seen[1:], [])) == sorted([*range(N)] * (len(seen) // BATCHES))


def test_a_stream_says_that_it_is_read_again(tmp_path, capfd):
    def make():
        return DataLoader(Stream(), batch_size=4)

    run(make, tmp_path, stop_at=3)
    run(make, tmp_path)
    assert "loader: reads 3 batches once more" in capfd.readouterr().err


def test_what_the_status_says_and_an_evaluation_does_not_count(tmp_path):
    def rank_program(comm):
        model = nn.Linear(4, 1).double()
        data = Noisy()
        loader = DataLoader(data, batch_size=4, sampler=DistributedSampler(data, 2, comm.rank))
        given = type(loader)
        track = hpctrain.track(
            model,
            torch.optim.SGD(model.parameters(), lr=0.1),
            loader=loader,
            out=tmp_path,
            comm=comm,
        )
        found = []
        for _ in track.epochs(1):
            for number, _ in enumerate(loader, 1):
                with torch.no_grad():
                    assert sum(map(len, loader)) == N // 2
                tracking = track._script.tracking
                assert loader.batch == number
                found.append((tracking.step, tracking.samples, round(tracking.epoch, 2)))
        for copied in (copy.copy(loader), pickle.loads(pickle.dumps(loader))):
            assert type(copied) is given
        track.join()
        assert type(loader) is given
        return found

    assert run_threads(2, rank_program) == [[(1, 8, 0.33), (2, 16, 0.67), (3, 22, 1.0)]] * 2


def test_other_ranks_go_on_at_the_same_place_of_the_epoch(tmp_path, capfd):
    seen = []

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
                seen.extend((epoch, number) for number in x.tolist())
                if loader.batch == stop_at and epoch == 1:
                    track._script.tracking._keeper.stop._stop_file_seen = True
        track.join()

    with pytest.raises(RankError):
        run_threads(2, lambda comm: rank_program(comm, stop_at=10))
    run_threads(3, rank_program)
    assert set(seen) == {(epoch, number) for epoch in range(2) for number in range(240)}
    assert len(seen) - 480 <= 2 * 3 * 4
    assert "2 ranks saved it after 10 batches" in capfd.readouterr().err


def test_workers_end_with_a_script_whose_loader_did_not_start():
    """As where memory cannot be pinned: some workers run, and nobody ends them."""
    script = """
import time
from multiprocessing import get_context
from hpctrain.data.worker_signals import LeftAlone, starting_workers


def work():
    LeftAlone(None)(0)
    time.sleep(600)


with starting_workers():
    get_context("fork").Process(target=work, daemon=True).start()
    raise OSError("half of it")
"""
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=False, timeout=60
    )
    assert "half of it" in done.stderr
