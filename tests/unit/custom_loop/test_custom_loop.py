"""`hpctrain.attach` in typical custom training loops, with threads as ranks."""

from __future__ import annotations

import copy
from collections.abc import Callable
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from contract.custom_loops import (
    LOOPS,
    N,
    assert_matches_single_process,
    batch,
    net,
    square,
    values,
)
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from hpctrain import attach, reconcile, share
from hpctrain.errors import NonFinite, UsageError
from hpctrain.exchange import Dense, Quantize, Topk
from hpctrain.transport.threads import RankError, run_threads


@pytest.mark.cross_product
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Using backward.* with create_graph")
@pytest.mark.parametrize("size", [1, 2, 3])
@pytest.mark.parametrize("loop", LOOPS, ids=lambda loop: loop.__name__)
def test_parameters_match_a_single_process(loop, size):
    run_threads(size, lambda comm: assert_matches_single_process(comm, loop))


def with_ranks(size: int, program: Callable[..., object], **options: object) -> list[object]:
    """Each rank's result of program(comm, sync, model, optimizer) in a `with` block."""

    def rank_program(comm):
        model = net().double()
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        with attach(model, optimizer, comm=comm, **options) as sync:
            return program(comm, sync, model, optimizer)

    return run_threads(size, rank_program)


def test_weighted_backward_gives_the_mean_over_all_accumulated_samples():
    """The mean is also correct right after each `backward`, where the loop may clip."""

    def program(comm, sync, model, optimizer):
        alone = copy.deepcopy(model)
        for step in range(4):
            alone.zero_grad()
            optimizer.zero_grad(set_to_none=step % 2 == 0)
            batches = []
            for part in range(3):
                inputs, targets = batch(10 * step + part, slice(None))
                cuts = [0, 1 + part, 1 + part if step == 1 else 5, N]
                local = slice(cuts[comm.rank], cuts[comm.rank + 1])
                loss = (
                    square(model(inputs[local]), targets[local])
                    if local.stop > local.start
                    else None
                )
                sync.backward(loss, samples=local.stop - local.start)
                batches.append((inputs, targets))
                everything = (torch.cat(parts) for parts in zip(*batches, strict=True))
                full_loss = (lambda x, y: square(alone(x), y))(*everything)
                expected = torch.autograd.grad(full_loss, list(alone.parameters()))
                for parameter, gradient in zip(model.parameters(), expected, strict=True):
                    torch.testing.assert_close(parameter.grad, gradient, rtol=1e-10, atol=1e-12)

    with_ranks(3, program)


def test_a_rank_with_fewer_batches_gets_the_final_state_at_join():
    def program(comm, sync, model, optimizer):
        for step in range(3 + 2 * comm.rank):
            inputs, targets = batch(step, slice(comm.rank, None, 3))
            optimizer.zero_grad()
            square(model(inputs), targets).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
        sync.join()
        state = optimizer.state_dict()["state"]
        return values([model]), [float(entry["exp_avg"].sum()) for entry in state.values()]

    first, *others = with_ranks(3, program)
    for other in others:
        np.testing.assert_array_equal(first[0], other[0])
        assert first[1] == other[1]


@pytest.mark.slow
@pytest.mark.parametrize("renewed", ["group", "optimizer"])
@pytest.mark.parametrize("weighted", [False, True])
def test_a_replaced_head_is_averaged(weighted, renewed):
    """The new head is as large as the old one. The ranks have 3 and 2 samples of each batch."""
    inputs, targets = batch(0, slice(None))

    def loop(comm=None):
        model = net().double()
        groups = [{"params": model[:4].parameters()}, {"params": model[4].parameters()}]
        optimizer = torch.optim.SGD(groups, lr=0.05, momentum=0.9)
        loader, sync = DataLoader(TensorDataset(inputs, targets), batch_size=5), None
        if comm is not None:
            loader, sync = share(loader, comm=comm), attach(model, optimizer, comm=comm)
        for epoch in range(3):
            if epoch == 1:
                model[4] = net(seed=9).double()[4]
                if renewed == "group":
                    optimizer.param_groups.pop()
                    optimizer.add_param_group({"params": model[4].parameters()})
                else:
                    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
            for x, y in loader:
                optimizer.zero_grad()
                loss = square(model(x), y)
                sync.backward(loss, samples=len(x)) if sync and weighted else loss.backward()
                optimizer.step()
        return values([model])

    alone = loop()
    for local in run_threads(2, loop):
        np.testing.assert_allclose(local, alone, rtol=1e-9, atol=1e-12)


