"""`hpctrain.share`: all ranks together see what one process sees, in the same order."""

from __future__ import annotations

import copy
import io
import random
import tempfile
from multiprocessing import util
from queue import Queue
from threading import Thread, get_ident

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    TensorDataset,
    WeightedRandomSampler,
    random_split,
)

from hpctrain import attach, share
from hpctrain.errors import UsageError
from hpctrain.transport.threads import RankError, run_threads

pytestmark = pytest.mark.slow

N = 23


class Noisy(Dataset):
    """Each item is its number and a random number from each of three RNGs."""

    def __len__(self):
        return N

    def __getitem__(self, index):
        drawn = [random.random(), np.random.rand(), float(torch.rand(()))]  # noqa: NPY002
        return torch.tensor([float(index), *drawn], dtype=torch.float64)


def make(kind: str, workers: int = 0) -> DataLoader:
    if kind == "shuffled":
        return DataLoader(Noisy(), batch_size=5, shuffle=True, num_workers=workers)
    if kind == "own generator":
        local = torch.Generator().manual_seed(3)
        return DataLoader(Noisy(), batch_size=5, shuffle=True, generator=local, drop_last=True)
    if kind == "weighted":
        sampler = WeightedRandomSampler(torch.arange(1.0, N + 1), 17)
        return DataLoader(Noisy(), batch_size=4, sampler=sampler)
    return DataLoader(Noisy(), batch_sampler=[[3, 1, 4], [1, 5], [9, 2, 6, 5], [3]])


def global_batches(
    size: int, kind: str, passes: int = 2, workers: int = 0, **options
) -> list[list[list]]:
    """By batch: the rows of all ranks, in rank order, with repetitions."""

    def rank_program(comm):
        torch.manual_seed(5 + 10 * comm.rank)
        loader = share(make(kind, workers), comm=comm, **options)
        rows = []
        for _ in range(passes):
            torch.rand(comm.rank + 1)  # as dropout: it must not matter
            rows += [batch.tolist() for batch in loader]
        return rows

    by_rank = run_threads(size, rank_program)
    assert len({len(rows) for rows in by_rank}) == 1
    return [[row for rows in batch for row in rows] for batch in zip(*by_rank, strict=True)]


