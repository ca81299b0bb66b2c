"""Top-k on the simulated GPU, with sums over NCCL, gives the results of the CPU."""

from __future__ import annotations

import math
from functools import partial

import pytest
import torch
from contract.rig import SHAPES, ShapedParameters
from contract.topk import TINY

from hpctrain import attach
from hpctrain.builders.exchange import build_exchange
from hpctrain.exchange import Auto, Topk
from hpctrain.exchange.build_context import ExchangeContext
from hpctrain.exchange.topk import topk_exchange
from hpctrain.exchange.topk.node_sum import NodeSum
from hpctrain.optimizer import AdamW, Sgd
from hpctrain.params.flat import FlatModel
from hpctrain.transport.dense_reducer import make_dense_reducer
from hpctrain.transport.network_hierarchy import RankGroupResolver
from hpctrain.transport.threads import run_threads
from tests.support.fake_gpu import one_gpu
from tests.support.fake_gpu_nccl import with_nccl

TWO_BY_TWO = [0, 0, 1, 1]
SMALL = SHAPES[:3]
"""One bucket divides evenly between two ranks, one does not, and one is always dense."""
MOMENTUM = Sgd(momentum=0.9, weight_decay=0.01)


def linear_loss(parameters, rank, step):
    """Return a loss whose gradients are small integers, so that many magnitudes are tied."""
    random = torch.Generator().manual_seed(10 * step + rank)
    draw = partial(torch.randint, -9, 10, generator=random, dtype=torch.float32)
    return sum((p * draw(p.shape).to(p.device)).sum() for p in parameters)


def run_exchange(comm, device, config, optimizer, steps=4, groups="node"):
    """Return all that the steps show. Step 1 overflows, and step 2 misses a parameter."""
    flat = FlatModel(ShapedParameters(SMALL).to(device), config.comes_last)
    reducers = partial(make_dense_reducer, comm=comm, device=flat.grads_P.device, stall_check_s=60)
    scopes = RankGroupResolver(comm, groups)
    exchange = build_exchange(
        config, ExchangeContext(flat, comm, reducers, optimizer, scopes=scopes)
    )
    assert ("; slice leaders" in exchange.algorithm) == (groups != "node")
    exchange.enable_adam_rule(range(len(SMALL)) if isinstance(optimizer, AdamW) else ())
    seen = []
    for step in range(steps):
        flat.zero_grad()
        exchange.shift_parameters()
        seen.append(flat.params_P.cpu().clone())
        exchange.arm(0.25)
        unreached = [0] if step == 2 else []
        loss = linear_loss(flat.parameters[len(unreached) :], comm.rank, step)
        if (step, comm.rank) == (1, 1):
            loss = loss + math.inf * flat.parameters[0][0, 0]
        loss.backward()
        exchange.restore_shifted_parameters()
        assert exchange.finish() == (step != 1)
        exchange.apply(keep=step != 1, unreached=unreached)
    results = {name: p.tensor.cpu().clone() for name, p in exchange.state().tensors.items()}
    results |= {"shifted": torch.stack(seen), "parameters": flat.params_P.cpu()}
    results |= {name: torch.tensor(value) for name, value in exchange.metrics_to_log().items()}
    exchange.close()
    return results


def run_ranks(program, node_of, **arguments):
    return run_threads(len(node_of), partial(program, **arguments), node_of=node_of)


def assert_as_on_the_cpu(monkeypatch, program, node_of, **arguments):
    expected = run_ranks(program, node_of, device="cpu", **arguments)
    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        found = run_ranks(program, node_of, device="cuda", **arguments)
    torch.testing.assert_close(found, expected, rtol=1e-5, atol=1e-5)
    assert all(torch.equal(results["parameters"], found[0]["parameters"]) for results in found)


CASES = {
    "gather": ({"xi_every": 3}, MOMENTUM, TWO_BY_TWO),
    "owner": ({}, MOMENTUM, [0, 1, 2, 0, 1, 2]),
    "exclusive": ({"algorithm": "exclusive"}, MOMENTUM, TWO_BY_TWO),
    "uneven nodes": ({}, AdamW(eps=1.0, clip_norm=20.0), [0, 0, 0, 1, 1]),
    "one node": ({}, MOMENTUM, [0, 0]),
    "by rank": ({"hierarchy": False, "values": "bfloat16"}, Sgd(), [0, 0, 1]),
    "tuned": ({"tune": {"cost": "bits"}}, Sgd(), TWO_BY_TWO),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_parameters_and_state_are_those_of_the_cpu(case, monkeypatch):
    keys, optimizer, node_of = CASES[case]
    config = Topk(**TINY, **keys)
    assert_as_on_the_cpu(monkeypatch, run_exchange, node_of, config=config, optimizer=optimizer)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "node_of"),
    [
        ({"xi_every": 3}, [0, 0, 1, 1, 1, 2, 2]),
        ({"tune": {"cost": "bits"}}, [0, 1, 2, 3, 4]),
        ({"dense_backend": "mpi"}, [0, 1, 2]),
    ],
    ids=["gather", "owner", "without NCCL"],
)
def test_slice_leaders_give_the_results_of_the_cpu(keys, node_of, monkeypatch):
    arguments = {"config": Topk(**TINY, **keys), "optimizer": MOMENTUM, "groups": "nodes:2"}
    assert_as_on_the_cpu(monkeypatch, run_exchange, node_of, **arguments)


