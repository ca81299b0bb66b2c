"""`hpctrain.reconcile`: the rules of [[sync]] in a custom training loop."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from hpctrain import reconcile, share
from hpctrain.custom_loop.core.watchdog import TrainingLoopWatchdog
from hpctrain.errors import ConfigError, UsageError
from hpctrain.sync import Average, Elastic, Leader, Qsparse
from hpctrain.transport.failure_detection.stall_diagnosis import RankProgressStatus
from hpctrain.transport.threads import RankError, run_threads

pytestmark = pytest.mark.slow


def build():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 1)).double()


def take_steps(comm, rule, steps, *, observes=True, warms_up=False):
    """The parameters after each step, and after the end; ranks see other samples."""
    model = build()
    if comm.rank:
        nn.init.zeros_(model[0].weight)  # rank 0's are taken
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if warms_up:
        torch.optim.lr_scheduler.LinearLR(optimizer, start_factor=0.01)
    sync = reconcile(model, optimizer, rule, comm=comm)
    history = []
    random = torch.Generator().manual_seed(comm.rank)
    for _ in range(steps):
        optimizer.zero_grad()
        loss = model(torch.randn(6, 4, generator=random, dtype=torch.float64)).square().mean()
        loss.backward()
        if observes:
            sync.observe(loss + comm.rank)  # rank 0 leads
        optimizer.step()
        history.append(nn.utils.parameters_to_vector(model.parameters()).detach().clone())
    with sync.average():
        inside = nn.utils.parameters_to_vector(model.parameters()).detach().clone()
    assert torch.equal(nn.utils.parameters_to_vector(model.parameters()), history[-1])
    sync.join()
    end = nn.utils.parameters_to_vector(model.parameters()).detach().clone()
    assert torch.equal(inside, end)
    return history, end, model[1].running_mean.clone()


def test_replicas_diverge_between_synchronization_rounds():
    ranks = run_threads(3, lambda comm: take_steps(comm, Average(every=2), 5, observes=False))
    for step, (first, *others) in enumerate(
        zip(*(history for history, _, _ in ranks), strict=True), 1
    ):
        assert all(torch.equal(first, other) for other in others) == (step % 2 == 0)
    mean = torch.stack([history[-1] for history, _, _ in ranks]).mean(0)
    for _, end, statistics in ranks:
        torch.testing.assert_close(end, mean, rtol=1e-12, atol=1e-14)
        torch.testing.assert_close(statistics, ranks[0][2])


def steps_of_parts(comm, cuts, turn=1):
    """The parameters at the end, where each part of them has an optimizer of its own."""
    model = build()
    parameters, random = list(model.parameters()), torch.Generator().manual_seed(comm.rank)
    parts = [parameters[first:end] for first, end in cuts]
    optimizers = [torch.optim.SGD(part, lr=0.1, momentum=0.9) for part in parts]
    sync = reconcile(model, optimizers, Average(every=2), comm=comm)
    for _ in range(5):
        model.zero_grad()
        model(torch.randn(6, 4, generator=random, dtype=torch.float64)).square().mean().backward()
        for optimizer in optimizers[::turn]:
            optimizer.step()
    sync.join()
    return nn.utils.parameters_to_vector(parameters).detach()


def test_replicas_synchronize_after_the_last_optimizer():
    expected = run_threads(2, lambda comm: steps_of_parts(comm, [(0, None)]))
    parts = run_threads(2, lambda comm: steps_of_parts(comm, [(0, 1), (1, None)]))
    turned = run_threads(2, lambda comm: steps_of_parts(comm, [(0, 1), (1, None)], turn=-1))
    for vector in (*expected, *parts, *turned):
        assert torch.equal(vector, expected[0])


class Moving(nn.Module):
    """Its parameters get other memory on the way, and so does a buffer that it assigns."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(3, dtype=torch.float64))
        self.register_buffer("total", torch.zeros(3, dtype=torch.float64))

    def forward(self, x):
        self.weight.data = self.weight.data / self.weight.data.norm()
        self.total = 0.5 * self.total + x.detach().sum(0)
        return x @ self.weight


def test_replicas_synchronize_after_parameter_data_is_reassigned():
    def rank_program(comm):
        model = Moving()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with reconcile(model, optimizer, Average(every=2), comm=comm) as sync:
            random = torch.Generator().manual_seed(comm.rank)
            for _ in range(4):
                optimizer.zero_grad()
                model(torch.randn(6, 3, generator=random, dtype=torch.float64)).sum().backward()
                optimizer.step()
            synced = torch.cat([model.weight.detach(), model.total])
            with sync.average():
                assert torch.equal(synced, torch.cat([model.weight.detach(), model.total]))
            model.weight.data = model.weight.data + comm.rank
        return synced, model.weight.detach() - synced[:3]

    (first, moved), (second, also) = run_threads(2, rank_program)
    assert torch.equal(first, second)
    torch.testing.assert_close(moved, torch.full_like(moved, 0.5))
    assert torch.equal(moved, also)