def test_a_new_layer_that_only_one_rank_uses_is_averaged():
    def program(comm, sync, model, optimizer):
        model.append(nn.Linear(1, 1).double())
        optimizer.add_param_group({"params": model[-1].parameters()})
        outputs = model[:-1](batch(0, slice(3))[0])
        (model[-1](outputs) if comm.rank == 1 else outputs).mean().backward()
        optimizer.step()
        assert float(model[-1].bias.grad) == 0.5
        return values([model])

    first, second = with_ranks(2, program)
    np.testing.assert_array_equal(first, second)


def test_gradients_of_a_layer_replaced_between_closure_steps_are_averaged():
    inputs, targets = batch(0, slice(None))

    def loop(comm=None):
        model = nn.Sequential(nn.Linear(4, 1), nn.Linear(1, 1)).double()
        for parameter in model.parameters():
            nn.init.constant_(parameter, 0.5)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
        local = slice(None)
        if comm is not None:
            attach(model, optimizer, comm=comm)
            local = slice(comm.rank, None, 2)

        def closure():
            optimizer.zero_grad()
            loss = square(model(inputs[local]), targets[local])
            loss.backward()
            return loss

        optimizer.step(closure)
        model[1] = nn.Linear(1, 1).double()
        nn.init.constant_(model[1].weight, 0.7)
        nn.init.constant_(model[1].bias, 0.1)
        optimizer.param_groups[0]["params"] = list(model.parameters())
        for _ in range(3):
            optimizer.step(closure)
        return values([model])

    alone = loop()
    for local in run_threads(2, loop):
        np.testing.assert_allclose(local, alone, rtol=1e-9, atol=1e-12)


def test_attach_broadcasts_the_optimizer_state():
    def rank_program(comm):
        model = net().double()
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01 / (1 + comm.rank))
        if comm.rank == 0:
            square(model(batch(0, slice(None))[0]), torch.zeros(N, 1)).backward()
            optimizer.step()
        with attach(model, optimizer, comm=comm):
            state = optimizer.state_dict()
            moments = [entry["exp_avg"] for entry in state["state"].values()]
            return state["param_groups"], torch.cat([m.flatten() for m in moments]).tolist()

    first, second = run_threads(2, rank_program)
    assert first == second
    assert first[0][0]["lr"] == 0.01


def test_an_infinite_gradient_leaves_the_weights_unchanged():
    def program(comm, sync, model, optimizer):
        before = values([model])
        loss = square(model(batch(0, slice(None))[0]), torch.zeros(N, 1))
        (loss * (torch.inf if comm.rank else 1.0)).backward()
        with pytest.raises(NonFinite):
            optimizer.step()
        np.testing.assert_array_equal(before, values([model]))
        optimizer.zero_grad()
        square(model(batch(0, slice(None))[0]), torch.zeros(N, 1)).backward()
        optimizer.step()
        assert np.isfinite(values([model])).all()

    with_ranks(2, program)


def test_mean_sum_and_broadcast_combine_values_across_ranks():
    def program(comm, sync, model, optimizer):
        assert sync.mean(float(comm.rank)) == 0.5
        assert sync.mean(comm.rank, samples=1 + 2 * comm.rank) == 0.75
        assert sync.sum(torch.tensor([comm.rank, 2])).tolist() == [1, 4]
        assert sync.sum(torch.tensor(True)) == sync.sum(np.True_) == sync.size
        assert sync.sum(torch.tensor([200], dtype=torch.uint8)).tolist() == [400]
        assert sync.sum(torch.tensor(2**62 - 1)) == 2**63 - 2
        assert sync.sum(torch.tensor(60000.0, dtype=torch.float16)) == 120000
        assert sync.sum(torch.tensor(1 + 2j)) == sync.sum(1 + 2j) == 2 + 4j
        assert sync.sum(np.eye(2, dtype=np.uint8)[:, ::-1]).tolist() == [[0, 2], [2, 0]]
        assert sync.mean(np.array([comm.rank, 1]), samples=3).tolist() == [0.5, 1]
        assert sync.mean(torch.tensor(comm.rank == 0)) == 0.5
        assert sync.mean(torch.tensor(1.0, dtype=torch.float16), samples=70000) == 1
        with pytest.raises(UsageError, match="into one tensor"):
            sync.sum([1, 2])
        sent = {"best": (0.5, None), "at": [torch.arange(3) * (1 - comm.rank), np.float64(2)]}
        received = sync.broadcast(sent if comm.rank == 0 else None)
        assert received["best"] == (0.5, None)
        assert received["at"][0].tolist() == [0, 1, 2]
        schedule = torch.optim.lr_scheduler.MultiStepLR(optimizer, [3, 5])
        schedule.last_epoch = 7 - comm.rank
        assert sync.broadcast(schedule).last_epoch == 7

    with_ranks(2, program)


