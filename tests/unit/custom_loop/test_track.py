"""Launch checks of `hpctrain.track`, and its detection of pending gradients."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import hpctrain
from hpctrain.custom_loop import track
from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel
from hpctrain.errors import UsageError
from hpctrain.sync.average import Average


@pytest.mark.parametrize(
    "begins",
    [
        hpctrain.track,
        hpctrain.attach,
        lambda model, optimizer: hpctrain.reconcile(model, optimizer, Average(every=2)),
        lambda model, optimizer: hpctrain.share(DataLoader([1, 2])),
        lambda model, optimizer: hpctrain.rank(),
        lambda model, optimizer: hpctrain.device(),
    ],
)
def test_torchrun_is_rejected_with_the_mpirun_command(begins, monkeypatch):
    model = nn.Linear(2, 1)
    monkeypatch.setattr(sys, "argv", ["train.py", "--name", "a b"])
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "17")
    monkeypatch.setenv("WORLD_SIZE", "4")
    with pytest.raises(UsageError, match=r"mpirun -n 4 hpctrain run --ddp train.py --name 'a b'"):
        begins(model, torch.optim.SGD(model.parameters(), lr=0.1))


def test_ranks_without_a_process_group_are_rejected(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["train.py"])
    with pytest.raises(UsageError, match=r"init_process_group.*attach"):
        track._check_process_group(SimpleNamespace(size=2))
    track._check_process_group(SimpleNamespace(size=1))


@pytest.fixture
def watch(request):
    def build(optimizer, model):
        record = CheckpointedModel(model, optimizer)
        request.addfinalizer(lambda: record.close(collective=False))
        record.watch_unapplied_gradients()
        return record

    return build


@pytest.mark.parametrize("to_none", [False, True])
def test_pending_gradients_are_detected(watch, to_none):
    model = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    unused = watch(optimizer, model)
    results = []
    for accumulates in (True, True, False, True):
        model(torch.ones(4, 2)).sum().backward()
        if not accumulates:
            optimizer.step()
            results.append(unused.poll_pending_grads())
            optimizer.zero_grad(set_to_none=to_none)
        results.append(unused.poll_pending_grads())
    assert results == [True, True, False, False, True]


def test_gradients_of_other_parameters_are_not_pending(watch):
    """If a GAN is one module, the other half's gradients must not count."""
    first, other = nn.Linear(2, 3), nn.Linear(3, 1)
    unused = watch(optimizer := torch.optim.SGD(first.parameters(), lr=0.1), first)
    other(first(torch.ones(4, 2))).sum().backward()
    optimizer.step()
    other(torch.ones(4, 3)).sum().backward()
    assert not unused.poll_pending_grads()


def test_an_optimizer_of_replaced_parameters_is_rejected():
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters())
    model.load_state_dict(nn.Linear(2, 1).state_dict(), assign=True)
    with pytest.raises(UsageError, match="none of the model's parameters.*assign=True"):
        track._check_optimizer_updates_model(model, optimizer)
    track._check_optimizer_updates_model(model, torch.optim.SGD(model.parameters()))