@pytest.mark.slow
@pytest.mark.parametrize(
    "node_of", [[0, 0, 1, 1, 1, 2, 2], [0, 1, 2, 3, 4]], ids=["gather", "owner"]
)
def test_slice_leaders_with_adam_match_the_cpu(node_of, monkeypatch):
    config = Topk(**TINY, gives="gradient")
    arguments = {"config": config, "optimizer": AdamW(), "groups": "nodes:2"}
    assert_as_on_the_cpu(monkeypatch, run_exchange, node_of, **arguments)


@pytest.mark.slow
def test_the_dense_steps_of_auto_stay_on_the_gpu(monkeypatch):
    """The seventh step is the first that tries the dense all-reduce."""
    monkeypatch.setattr(topk_exchange, "MIN_THREADED_PARAMS", 0)

    def program(comm, device):
        if device == "cuda":  # leave only the version for NCCL
            monkeypatch.setattr(NodeSum, "sum_whole", None)
        results = run_exchange(comm, device, Auto(**TINY, algorithm="owner"), MOMENTUM, steps=7)
        assert results["density"] == 1.0
        assert not results["residual"].any()
        return results

    assert_as_on_the_cpu(monkeypatch, program, TWO_BY_TWO)


@pytest.mark.slow
@pytest.mark.parametrize("threaded", [False, True])
def test_a_discarded_pass_and_a_rank_without_a_loss_give_the_results_of_the_cpu(
    threaded, monkeypatch
):
    monkeypatch.setattr(topk_exchange, "MIN_THREADED_PARAMS", 0 if threaded else 1 << 18)

    def program(comm, device):
        model = ShapedParameters(SMALL).to(device)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.25)
        with attach(model, optimizer, Topk(**TINY, algorithm="owner"), comm) as sync:
            for step in range(3):
                loss = linear_loss(model.parameters(), comm.rank, step) if comm.rank else None
                sync.backward(loss, samples=[0, 1, 1, 2][comm.rank])
                if step != 1:
                    optimizer.step()
                optimizer.zero_grad()
        return {"parameters": torch.cat([p.detach().cpu().flatten() for p in model.parameters()])}

    assert_as_on_the_cpu(monkeypatch, program, TWO_BY_TWO)


def test_a_message_that_overflows_keeps_the_largest_elements(monkeypatch):
    """All large elements lie in the blocks of the first owner."""

    def program(comm, device):
        model = ShapedParameters([(32, 32)]).to(device)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        gradient = (torch.arange(1024.0) % 7 - 3).view(32, 32)
        gradient[::2] *= 8
        with attach(model, optimizer, Topk(**TINY, algorithm="owner"), comm) as sync:
            (model.weights[0] * gradient.to(device)).sum().backward()
            optimizer.step()
            residual = sync._reducer.error_feedback_state().tensors["residual"].tensor.cpu()
        return {"parameters": model.weights[0].detach().cpu(), "residual": residual}

    assert_as_on_the_cpu(monkeypatch, program, [0, 1])


@pytest.mark.slow
@pytest.mark.parametrize("node_of", [TWO_BY_TWO, [0, 0]], ids=["two nodes", "one node"])
def test_residuals_that_were_saved_by_rank_are_not_lost(node_of, tmp_path, monkeypatch):
    """Up to 0.3.0, every GPU kept a whole residual, as it does with `hierarchy=False`."""

    def program(comm, steps, **keys):
        model = ShapedParameters(SMALL).to("cuda")
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        with attach(model, optimizer, Topk(**TINY | keys), comm) as sync:
            sync.track(out=tmp_path / "run")
            for step in sync.steps(steps):
                optimizer.zero_grad()
                linear_loss(model.parameters(), comm.rank, step).backward()
                optimizer.step()
        return [p.detach().cpu() for p in model.parameters()]

    with one_gpu(monkeypatch):
        with_nccl(monkeypatch)
        run_ranks(program, node_of, steps=2, hierarchy=False)
        run_ranks(program, node_of, steps=3)
        found = run_ranks(program, node_of, steps=4, density=1.0)
    model = ShapedParameters(SMALL)
    for step in range(4):
        for rank in range(len(node_of)):
            linear_loss(model.parameters(), rank, step).backward()
    torch.testing.assert_close(found[0], [p - p.grad / len(node_of) for p in model.parameters()])
