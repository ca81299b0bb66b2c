"""Ranks of a custom training loop draw different noise but identical permutations."""

from __future__ import annotations

import gc
import random
from random import shuffle

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, WeightedRandomSampler, random_split

from hpctrain import attach, reconcile, share
from hpctrain.data.shared_rng import patch_rng_functions
from hpctrain.errors import UsageError
from hpctrain.sync import Average
from hpctrain.transport.threads import RankError, run_threads

pytestmark = pytest.mark.slow

N = 12


def seeded_alike():
    torch.manual_seed(0)
    random.seed(0)
    np.random.seed(0)  # noqa: NPY002


def sgd(model, comm):
    return attach(model, torch.optim.SGD(model.parameters(), lr=0.1), comm=comm)


def one_pass(model, optimizer=None):
    model(torch.ones(2, 3)).sum().backward()
    if optimizer:
        optimizer.step()


def noise():
    return {
        "dropout": F.dropout(torch.ones(64), 0.5).tolist(),
        "diffusion steps": torch.randint(1000, (4,)).tolist(),
        "random": random.random(),
        "a batch": random.sample(range(1000), 4),
        "numpy": np.random.standard_normal(),  # noqa: NPY002
    }


ORDERS = {
    "torch.randperm": lambda: torch.randperm(n=N).tolist(),
    "random_split": lambda: random_split(range(N), [N // 2, N // 2])[0].indices,
    "random.shuffle": lambda: (numbers := list(range(N)), shuffle(numbers))[0],
    "random.sample": lambda: random.sample(range(N), k=N),
    "np.permutation": lambda: np.random.permutation(N).tolist(),  # noqa: NPY002
    "np.shuffle": lambda: (order := np.arange(N), np.random.shuffle(order))[0].tolist(),  # noqa: NPY002
    "DataLoader": lambda: [int(x) for x in DataLoader(range(N), 1, shuffle=True)],
    "weighted": lambda: list(WeightedRandomSampler(range(1, N), N)),
}


def averaged(model, comm):
    return reconcile(model, torch.optim.SGD(model.parameters(), lr=0.1), Average(), comm=comm)


@pytest.mark.parametrize("begin", [sgd, averaged])
def test_noise_differs_between_ranks_and_rank_0_matches_a_single_process(begin):
    def rank_program(comm=None):
        seeded_alike()
        model = nn.Linear(3, 2)
        if comm is not None:
            begin(model, comm)
        return noise()

    result = run_threads(3, rank_program)
    assert result[0] == run_threads(1, rank_program)[0] == rank_program()
    for name in result[0]:
        assert len({str(rank[name]) for rank in result}) == 3, name


@pytest.mark.parametrize("name", ORDERS)
def test_data_order_is_equal_on_all_ranks_after_unequal_noise(name):
    def rank_program(comm):
        seeded_alike()
        sync = sgd(nn.Linear(3, 2), comm)
        orders = []
        for _ in range(2):
            torch.rand(comm.rank + 1), random.random(), np.random.rand(comm.rank + 1)  # noqa: NPY002
            orders.append(ORDERS[name]())
        sync.join()
        return orders, noise()

    rank0, *others = run_threads(3, rank_program)
    assert others == [rank0, rank0]  # after the end the noise is equal too: for the next model
    assert rank0[0][0] != rank0[0][1]


def test_a_seeded_library_is_reproducible_beside_an_unseeded_one():
    def rank_program(comm, start):
        seeded_alike()
        random.seed(start)
        sgd(nn.Linear(3, 2), comm)
        return torch.rand(3).tolist(), random.random()

    (_, (rank0, chance)), (_, (other, another)) = (
        run_threads(2, lambda comm, start=start: rank_program(comm, start)) for start in (1, 2)
    )
    assert rank0 == other
    assert chance != another


def test_permutations_match_those_of_a_single_process():
    def rank_program(comm):
        torch.manual_seed(0)
        sgd(nn.Linear(3, 2), comm)
        return [torch.randperm(N).tolist() for _ in range(3)]

    assert run_threads(2, rank_program) == 2 * run_threads(1, rank_program)


def test_reseeding_inside_the_loop_takes_effect():
    def rank_program(comm):
        sgd(nn.Linear(3, 2), comm)
        seeded_alike()
        first = [draw() for draw in ORDERS.values()], noise()
        seeded_alike()
        assert first == ([draw() for draw in ORDERS.values()], noise())
        return first

    rank0, other = run_threads(2, rank_program)
    assert rank0 == other


def test_ranks_that_were_seeded_differently_keep_their_seeds():
    def rank_program(comm):
        model = nn.Linear(3, 2)
        torch.manual_seed(7 + comm.rank)
        sgd(model, comm)
        return torch.rand(()).item()

    expected = [
        torch.rand((), generator=torch.Generator().manual_seed(7 + r)).item() for r in (0, 1)
    ]
    assert run_threads(2, rank_program) == expected


class Masked(nn.Module):
    """A permutation inside a model is noise."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(3, 2)
        self.masks = []

    def forward(self, x):
        self.masks.append(torch.randperm(N).tolist())
        return self.layer(x)


def test_activation_checkpointing_reproduces_a_permutation_mask():
    def rank_program(comm):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(3, 3), Masked())
        sgd(model, comm)
        x = model[0](torch.ones(2, 3))
        torch.utils.checkpoint.checkpoint(model[1], x, use_reentrant=False).sum().backward()
        assert model[1].masks[0] == model[1].masks[1]
        return model[1].masks[0]

    rank0, other = run_threads(2, rank_program)
    assert rank0 != other


class NoisySgd(torch.optim.SGD):
    """Adds noise to the parameters, as Langevin dynamics does."""

    def step(self, closure=None):
        loss = super().step(closure)
        with torch.no_grad():
            for group in self.param_groups:
                for parameter in group["params"]:
                    parameter.add_(torch.randn_like(parameter))
        return loss


@pytest.mark.parametrize("closes", [False, True])
def test_an_optimizer_draws_the_same_random_numbers_on_all_ranks(closes):
    def rank_program(comm):
        torch.manual_seed(0)
        model, masks = nn.Linear(3, 2), []
        optimizer = NoisySgd(model.parameters(), lr=0.1)
        sync = attach(model, optimizer, comm=comm)

        def closure():
            optimizer.zero_grad()
            masks.append(F.dropout(torch.ones(64)).tolist())
            loss = model(torch.ones(2, 3)).sum()
            loss.backward()
            return loss

        for _ in range(4):
            optimizer.step(closure) if closes else (closure(), optimizer.step())
        result = model.weight.tolist()
        sync.join()
        return result, masks

    (rank0, mask), (other, another) = run_threads(2, rank_program)
    assert rank0 == other
    assert all(a != b for a, b in zip(mask, another, strict=True))


def test_a_failed_step_does_not_disturb_the_rng_later():
    class Fails(torch.optim.SGD):
        def step(self, closure=None):
            raise RuntimeError("of the optimizer")

    def rank_program(comm):
        model = nn.Linear(2, 1)
        optimizer = Fails(model.parameters(), lr=0.1)
        sync = attach(model, optimizer, comm=comm)
        model(torch.ones(1, 2)).mean().backward()
        with pytest.raises(RuntimeError, match="of the optimizer"):
            optimizer.step()
        sync.join()
        torch.manual_seed(5)
        seeded = torch.get_rng_state()
        del sync, model, optimizer
        gc.collect()
        assert torch.equal(torch.get_rng_state(), seeded)

    run_threads(2, rank_program)


@pytest.mark.parametrize("make", [nn.Linear, lambda *shape: Drawn(*shape)], ids=["torch's", "own"])
def test_layers_added_during_training_are_broadcast_from_rank_0(make):
    def rank_program(comm):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(3, 3), nn.Dropout())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        attach(model, optimizer, comm=comm)
        for step in range(4):
            if step == 1:
                model.append(make(3, 2))
                optimizer.add_param_group({"params": model[2].parameters()})
            one_pass(model, optimizer)
        return [p.tolist() for p in model.parameters()]

    rank0, other = run_threads(2, rank_program)
    assert rank0 == other


class Drawn(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(inputs, outputs))

    def forward(self, x):
        return x @ self.weight


def test_permutations_become_equal_again_when_one_rank_has_shuffled_alone():
    def rank_program(comm):
        torch.manual_seed(0)
        model = nn.Linear(3, 2)
        sgd(model, comm)
        torch.randperm(100)
        one_pass(model)
        torch.randperm(8 - comm.rank)  # as mixup does with the last batch
        one_pass(model)
        return torch.randperm(100).tolist()

    rank0, other = run_threads(2, rank_program)
    assert rank0 == other


@pytest.mark.parametrize("alone", [lambda: torch.randperm(5), lambda: torch.manual_seed(5)])
def test_different_orders_of_the_data_are_refused(alone):
    def rank_program(comm, shares=False):
        torch.manual_seed(0)
        model = nn.Linear(3, 2)
        sgd(model, comm)
        if shares:  # then it does not matter
            next(iter(share(DataLoader(range(8), 4), comm=comm)))
        if comm.rank == 0:
            alone()
        torch.randperm(100)
        one_pass(model)

    def refused(comm):
        with pytest.raises(UsageError, match="shuffled the data differently"):
            rank_program(comm)

    run_threads(2, refused)
    run_threads(2, lambda comm: rank_program(comm, shares=True))


def drawn_in(folder, stop_at=None):
    def script(comm):
        seeded_alike()
        model = nn.Linear(3, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        sync = attach(model, optimizer, comm=comm)
        sync.track(out=folder)
        result = {}
        for step in sync.steps(4):
            if step == stop_at:
                sync._context.resume_manager._run_manager.stop._stop_file_seen = True
            result[step] = [draw() for draw in ORDERS.values()], noise()
            one_pass(model, optimizer)
        sync.join()
        return result

    return script


def test_a_resumed_run_continues_its_random_sequences(tmp_path):
    expected = run_threads(2, drawn_in(tmp_path / "whole"))
    for parts in ("as many ranks", "more"):
        with pytest.raises(RankError, match="SystemExit"):
            run_threads(2, drawn_in(tmp_path / parts, stop_at=1))
    same = run_threads(2, drawn_in(tmp_path / "as many ranks"))
    assert same == [{step: rank[step] for step in (2, 3)} for rank in expected]
    resized = run_threads(3, drawn_in(tmp_path / "more"))
    for step in (2, 3):
        assert all(rank[step][0] == expected[0][step][0] for rank in resized)
        assert len({str(rank[step][1]) for rank in resized}) == 3


def test_a_library_that_imports_a_shuffle_after_a_first_run_is_patched(monkeypatch):
    original = random.shuffle
    patch_rng_functions()()
    monkeypatch.setattr(F, "mix", random.shuffle, raising=False)
    unpatch = patch_rng_functions()
    is_patched = F.mix is random.shuffle is not original
    unpatch()
    assert is_patched
    assert F.mix is original
