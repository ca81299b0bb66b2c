"""Top-k in a custom training loop: overlap with backward, and rollback of discarded passes."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from hpctrain import attach
from hpctrain.exchange import Dense, Topk
from hpctrain.exchange.bucket_pipeline import BucketPipeline
from hpctrain.state import Placed
from hpctrain.transport.threads import RankError, run_threads

SHAPES = [(30, 20), (30, 20), (20,)]
ALGORITHMS = ["gather", "owner", "exclusive"]


def exchange(algorithm: str = "gather", **keys: object) -> Topk:
    keys |= {"density": 0.1, "dense_below": 30, "kernel": "numpy"}
    return Topk(gives="gradient", algorithm=algorithm, **keys)


def gradient_for(rank: int, step: int) -> list[Tensor]:
    """A gradient with large and small entries."""
    random = torch.Generator().manual_seed(10 * step + rank)
    return [
        torch.randn(shape, generator=random) * torch.randn(shape, generator=random).exp()
        for shape in SHAPES
    ]


def loss(model: nn.ParameterList, gradients: list[Tensor]) -> Tensor:
    return torch.stack([(p * g).sum() for p, g in zip(model, gradients, strict=True)]).sum()


def joined(tensors: list[Tensor]) -> Tensor:
    return torch.cat([tensor.detach().flatten() for tensor in tensors])


def split(placed: Placed) -> tuple[Tensor, ...]:
    """Its values, span by span."""
    return placed.tensor.split([len(span.indices()) for span in placed.pieces.spans])


def samples_of(rank: int, step: int) -> int:
    """Other numbers on every rank and in every step, now and then none."""
    return (3 * rank + 5 * step) % 7


@pytest.mark.cross_product
@pytest.mark.slow
@pytest.mark.parametrize("means", ["of ranks", "of samples", "none, but sums"])
@pytest.mark.parametrize(
    ("algorithm", "node_of"), [("gather", [0, 1]), ("owner", [0, 1, 1]), ("exclusive", [0, 1, 2])]
)
def test_updates_plus_residual_equal_the_sum_of_mean_gradients(algorithm, node_of, means):
    """This holds even if the sample counts vary and some ranks have no loss."""
    size, steps = len(node_of), 9

    def rank_program(comm):
        model = nn.ParameterList([torch.zeros(shape) for shape in SHAPES])
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        kind = "sum" if means == "none, but sums" else "mean"
        with attach(model, optimizer, exchange(algorithm), comm, loss=kind) as sync:
            for step in range(steps):
                n = samples_of(comm.rank, step)
                if means == "of samples":
                    sync.backward(
                        loss(model, gradient_for(comm.rank, step)) if n else None, samples=n
                    )
                elif n:
                    loss(model, gradient_for(comm.rank, step)).backward()
                sync.step()
            state = sync.model.checkpoint_states("0")["exchange.0"].tensors["residual"]
            residual = torch.zeros(sync.model.flat.n_params)
            for span, values in zip(state.pieces.spans, split(state), strict=True):
                residual[span.indices()] += values
            comm.allreduce(residual.numpy())
            where = sync.model.flat.views(residual)
            by_name = dict(zip(sync.model.flat.names, where, strict=True))
        return joined(list(model)), joined([by_name[str(i)] for i in range(len(SHAPES))])

    expected = torch.zeros(sum(np.prod(shape) for shape in SHAPES))
    for step in range(steps):
        numbers = [samples_of(rank, step) for rank in range(size)]
        counts = numbers if means == "of samples" else [int(n > 0) for n in numbers]
        total = 1 if means == "none, but sums" else max(1, sum(counts))
        for rank, count in enumerate(counts):
            expected += joined(gradient_for(rank, step)) * (count / total)
    for moved, residual in run_threads(size, rank_program, node_of=node_of):
        assert residual.any()
        torch.testing.assert_close(residual - moved, expected, rtol=1e-5, atol=1e-5)


@pytest.mark.ci_cases("owner", "dense in 4 bits")
@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [*ALGORITHMS, "dense in 4 bits"])
def test_discarded_backward_passes_leave_the_result_bit_identical(algorithm):
    """One or several are discarded before an update. The checkpoint state is compared too."""

    in_bits = Dense(wire_dtype="int4", bucket_mib=0.001)
    config = in_bits if algorithm == "dense in 4 bits" else exchange(algorithm)

    def program(comm, wasted):
        model = nn.ParameterList([torch.zeros(shape) for shape in SHAPES])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        stored = []
        with attach(model, optimizer, config, comm) as sync:
            for step in range(8):
                for number in range(wasted[step % len(wasted)]):
                    loss(model, gradient_for(comm.rank, 100 * step + number)).backward()
                state = sync.model.checkpoint_states("0")["exchange.0"]
                stored.append(state.tensors["residual"].tensor.clone())
                optimizer.zero_grad(set_to_none=step % 2 == 0)
                for part in range(1 + step % 3):  # they add up to the gradient of an update
                    loss(model, gradient_for(comm.rank, 10 * step + part)).backward()
                optimizer.step()
                optimizer.zero_grad()
        return joined(list(model)), torch.stack(stored)

    def run(*wasted):
        return run_threads(3, lambda comm: program(comm, wasted), node_of=[0, 1, 2])

    for result, plain in zip(run(0, 1, 3), run(0), strict=True):
        assert torch.equal(result[0], plain[0])
        assert torch.equal(result[1], plain[1])


@pytest.mark.slow
@pytest.mark.parametrize("who", ["the loop itself", "another optimizer"])
def test_manual_updates_and_other_optimizers_keep_the_residual(who):
    """The unsent part of their gradients is sent later, as with the attached optimizer."""

    def rank_program(comm, who):
        model = nn.ParameterList([torch.zeros(shape) for shape in SHAPES])
        optimizer = None if who == "the loop itself" else torch.optim.SGD(model.parameters(), lr=1)
        with attach(model, optimizer, exchange(), comm):
            if who == "another optimizer":
                optimizer = torch.optim.SGD(model.parameters(), lr=1)
            for step in range(8):
                loss(model, gradient_for(comm.rank, step)).backward()
                if optimizer is None:
                    for parameter in model:
                        parameter.data -= parameter.grad
                else:
                    optimizer.step()
                model.zero_grad()
        return joined(list(model))

    for other, expected in zip(
        run_threads(2, lambda comm: rank_program(comm, who), node_of=[0, 1]),
        run_threads(2, lambda comm: rank_program(comm, "the given one"), node_of=[0, 1]),
        strict=True,
    ):
        assert torch.equal(other, expected)


def test_lbfgs_rejects_compressed_gradients():
    model = nn.Linear(2, 1)
    optimizer = torch.optim.LBFGS(model.parameters())
    with pytest.raises(RankError, match=r'LBFGS compares.*"topk".*take Dense\(\)'):
        run_threads(2, lambda comm: attach(model, optimizer, exchange(), comm))


def test_the_residual_is_not_copied():
    """Two buffers alternate; gradient accumulation needs a third."""

    def rank_program(comm):
        model = nn.ParameterList([torch.zeros(SHAPES[0])])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        buffer_ids = []
        with attach(model, optimizer, exchange(), comm) as sync:
            (shard,) = sync._reducer.exchange._shards.own.values()
            for passes in (1, 1, 1, 1, 3, 1, 2, 1):
                for step in range(passes):
                    (model[0] * gradient_for(comm.rank, step)[0]).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
                buffer_ids.append(id(shard.feedback.residual_N))
        return len(set(buffer_ids[:4])), len(set(buffer_ids))

    assert run_threads(2, rank_program, node_of=[0, 1]) == [(2, 3)] * 2


def test_unfreezing_a_layer_keeps_the_residual_on_uneven_nodes():
    """One of the three ranks takes no part in the exchange between nodes."""

    def rank_program(comm):
        model = nn.ParameterList([torch.zeros(shape) for shape in SHAPES])
        model[1].requires_grad_(False)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        with attach(model, optimizer, exchange(), comm) as sync:
            for step in range(20):
                model[1].requires_grad_(step > 1)
                gradients = [g * float(step < 2) for g in gradient_for(comm.rank, 0)]
                loss(model, gradients).backward()
                sync.step()
        return model[0].detach()

    expected = -2 / 3 * torch.stack([gradient_for(rank, 0)[0] for rank in range(3)]).sum(0)
    for moved in run_threads(3, rank_program, node_of=[0, 1, 1]):
        torch.testing.assert_close(moved, expected, rtol=1e-4, atol=1e-4)


def test_communication_overlaps_with_the_backward_pass(monkeypatch):
    events: list[object] = []
    start = BucketPipeline.start

    def noted(self, index, task):
        events.append(index)
        start(self, index, task)

    monkeypatch.setattr(BucketPipeline, "start", noted)

    def rank_program(comm):
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(40, 40, bias=False) for _ in range(3)))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with attach(model, optimizer, exchange(bucket_mib=0.004), comm) as sync:
            for step in range(3):
                optimizer.zero_grad()
                events.clear()
                inputs = torch.ones(2, 40, requires_grad=True)
                inputs.register_hook(lambda _: events.append("the end of the pass"))
                if step == 1:
                    with sync.accumulate():
                        model(inputs).sum().backward()
                    assert events == ["the end of the pass"]
                    events.clear()
                model(inputs).sum().backward()
                assert events[:2] == [0, 1]
                optimizer.step()

    run_threads(1, rank_program)
