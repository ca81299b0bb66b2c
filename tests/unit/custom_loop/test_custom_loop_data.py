"""`hpctrain.share` with common data sets and samplers."""

from __future__ import annotations

import copy

import pytest
import torch
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from torch import nn
from torch.optim.swa_utils import AveragedModel, update_bn
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    RandomSampler,
    Sampler,
    StackDataset,
    Subset,
    TensorDataset,
)

from hpctrain import attach, share
from hpctrain.transport.threads import run_threads


class Noisy(Dataset):
    """Each item is its number and one that is drawn."""

    def __len__(self):
        return 12

    def __getitem__(self, index):
        return torch.tensor([float(index), float(torch.rand(()))])


class Shaken(TensorDataset):
    def __getitem__(self, index):
        return super().__getitem__(index)[0] + torch.rand(())


@pytest.mark.parametrize(
    "data",
    [
        Subset(Noisy(), range(1, 11)),
        Subset(Subset(Noisy(), range(12)), [5, 3, 1, 0]),
        StackDataset(Noisy(), Noisy()),
        Shaken(torch.arange(12.0)[:, None]),
    ],
    ids=["a part", "a part of a part", "pairs", "a TensorDataset with a transform"],
)
def test_random_transforms_are_the_same_on_any_number_of_ranks(data):
    def rank_program(comm):
        torch.manual_seed(0)
        loader = share(DataLoader(data, 4, collate_fn=list), comm=comm)
        return [str(item) for batch in loader for item in batch]

    # A rank without samples repeats one that does not count.
    alone, *others = (set(sum(run_threads(size, rank_program), [])) for size in (1, 2, 4))
    assert others == [alone, alone]
    assert len(set(alone)) == len(data)


def shuffled():
    return DataLoader(Noisy(), 4, shuffle=True, generator=torch.Generator().manual_seed(3))


def shuffled_by_its_batches():
    order = RandomSampler(Noisy(), generator=torch.Generator().manual_seed(3))
    return DataLoader(Noisy(), batch_sampler=BatchSampler(order, 4, drop_last=False))


@pytest.mark.parametrize("make", [shuffled, shuffled_by_its_batches])
@pytest.mark.parametrize("saved_at", [4, 5], ids=["between two epochs", "in an epoch"])
def test_a_sampler_with_a_private_generator_resumes(make, saved_at):
    def rank_program(comm):
        loader, states = share(make(), comm=comm), []
        loader.on_batch_boundary = lambda: states.append(copy.deepcopy(loader.state_dict()))
        expected = [batch.tolist() for _ in range(3) for batch in loader]
        again = share(make(), comm=comm)
        again.load_state_dict(states[saved_at])
        done = states[saved_at]["batches"]
        assert [batch.tolist() for _ in range(2) for batch in again] == expected[done:]
        assert expected[:3] != expected[3:6]

    run_threads(2, rank_program)


def test_ranks_may_break_out_of_validation_at_different_batches():
    """Rank 0 gets every batch, because each has a single sample."""

    def rank_program(comm):
        loader, consumed = share(DataLoader(range(200), 1), comm=comm), []
        with torch.no_grad():
            for x in loader:
                consumed.append(int(x))
                if len(consumed) == 10:
                    break
        comm.barrier()
        return consumed

    assert run_threads(2, rank_program) == [list(range(10)), []]


class Unsized(Sampler):
    """A sampler without a length."""

    def __iter__(self):
        return iter([3, 1, 2, 0, 5])


@pytest.mark.parametrize(
    ("loader", "expected"),
    [
        (DataLoader(range(6), 2, sampler=Unsized()), [[3, 1], [2, 0], [5]]),
        (DataLoader(range(6), 8, drop_last=True), []),
    ],
    ids=["no length", "no batch"],
)
def test_loaders_without_a_length_or_without_batches_can_be_tracked(tmp_path, loader, expected):
    def rank_program(comm):
        model = nn.Linear(1, 1)
        with attach(model, torch.optim.SGD(model.parameters(), lr=0.1), comm=comm) as sync:
            shared = share(loader, comm=comm)
            sync.track(loader=shared, out=tmp_path)
            return [batch.tolist() for batch in shared]

    assert run_threads(1, rank_program) == [expected]


@pytest.mark.slow
@given(st.integers(1, 3), st.integers(2, 12), st.integers(2, 7), st.booleans())
@settings(max_examples=15, deadline=None)
def test_update_bn_gives_all_ranks_the_statistics_of_all_samples(size, samples, batch, synced):
    """This also holds for synchronized layers, and for batches that the loop rebuilds."""
    assume(samples % batch != 1)  # torch refuses a single one
    inputs = torch.randn(samples, 2, generator=torch.Generator().manual_seed(0)).double()

    def statistics(comm=None):
        torch.manual_seed(0)
        model = nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 3), nn.BatchNorm1d(3)).double()
        loader = DataLoader(TensorDataset(inputs + torch.arange(samples)[:, None]), batch)
        if comm is not None:
            loader = share(loader, comm=comm)
            attach(model, comm=comm, sync_batchnorm=synced)
        averaged = AveragedModel(model)
        for module in (model, averaged):
            update_bn((x for (x,) in loader) if synced else loader, module)
            assert module.training
        buffers = [*model.buffers(), *averaged.buffers()]
        return torch.cat([buffer.double().flatten() for buffer in buffers])

    alone = statistics()
    for result in run_threads(size, statistics):
        torch.testing.assert_close(result, alone, rtol=1e-12, atol=1e-12)