@pytest.mark.parametrize("make", [torch.optim.SGD, torch.optim.AdamW])
def test_every_sample_of_a_shared_loader_counts_once(make):
    """Three of four replicas have no sample of the last batch, and skip their step."""

    def rank_program(comm):
        model = nn.Linear(1, 1, bias=False, dtype=torch.float64)
        nn.init.zeros_(model.weight)
        optimizer = make(model.parameters(), lr=1.0)
        data = TensorDataset(torch.arange(1.0, 10.0, dtype=torch.float64)[:, None])
        loader = share(DataLoader(data, 4), comm=comm)
        with reconcile(model, optimizer, Average(every=3), comm=comm) as sync:
            for (x,) in loader:
                loss = model(x).mean()
                loss.backward()
                sync.observe(loss)
                optimizer.step()
                optimizer.zero_grad()
        return model.weight.item(), optimizer.state_dict()["state"].get(0, {}).get("step", 3)

    result = run_threads(4, rank_program)
    if make is torch.optim.SGD:
        assert [weight for weight, _ in result] == [-45 / 4] * 4
    else:
        assert sorted(int(steps) for _, steps in result) == [2, 2, 2, 3]


@pytest.mark.parametrize("how", ["closure", "backward", "nothing"])
def test_a_replica_without_samples_makes_no_step_in_any_loop(how):
    """A second optimizer does not step either. Rank 1 has no samples in every other step."""

    def rank_program(comm):
        model = nn.ParameterList([torch.zeros(1, dtype=torch.float64) for _ in range(2)])
        first, second = (torch.optim.SGD([p], lr=1.0) for p in model)
        data = TensorDataset(torch.tensor([1.0, 2.0, 4.0], dtype=torch.float64))
        loader = share(DataLoader(data, 2), comm=comm)
        with reconcile(model, first, Average(every=2), comm=comm) as sync:
            for (x,) in loader:

                def closure(x=x):
                    loss = (x * sum(model)).mean()
                    loss.backward()
                    return loss

                if how == "closure":
                    second.step(closure)
                    first.zero_grad()
                    first.step(closure)
                elif how == "backward":
                    sync.backward((x * sum(model)).mean(), samples=len(x))
                elif comm.rank and x != 2:
                    sync.backward(None, samples=0)
                else:
                    sync.backward((x * sum(model)).mean(), samples=1)
                if how != "closure":
                    second.step()
                    first.step()
                first.zero_grad()
                second.zero_grad()
        return torch.cat(list(model)).tolist()

    assert run_threads(2, rank_program) == [[-3.5, -3.5]] * 2


def test_mean_averages_a_module_over_replicas():
    def rank_program(comm):
        averaged = torch.optim.swa_utils.AveragedModel(nn.Linear(1, 1, bias=False))
        nn.init.constant_(averaged.module.weight, 3.0 * comm.rank)
        with reconcile(
            model := build(), torch.optim.SGD(model.parameters()), Average(), comm=comm
        ) as sync:
            assert sync.mean(averaged) is averaged
        return averaged.module.weight.item()

    assert run_threads(2, rank_program) == [1.5, 1.5]


def test_unequal_step_counts_warn_and_then_abort(capfd):
    """The watchdog sees that all ranks wait, and that rank 0 has finished its loop."""
    ended = []
    (watch,) = run_threads(1, lambda comm: TrainingLoopWatchdog(comm, ended.append))
    watch.replica_handle_name = "sync"
    ends = RankProgressStatus(4, "sync.join()", -1, 9.0, waits=True, at="")
    syncing = RankProgressStatus(5, "a round", -1, 12.0, waits=True, at="")
    watch.detect_uneven_step_deadlock([ends, syncing])
    watch.detect_uneven_step_deadlock([replace(ends, idle_s=11.0), replace(syncing, waits=False)])
    watch.detect_uneven_step_deadlock([replace(ends, idle_s=11.0, step=5), syncing])
    assert not capfd.readouterr().err
    watch.detect_uneven_step_deadlock([replace(ends, idle_s=11.0), syncing])
    watch.detect_uneven_step_deadlock([replace(ends, idle_s=13.0), syncing])
    assert capfd.readouterr().err.count("rank 0 4, rank 1 5") == 1
    assert not ended
    watch.detect_uneven_step_deadlock([replace(ends, idle_s=31.0), replace(syncing, idle_s=32.0)])
    assert ended == [UsageError.exit_code]
    message = capfd.readouterr().err
    assert "rank 0 is in sync.join()" in message
    assert "early stopping" in message
    assert "sync.average()" in message


def test_the_leader_rule_pulls_replicas_to_the_best_one():
    first, second = run_threads(2, lambda comm: take_steps(comm, Leader(every=3, pull=1.0), 3))
    assert not torch.equal(first[0][1], second[0][1])
    assert torch.equal(first[0][2], second[0][2])


