"""Every gradient exchange over MPI. All ranks share a node, so most cases compress per rank."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from threading import Event

import pytest
import torch
from contract import exchanges, topk
from contract.rig import ExchangeCase
from torch import nn

from hpctrain.builders.exchange import build_exchange
from hpctrain.compress.topk.error_feedback import ErrorFeedback
from hpctrain.exchange import Auto, Topk
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.topk import topk_exchange as running
from hpctrain.optimizer import Sgd
from hpctrain.params.flat import FlatModel
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.dense_reducer import make_dense_reducer
from hpctrain.transport.pinned_memory import AsyncHostCopy
from tests.support.needs import needs_horovod

pytestmark = pytest.mark.slow

Check = Callable[[Communicator, ExchangeCase], None]
COUNTED = [topk.bytes_counted_are_bytes_stated, topk.warm_up_goes_down_to_the_density]
"""Beside optimisers of torch, which load its compiler for seconds, ranks are threads."""


def without_hierarchy(row: ExchangeCase) -> ExchangeCase:
    """Return the case with every rank as a separate sender."""
    if not isinstance(row.config, Topk | Auto):
        return row
    return replace(row, config=row.config.model_copy(update={"hierarchy": False}))


SHARED = [row for row in topk.ROWS if row.config.hierarchy][:2]
"""Cases in which the ranks share a window and compress as one sender."""
ROWS = [without_hierarchy(row) for row in exchanges.ROWS] + [
    replace(row, name=f"{row}-one-node") for row in SHARED
]
LATE = [
    without_hierarchy(row)
    for row in exchanges.ROWS
    if row.name.startswith(("gather", "excl", "own", "a"))
]


@pytest.mark.ci_ranks(2, 4)
@pytest.mark.ranks(2, 3, 4)
@pytest.mark.parametrize("row", ROWS, ids=str)
def test_each_exchange_passes_the_contract_checks_under_mpi(
    row: ExchangeCase, comm: Communicator
) -> None:
    for check in exchanges.CHECKS[: 3 if comm.size < 4 else 1]:
        check(exchanges.replica_comm(comm, row), row)


@pytest.mark.ranks(3)
@pytest.mark.parametrize("row", [without_hierarchy(row) for row in topk.ROWS[::4]], ids=str)
@pytest.mark.parametrize("check", COUNTED, ids=lambda check: check.__name__)
def test_topk_passes_its_contract_check_under_mpi(
    check: Check, row: ExchangeCase, comm: Communicator
) -> None:
    check(comm, row)


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("row", topk.TEXTBOOK, ids=str)
def test_topk_allgather_matches_the_reference_algorithm(
    row: ExchangeCase, comm: Communicator
) -> None:
    topk.gather_is_the_textbook_algorithm(comm, row)


@pytest.mark.ci_cases(
    "gather-uint32-float32-update",
    "exclusive-block16-sign-update",
    "owner-block16-float16-update-adamw",
)
@pytest.mark.ranks(3)
@pytest.mark.parametrize("row", [row for row in LATE if not isinstance(row.config, Auto)], ids=str)
def test_delaying_ranks_does_not_change_the_result(row: ExchangeCase, comm: Communicator) -> None:
    exchanges.delays_change_nothing(comm, row)


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("algorithm", ["gather", "owner", "exclusive"])
def test_gpu_selections_may_arrive_in_any_order(algorithm, comm, monkeypatch):
    """Runs in a thread during backward, with uncompressed buckets and measured ones."""
    monkeypatch.setattr(running, "MIN_THREADED_PARAMS", 0)
    monkeypatch.setattr(ExchangeContext, "on_host", False)
    monkeypatch.setattr(AsyncHostCopy, "test", lambda _: random.random() < 0.2)
    torch.manual_seed(0)
    layers = [layer for _ in range(4) for layer in (nn.Linear(32, 32), nn.Tanh())]
    config = Topk(algorithm=algorithm, density=0.1, bucket_mib=0.001, warmup_steps=2, xi_every=3)
    flat = FlatModel(nn.Sequential(*layers), config.comes_last)
    exchange = build_exchange(config, ExchangeContext(flat, comm, lambda *_: None, Sgd()))
    for _ in range(9):
        flat.zero_grad()
        exchange.arm(0.1)
        flat.module(torch.full((2, 32), 1.0 + comm.rank)).square().sum().backward()
        assert exchange.finish()
        exchange.apply(keep=True)
    exchange.close()
    assert len(set(comm.allgather_bytes(flat.params_P.detach().numpy().tobytes()))) == 1


@needs_horovod
@pytest.mark.ranks(2)
def test_a_bucket_that_horovod_has_summed_is_processed_during_backward(comm, monkeypatch):
    monkeypatch.setattr(running, "MIN_THREADED_PARAMS", 0)
    config = Topk(bucket_mib=0.001, dense_below=0, dense_backend="horovod")
    model = nn.Sequential(*(nn.Linear(32, 32, bias=False) for _ in range(2)))
    flat = FlatModel(model, config.comes_last)
    make_reducer = partial(make_dense_reducer, device=flat.device, stall_check_s=None)
    exchange = build_exchange(config, ExchangeContext(flat, comm, make_reducer, Sgd()))
    begin_step, has_begun, seen = ErrorFeedback.begin_step, Event(), []

    def begin_and_report(*arguments, **keys):
        begin_step(*arguments, **keys)
        has_begun.set()

    monkeypatch.setattr(ErrorFeedback, "begin_step", begin_and_report)
    model[0].weight.register_hook(lambda _: seen.append(has_begun.wait(60)))
    exchange.arm(0.1)
    model(torch.ones(32)).sum().backward()
    exchange.apply(keep=exchange.finish())
    exchange.close()
    assert seen == [True]