@pytest.mark.parametrize("kind", ["shuffled", "own generator", "weighted", "given"])
def test_batches_are_the_same_at_any_world_size(kind):
    alone = global_batches(1, kind)
    for size in (2, 3):
        for local, expected in zip(global_batches(size, kind), alone, strict=True):
            # A rank without samples repeats one that does not count.
            assert {tuple(row) for row in local} == {tuple(row) for row in expected}
            assert [r for i, r in enumerate(local) if r not in local[:i]] == expected
    numbers = [[row[0] for row in batch] for batch in alone]
    assert numbers[: len(numbers) // 2] != numbers[len(numbers) // 2 :] or kind == "given"
    assert len({row[1] for batch in alone for row in batch}) == sum(map(len, alone))


def test_worker_processes_do_not_change_the_batches():
    assert global_batches(1, "shuffled", workers=2) == global_batches(1, "shuffled")


def test_per_rank_batches_combine_into_global_batches():
    alone, together = (
        global_batches(1, "shuffled", 1),
        global_batches(2, "shuffled", 1, per_rank=True),
    )
    assert [len(batch) for batch in together] == [10, 10, 3]
    assert [row for batch in together for row in batch] == [row for batch in alone for row in batch]


@pytest.mark.parametrize(("before", "after"), [(4, 2), (2, 3)])
def test_per_rank_batches_resume_at_another_world_size(before, after):
    def rank_program(comm, state=None):
        loader = share(DataLoader(TensorDataset(torch.arange(48)), 2), comm=comm, per_rank=True)
        if state:
            loader.load_state_dict(state)
        rows = []
        for (x,) in loader:
            rows += x.tolist()
            if not state and loader.batch == 2:
                return rows, loader.state_dict()
        return rows, None

    first = run_threads(before, rank_program)
    rest = run_threads(after, lambda comm: rank_program(comm, first[0][1]))
    assert sorted(row for rows, _ in first + rest for row in rows) == list(range(48))


def test_an_epoch_resumes_at_the_saved_batch():
    def rank_program(comm, kind, left):
        torch.manual_seed(1)
        loader, rows = share(make(kind), comm=comm), []
        for _ in range(2):
            for batch in loader:
                rows.append(batch.tolist())
                if len(rows) == left:
                    again = share(make(kind), comm=comm)
                    again.load_state_dict(loader.state_dict())
                    return rows + [b.tolist() for b in again] + [b.tolist() for b in again]
        return rows

    for kind in ("shuffled", "own generator"):
        for left in (3, 7):
            expected = run_threads(2, lambda comm, k=kind: rank_program(comm, k, None))
            parts = run_threads(2, lambda comm, k=kind, n=left: rank_program(comm, k, n))
            for item, other in zip(expected, parts, strict=True):
                assert other[: len(item)] == item


@pytest.mark.parametrize("size", [1, 2, 3, 4])
def test_a_small_last_batch_is_weighted_by_its_sample_count(size):
    inputs = torch.randn(13, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)

    def loop(comm=None):
        torch.manual_seed(0)
        model = nn.Linear(3, 1).double()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = DataLoader(TensorDataset(inputs, inputs.sum(1, keepdim=True)), batch_size=4)
        if comm is not None:
            attach(model, optimizer, comm=comm)
            loader = share(loader, comm=comm)
        for _ in range(3):
            for x, y in loader:
                optimizer.zero_grad()
                (model(x) - y).square().mean().backward()
                optimizer.step()
        counted = 0
        with torch.no_grad():
            for x, _ in loader:
                counted += len(x)
        return model.weight.detach().numpy().copy(), counted

    alone, expected = loop()
    result = run_threads(size, loop)
    assert sum(counted for _, counted in result) == expected == 13
    for weight, _ in result:
        np.testing.assert_allclose(weight, alone, rtol=1e-12)


@pytest.mark.parametrize("kind", ["shuffled", "own generator"])
def test_evaluating_in_mid_epoch_does_not_change_the_training_batches(kind):
    """This holds even if some ranks have fewer batches and all synchronize between batches."""

    def rank_program(comm, evaluates):
        torch.manual_seed(2)
        loader, rows, counted = share(make(kind), comm=comm), [], 0
        loader.on_batch_boundary = comm.barrier
        for _ in range(2):
            for batch in loader:
                rows.append(batch.tolist())
                if evaluates and len(rows) % 3 == 1:
                    with torch.no_grad():
                        counted += sum(len(part) for part in loader)
        return rows, loader.state_dict()["batches"], counted

    plain = run_threads(4, lambda comm: rank_program(comm, False))
    result = run_threads(4, lambda comm: rank_program(comm, True))
    assert [rank[:2] for rank in result] == [rank[:2] for rank in plain]
    passes = -(-len(result[0][0]) // 3)
    assert sum(rank[2] for rank in result) == passes * (N if kind == "shuffled" else 20)


def test_a_padding_sample_has_no_weight():
    inputs = torch.arange(5.0, dtype=torch.float64)[:, None]

    def rank_program(comm):
        model = nn.Linear(1, 1).double()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = share(DataLoader(TensorDataset(inputs), batch_size=4), comm=comm)
        with attach(model, optimizer, comm=comm) as sync:
            result = []
            for (x,) in loader:
                optimizer.zero_grad()
                sync.backward(model(x).mean(), samples=len(x))
                result.append(model.weight.grad.item())
            return result

    assert run_threads(3, rank_program) == [[1.5, 4.0]] * 3


@pytest.mark.parametrize("samples", [8, 2])
@pytest.mark.parametrize("weighted", [False, True])
def test_sync_batchnorm_over_unequal_shares_matches_one_batch(samples, weighted):
    inputs = torch.randn(samples, 3, generator=torch.Generator().manual_seed(1)).double()

    def rank_program(comm):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 1))
        sync = attach(model.double(), comm=comm, sync_batchnorm=True)
        for (x,) in share(DataLoader(TensorDataset(inputs), samples), comm=comm):
            loss = (model(x) - x.sum(1, keepdim=True)).square().mean()
            sync.backward(loss, samples=len(x)) if weighted else loss.backward()
        assert type(copy.deepcopy(model)[1]) is nn.BatchNorm1d
        torch.save(model, io.BytesIO())
        result = torch.cat([p.grad.flatten() for p in model.parameters()])
        return torch.cat([result, model[1].running_mean, model[1].running_var])

    (alone,) = run_threads(1, rank_program)
    for result in run_threads(3, rank_program):
        torch.testing.assert_close(result, alone, rtol=1e-9, atol=1e-12)