def test_the_leader_pull_is_weaker_during_learning_rate_warmup():
    rule = Leader(every=1, pull=1.0, pull_follows_lr=True)
    first, second = run_threads(2, lambda comm: take_steps(comm, rule, 1, warms_up=True))
    assert not torch.equal(first[0][0], second[0][0])


def test_unsupported_rule_options_are_rejected():
    with pytest.raises(RankError, match=r"call sync\.observe\(loss\)"):
        run_threads(2, lambda comm: take_steps(comm, Leader(every=3), 3, observes=False))
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for rule, word in [
        (Average(schedule=[[0, 1], [3, 4]]), "schedule"),
        (Average(momentum="reset"), "momentum"),
        (Leader(score="probe"), "probe"),
        (Leader(asynchronous=True), "asynchronous"),
    ]:
        with pytest.raises(UsageError, match=word):
            reconcile(model, optimizer, rule)
    with pytest.raises(UsageError, match="put it last"):
        reconcile(model, optimizer, Qsparse(), Leader(drip=0.1))
    with pytest.raises(UsageError, match=r"torch\.optim\.SGD"):
        reconcile(model, Average())


def test_parameters_unfrozen_after_reconcile_are_rejected():
    def rank_program(comm):
        model = build()
        model[0].requires_grad_(False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with reconcile(model, optimizer, Average(), comm=comm):
            for frozen in (True, False):
                model[0].requires_grad_(not frozen)
                model(torch.ones(2, 4, dtype=torch.float64)).mean().backward()
                optimizer.step()

    with pytest.raises(RankError, match="freeze them after it"):
        run_threads(2, rank_program)
    waves = nn.ParameterList([torch.ones(2, dtype=torch.cfloat)])
    with pytest.raises(ConfigError, match=r"complex64.*hpctrain\.attach"):
        reconcile(waves, torch.optim.SGD(waves.parameters(), lr=0.1), Average())


def test_a_replaced_optimizer_is_rejected():
    def rank_program(comm):
        model = nn.Linear(1, 1)
        first, second = (torch.optim.SGD(model.parameters(), lr=0.1) for _ in range(2))
        with reconcile(model, first, Average(), comm=comm):
            for step in range(300):
                second.step()
                if step < 150:
                    first.step()

    with pytest.raises(RankError, match="with the new optimizer"):
        run_threads(2, rank_program)


@pytest.mark.parametrize("scales", [True, False])
def test_an_enabled_grad_scaler_is_rejected(scales):
    def rank_program(comm):
        model = build()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        scaler = torch.amp.GradScaler("cpu", enabled=scales)
        with reconcile(model, optimizer, Average(every=2), comm=comm):
            scaler.scale(model(torch.ones(2, 4, dtype=torch.float64)).mean()).backward()
            scaler.step(optimizer)

    if not scales:
        run_threads(2, rank_program)
        return
    with pytest.raises(RankError, match="bfloat16"):
        run_threads(2, rank_program)


@pytest.mark.parametrize("passes", [1, 2])
def test_replicas_are_weighted_by_the_gradient_norm_before_clipping(passes):
    """The gradients have the norms 5 and 15, so the weights are 3/4 and 1/4, not 1/2 each."""

    def rank_program(comm):
        model = nn.ParameterList([torch.zeros(1), torch.zeros(1)])
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        rule = Average(every=1, weights="inverse_gradient_norm")
        a, b = [(3.0, 4.0), (-12.0, 9.0)][comm.rank]
        with reconcile(model, optimizer, rule, comm=comm):
            (100 * model[0]).sum().backward()  # thrown away
            optimizer.zero_grad()
            for _ in range(passes):
                ((a * model[0] + b * model[1]).sum() / passes).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
        assert not any(p._post_accumulate_grad_hooks for p in model)
        return [p.item() for p in model]

    for result in run_threads(2, rank_program):
        assert result == pytest.approx([-(0.75 * 0.6 - 0.25 * 0.8), -(0.75 * 0.8 + 0.25 * 0.6)])


def test_an_elastic_center_saved_with_ignored_buffers_resumes(tmp_path):
    """Release 0.3.0 saved it as the first launch here does."""

    def rank_program(comm, ignored):
        model = build()
        model._ddp_params_and_buffers_to_ignore = ignored
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with reconcile(model, optimizer, Elastic(every=1), comm=comm) as sync:
            sync.track(out=tmp_path)
            for _ in sync.steps(3):
                model(torch.randn(6, 4, dtype=torch.float64)).square().mean().backward()
                optimizer.step()
            tensors = sync.model.synchronizer.state().tensors
            return next(p.tensor.clone() for name, p in tensors.items() if name.endswith("centre"))

    saved, _ = run_threads(2, lambda comm: rank_program(comm, []))
    resumed, _ = run_threads(2, lambda comm: rank_program(comm, ["1.running_mean"]))
    assert torch.equal(resumed, torch.cat([saved[:-16], saved[-8:]]))