def misuse_accumulate(comm, sync, model, optimizer):
    with sync.accumulate():
        model(batch(0, slice(None))[0]).sum().backward()
    optimizer.step()


def misuse_assignment(comm, sync, model, optimizer):
    loss = model(batch(0, slice(None))[0]).sum()
    for p, g in zip(model.parameters(), torch.autograd.grad(loss, model.parameters()), strict=True):
        p.grad = g
    optimizer.step()


def misuse_weights(comm, sync, model, optimizer):
    loss = model(batch(0, slice(None))[0]).mean()
    sync.backward(loss, samples=N) if comm.rank else loss.backward()


def misuse_places(comm, sync, model, optimizer):
    for _ in range(2 + comm.rank):
        model(batch(0, slice(None))[0]).mean().backward()
    sync.mean(1.0)


def misuse_shared_layer(comm, sync, model, optimizer):
    hidden = batch(0, slice(None))[0].new_ones(N, 8).requires_grad_()
    for _ in range(2):
        hidden = checkpoint(model[2], hidden, use_reentrant=True)
    model[4](hidden).mean().backward()


def misuse_weights_of_one_rank(comm, sync, model, optimizer):
    for step in range(4):
        optimizer.zero_grad()
        model(batch(step, slice(None))[0]).mean().backward()
        optimizer.step()
        if step == 2 and comm.rank:
            model[0].bias.data += 1e-9


def misuse_complex_weights_of_one_rank(comm, sync, model, optimizer):
    turned = nn.Parameter(torch.ones(2, dtype=torch.cfloat))
    with attach(nn.ParameterList([turned]), other := torch.optim.SGD([turned], lr=0.1), comm=comm):
        turned.data[1] += 1e-6j * comm.rank
        turned.abs().sum().backward()
        other.step()


def misuse_two_updates(comm, sync, model, optimizer):
    model(batch(0, slice(None))[0]).mean().backward()
    optimizer.step()
    sync.step()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "message"),
    [
        (misuse_two_updates, "not both"),
        (misuse_accumulate, "inside sync.accumulate"),
        (misuse_assignment, r"call sync.average_gradients\(\)"),
        (misuse_weights, "use one of them on all ranks"),
        (misuse_places, r"rank 0 in sync.mean\(\).*, rank 1 in backward\(\)"),
        (misuse_shared_layer, "use_reentrant=False"),
        (misuse_weights_of_one_rank, "differ after update 4, and did not after update 2"),
        (misuse_complex_weights_of_one_rank, "differ after update 1"),
    ],
)
def test_misuse_that_makes_ranks_diverge_is_rejected(program, message):
    with pytest.raises(RankError) as caught:
        with_ranks(2, program, exchange=Dense(bucket_mib=1e-5))
    assert isinstance(caught.value.__cause__, UsageError)
    assert caught.match(message)


def test_a_periodic_comparison_of_the_weights_names_the_one_before_it(monkeypatch):
    monkeypatch.setattr("hpctrain.custom_loop.handles.attach_handle._MAX_CHECK_INTERVAL", 1)
    with pytest.raises(RankError, match="differ after update 4, and did not after update 3"):
        with_ranks(2, misuse_weights_of_one_rank)