class Stream(IterableDataset):
    def __iter__(self):
        yield from range(3)


def split_by_chance() -> Dataset:
    """Each process has a seed of its own."""
    return random_split(Noisy(), [0.5, 0.5], torch.Generator().manual_seed(get_ident() % 2**62))[0]


@pytest.mark.parametrize(
    ("make_loader", "message"),
    [
        (lambda: DataLoader(Stream()), "IterableDataset"),
        (lambda: DataLoader(Noisy(), batch_size=None), "batch_size=None"),
        (lambda: DataLoader(Noisy(), sampler=DistributedSampler(Noisy(), 2, 0)), "leave it out"),
        (
            lambda: DataLoader(
                Noisy(), batch_sampler=BatchSampler(DistributedSampler(Noisy(), 2, 0), 4, False)
            ),
            "leave it out",
        ),
        (lambda: DataLoader(split_by_chance()), "split the dataset differently"),
        (lambda: [1, 2], "a torch DataLoader; got a list"),
    ],
)
def test_loaders_that_cannot_be_split_are_rejected(make_loader, message):
    def rank_program(comm):
        with pytest.raises(UsageError, match=message):
            share(make_loader(), comm=comm)

    run_threads(2, rank_program)


class Scaled(DataLoader):
    def __iter__(self):
        for x in super().__iter__():
            yield x / 10


class Moved(DataLoader):
    def _get_iterator(self):
        return (x / 10 for x in super()._get_iterator())


class Prefetching(DataLoader):
    """Fetches the next batch while the loop works on one, and is its own iterator."""

    def __iter__(self):
        self.batches = super().__iter__()
        self.following = next(self.batches, None)
        return self

    def __next__(self):
        result, self.following = self.following, next(self.batches, None)
        if result is None:
            raise StopIteration
        return result / 10


class InThread(DataLoader):
    def __iter__(self):
        fetched = Queue()

        def fetch():
            for x in DataLoader.__iter__(self):
                fetched.put(x / 10)
            fetched.put(None)

        Thread(target=fetch, daemon=True).start()
        return iter(fetched.get, None)


@pytest.mark.parametrize(
    ("kind", "workers"), [(Scaled, 0), (Scaled, 1), (Moved, 0), (Prefetching, 0), (InThread, 1)]
)
def test_a_subclass_keeps_its_batch_transformations(kind, workers):
    def rank_program(comm):
        torch.manual_seed(0)
        loader = share(kind(torch.arange(N), 5, shuffle=True, num_workers=workers), comm=comm)
        rows = [x.tolist() for _ in range(2) for x in loader]
        with torch.no_grad():
            return rows, sorted(item for x in loader for item in x.tolist())

    (alone, _), *_ = run_threads(1, rank_program)
    assert sorted(item for x in alone[:5] for item in x) == (torch.arange(N) / 10).tolist()
    result = run_threads(2, rank_program)
    assert [item + other for item, other in zip(result[0][0], result[1][0], strict=True)] == alone
    assert sorted(result[0][1] + result[1][1]) == (torch.arange(N) / 10).tolist()


class Endless(DataLoader):
    def __iter__(self):
        while True:
            yield from super().__iter__()


class Filtering(DataLoader):
    def __iter__(self):
        return (x for number, x in enumerate(super().__iter__()) if number % 2)


@pytest.mark.parametrize(
    ("kind", "message"),
    [(Endless, "more or fewer batches"), (Filtering, "more or fewer"), (InThread, "num_workers=1")],
)
def test_subclasses_with_unmatchable_batches_are_rejected(kind, message):
    def rank_program(comm):
        with pytest.raises(UsageError, match=f"{kind.__name__}.*{message}"):
            list(share(kind(torch.arange(N), 5), comm=comm))

    run_threads(2, rank_program)


@pytest.mark.skipif(hasattr(util, "_get_base_temp_dir"), reason="Python picks a short path itself")
def test_workers_are_rejected_if_tmpdir_is_too_long_for_sockets(tmp_path, monkeypatch):
    """PyTorch's own loader would hang forever."""
    loader = DataLoader(Noisy(), 5, num_workers=1)
    (folder := tmp_path / ("x" * 75)).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    with pytest.raises(RankError, match=r"TMPDIR has \d+ characters.* at most 75: export TMPDIR="):
        run_threads(1, lambda comm: share(loader, comm=comm))
    run_threads(1, lambda comm: share(DataLoader(Noisy(), 5), comm=comm))