@pytest.mark.parametrize(
    "exchange",
    [
        Topk(gives="gradient", density=0.2, dense_below=0, hierarchy=False),
        Quantize(),
        Dense(wire_dtype="int4"),
    ],
)
def test_a_discarded_gradient_leaves_no_residual(exchange):
    def rank_program(comm):
        model = nn.Linear(40, 40, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        with attach(model, optimizer, exchange, comm) as sync:
            for _ in range(3):
                (model.weight * torch.randn(40, 40)).sum().backward()
                optimizer.zero_grad()
            (model.weight * 0.0).sum().backward()
            assert not model.weight.grad.any()
            optimizer.step()
            del sync

    run_threads(2, rank_program, node_of=[0, 1])


@pytest.mark.cross_product
@pytest.mark.slow
@pytest.mark.parametrize(
    "exchange",
    [
        Topk(gives="gradient", density=0.1, dense_below=0, hierarchy=False),
        Dense(wire_dtype="int4"),
    ],
)
@pytest.mark.parametrize("change", ["the scale of the loss", "the samples", "the parameters"])
def test_the_residual_survives_a_change_of_loss_scale_batch_or_parameters(change, exchange):
    """After some steps with a zero gradient, the whole residual has been applied."""

    def rank_program(comm):
        model = nn.Sequential(nn.Linear(40, 40, bias=False), nn.Linear(40, 1))
        model[1].requires_grad_(False)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        scales = change == "the scale of the loss"
        scaler = torch.amp.GradScaler("cpu", 2.0**16, growth_interval=2, enabled=scales)
        gradient = torch.randn(40, 40, generator=torch.Generator().manual_seed(comm.rank))
        with attach(model, optimizer, exchange, comm, scaler=scaler) as sync:
            begun = model[0].weight.detach().clone()
            for step in range(30):
                optimizer.zero_grad()
                loss = scaler.scale((model[0].weight * gradient * float(step < 2)).sum())
                if change == "the parameters" and step > 1:
                    loss = loss + 1e-6 * model[1].requires_grad_(True).weight.sum()
                if change == "the samples":
                    sync.backward(loss, samples=64 if step < 2 else 4)
                else:
                    loss.backward()
                scaler.step(optimizer)
                scaler.update()
        return (begun - model[0].weight.detach()), gradient

    (moved, local), (_, other) = run_threads(2, rank_program, node_of=[0, 1])
    torch.testing.assert_close(moved, local + other, rtol=1e-4, atol=1e-4)


def test_step_without_a_required_closure_is_rejected():
    def rank_program(comm):
        model = nn.Linear(4, 1).double()
        with attach(model, torch.optim.LBFGS(model.parameters()), comm=comm) as sync:
            sync.backward(model(batch(0, slice(None))[0]).mean(), samples=N)
            sync.step()

    with pytest.raises(RankError, match=r"sync.step\(closure\)"):
        run_threads(2, rank_program)


def test_identical_batches_on_all_ranks_cause_a_warning(capfd):
    def program(comm, sync, model, optimizer):
        for step in range(5):
            inputs, targets = batch(step, slice(None))
            square(model(inputs), targets).backward()
            sync.step()

    with_ranks(2, program)
    assert capfd.readouterr().err.count("hpctrain.share(loader)") == 1


def test_error_feedback_refuses_a_grad_scaler_that_attach_was_not_given():
    def rank_program(comm):
        model = nn.Linear(40, 40)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        scaler = torch.amp.GradScaler("cpu")
        with attach(model, optimizer, Quantize(), comm):
            scaler.scale(model(torch.ones(2, 40)).mean()).backward()
            scaler.step(optimizer)

    with pytest.raises(RankError, match="scaler=scaler"):
        run_threads(2, rank_program)


@pytest.mark.parametrize("entry_point", [attach, reconcile])
def test_a_model_in_ddp_is_refused(entry_point):
    """DDP already averages the gradients, so replicas would never differ."""

    def body(comm):
        wrapped = nn.parallel.DistributedDataParallel.__new__(nn.parallel.DistributedDataParallel)
        nn.Module.__init__(wrapped)
        wrapped.module, wrapped.process_group = nn.Linear(2, 1), SimpleNamespace(size=lambda: 2)
        entry_point(wrapped, torch.optim.SGD(wrapped.parameters(), lr=0.1), comm=comm)

    with pytest.raises(RankError) as caught:
        run_threads(2, body)
    assert "Leave that wrapper out" in str(caught.value.__cause__)
