"""What hpctrain writes to a parameter survives the step of an optimizer that keeps a copy of it."""

from __future__ import annotations

import sys
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from hpctrain import attach, reconcile, track
from hpctrain.config.loader import load_config_from_dict
from hpctrain.custom_loop.handles.replica_setup import add_rules_without_ddp
from hpctrain.params.flat import FlatModel
from hpctrain.sync import Average, DiLoCo, Elastic, Gossip, Leader, OrthoLoCo, SparseLoCo
from hpctrain.sync.optimizer_guard import OptimizerGuard
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import RankError, run_threads

PLACES = ["lazy state", "state", "group", "list", "by parameter", "by name"]


class MasterSgd(torch.optim.Optimizer):
    """SGD that overwrites each weight from a float32 copy, which it keeps in the given place."""

    def __init__(self, params, lr=0.1, place="lazy state"):
        super().__init__(params, {"lr": lr})
        self.place = place
        weights = self.param_groups[0]["params"]
        copies = [p.detach().to(torch.float32, copy=True) for p in weights]
        if place == "state":
            self.state.update({p: {"w": copy} for p, copy in zip(weights, copies, strict=True)})
        self.param_groups[0]["wide"] = copies if place == "group" else None
        self.kept = {
            "list": copies,
            "by parameter": dict(zip(weights, copies, strict=True)),
            "by name": {f"layer.{index}": copy for index, copy in enumerate(copies)},
            "hidden": SimpleNamespace(copies=copies),
        }.get(place)

    def masters(self):
        group = self.param_groups[0]
        if "state" in self.place:
            weights = group["params"]
            return [self.state[p].setdefault("w", p.detach().float().clone()) for p in weights]
        kept = group["wide"] or getattr(self.kept, "copies", self.kept)
        return list(kept.values()) if isinstance(kept, dict) else kept

    @torch.no_grad()
    def step(self, closure=None):
        group = self.param_groups[0]
        for p, master in zip(group["params"], self.masters(), strict=True):
            p.copy_(master.add_(p.grad, alpha=-group["lr"]))


class KeepsWeights(torch.optim.Optimizer):
    """SGD with momentum, and with a second set of weights under `key`."""

    def __init__(self, params, key, lr=0.02):
        super().__init__(params, {"lr": lr})
        self.key = key

    @torch.no_grad()
    def step(self, closure=None):
        for p in self.param_groups[0]["params"]:
            state = self.state[p]
            if not state:
                state.update({self.key: p.clone(), "slow_m": torch.zeros_like(p), "n": 0})
            state["n"] += 1
            update = -self.defaults["lr"] * state["slow_m"].mul_(0.9).add_(p.grad)
            p.add_(update)
            if self.key == "slow_buffer" and state["n"] % 5 == 0:  # Lookahead
                p.copy_(state[self.key].lerp_(p, 0.5))
            if self.key == "z":  # schedule-free
                p.lerp_(state["z"].add_(2 * update), 1 / (1 + state["n"]))


def build(seed=0, dtype=torch.bfloat16):
    model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4))
    generator = torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        parameter.data.copy_(0.3 * torch.randn(parameter.shape, generator=generator))
    return model.to(dtype)


def flatten(tensors):
    return torch.cat([tensor.detach().float().flatten() for tensor in tensors])


def train(model, optimizer, handle, steps, gain=1.0, skew=0.0):
    for step in steps:
        x = torch.randn(8, 8, generator=torch.Generator().manual_seed(10 * step + handle.rank))
        optimizer.zero_grad()
        errors = model(x.to(model[0].weight.dtype)) - x[:, :4] - skew * (handle.rank - 0.5)
        (gain * errors.square().mean()).backward()
        getattr(handle, "observe", lambda _: None)(float(handle.rank))
        optimizer.step()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "rule"),
    [(place, Average(every=4)) for place in PLACES]
    + [
        pytest.param("lazy state", rule, marks=pytest.mark.slow)
        for rule in (DiLoCo(every=4), OrthoLoCo(every=4), SparseLoCo(every=4), Gossip(every=4))
    ],
    ids=lambda value: getattr(value, "kind", value),
)
def test_master_weights_do_not_undo_a_broadcast_a_round_or_the_final_average(place, rule):
    def program(comm):
        model = build(comm.rank)
        optimizer = MasterSgd(model.parameters(), place=place)

        def assert_survives(handle):
            written = flatten(model.parameters())
            train(model, optimizer, handle, [0], gain=0.0)
            assert torch.equal(flatten(model.parameters()), written)

        with reconcile(model, optimizer, rule, comm=comm) as handle:
            assert_survives(handle)
            train(model, optimizer, handle, range(3))
            assert not torch.equal(flatten(optimizer.masters()), flatten(model.parameters()))
            assert_survives(handle)
            train(model, optimizer, handle, range(1))
            with handle.average():
                pass
            assert_survives(handle)
            handle.mean(model)
            assert_survives(handle)
        assert_survives(handle)

    run_threads(2, program)


@pytest.mark.slow
@pytest.mark.parametrize(
    "rule",
    [Leader(every=3, drip=0.1), Elastic(every=3), Gossip(every=3, order="before")],
    ids=lambda rule: rule.kind,
)
def test_float32_master_weights_train_exactly_like_plain_sgd(rule):
    def program(kind, comm):
        model = build(dtype=torch.float32)
        optimizer = kind(model.parameters(), lr=0.1)
        with reconcile(model, optimizer, rule, comm=comm) as handle:
            train(model, optimizer, handle, range(10))
        return flatten(model.parameters())

    expected, _ = run_threads(2, partial(program, torch.optim.SGD))
    assert torch.equal(run_threads(2, partial(program, MasterSgd))[0], expected)


@pytest.mark.parametrize("place", ["state", "list"])
def test_attach_broadcasts_the_master_weights_of_rank_0(place):
    def program(comm):
        model = build(comm.rank, torch.float32)
        optimizer = MasterSgd(model.parameters(), place=place)
        with attach(model.bfloat16(), optimizer, comm=comm):
            return flatten(optimizer.masters())

    for masters in run_threads(2, program):
        assert torch.equal(masters, flatten(build(0, torch.float32).parameters()))


@pytest.mark.slow
@pytest.mark.parametrize(("key", "moves"), [("slow_buffer", True), ("z", True), ("p0", False)])
def test_a_round_shifts_the_optimizers_slow_weights_but_not_its_momentum(key, moves):
    def program(every, comm):
        model = build(dtype=torch.float32)
        optimizer = KeepsWeights(model.parameters(), key)
        with reconcile(model, optimizer, Average(every=every), comm=comm) as handle:
            train(model, optimizer, handle, range(7))
            states = optimizer.state.values()
            kept = [flatten(state[name] for state in states) for name in (key, "slow_m")]
            return flatten(model.parameters()), *kept

    weights, kept, momentum = run_threads(2, partial(program, 7))[0]
    own_weights, own_kept, own_momentum = run_threads(2, partial(program, 100))[0]
    torch.testing.assert_close(kept - own_kept, moves * (weights - own_weights))
    assert torch.equal(momentum, own_momentum)


def test_track_finds_master_weights_inside_an_optimizer_wrapper(tmp_path, monkeypatch):
    class Wrapper:
        def __init__(self, optimizer):
            self.optimizer = optimizer
            self.param_groups = optimizer.param_groups
            self.copies = [p.detach().float() for p in self.param_groups[0]["params"]]

    def add_rules_in_place_of_ddp(record, methods, comm):
        flat = FlatModel(record.user_model, allows_bfloat16=True)
        add_rules_without_ddp(record, flat, methods.rules, methods.groups, comm)

    def program(comm):
        model = build()
        wrapper = Wrapper(torch.optim.SGD(model.parameters(), lr=0.0))
        with track(model, wrapper, sync=[Average(every=1)], out=tmp_path, comm=comm):
            for tensor in (*model.parameters(), *wrapper.copies):
                tensor.data.fill_(1.0 + 2.0 * comm.rank)
            wrapper.optimizer.step()
        return flatten(wrapper.copies).unique().tolist()

    monkeypatch.setattr("hpctrain.custom_loop.ddp.setup.add_ddp_methods", add_rules_in_place_of_ddp)
    monkeypatch.setattr(sys.modules[track.__module__], "_can_use_methods", lambda *_: True)
    assert run_threads(2, program) == [[2.0], [2.0]]


def test_an_optimizer_with_hidden_master_weights_is_refused():
    def program(comm):
        model = build()
        optimizer = MasterSgd(model.parameters(), place="hidden")
        with reconcile(model, optimizer, Average(every=4), comm=comm) as handle:
            train(model, optimizer, handle, range(60))

    with pytest.raises(RankError, match=r"MasterSgd has undone .* master weights .*\.state\["):
        run_threads(2, program)


@pytest.mark.slow
@pytest.mark.parametrize("rule", [Average(every=1), Average(every=2), DiLoCo(every=3)], ids=str)
def test_momentum_on_skewed_data_is_not_mistaken_for_master_weights(rule):
    def program(comm):
        model = build(dtype=torch.float32)
        optimizer = KeepsWeights(model.parameters(), "p0")
        with reconcile(model, optimizer, rule, comm=comm) as handle:
            train(model, optimizer, handle, [0] * 60, skew=4.0)

    run_threads(2, program)


class CountedCalls(TorchFunctionMode):
    count = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        self.count += 1
        return function(*args, **(kwargs or {}))


@pytest.mark.parametrize(("kind", "busy"), [(torch.optim.AdamW, [4, 8]), (MasterSgd, [4, 5, 8, 9])])
def test_steps_between_rounds_cost_no_tensor_operation(kind, busy):
    model = build()
    optimizer = kind(model.parameters())
    train(model, optimizer, SimpleNamespace(rank=0), [0])
    guard = OptimizerGuard(list(model.parameters()))
    guard.add_optimizer(optimizer)
    counts = {}
    for step in range(1, 12):
        with CountedCalls() as calls:
            guard.after_step()
            with guard.running_rules():
                if step % 4 == 0:
                    guard.before_access()
        counts[step] = calls.count
    assert [step for step, count in counts.items() if count] == busy


@pytest.mark.slow
@pytest.mark.parametrize("place", ["lazy state", "group", "list"])
def test_master_weights_resume_exactly(tmp_path, place):
    def program(out, steps, comm):
        model = build()
        optimizer = MasterSgd(model.parameters(), place=place)
        with reconcile(model, optimizer, DiLoCo(every=4), comm=comm) as handle:
            handle.track(out=tmp_path / out)
            train(model, optimizer, handle, handle.steps(steps))
        return flatten(optimizer.masters())

    whole = run_threads(2, partial(program, "whole", 13))
    run_threads(2, partial(program, "parts", 6))
    assert all(map(torch.equal, run_threads(2, partial(program, "parts", 13)), whole))


@pytest.mark.slow
@pytest.mark.parametrize(("place", "momentum"), [("list", "keep"), ("state", "reset")])
def test_a_configured_run_trains_and_resumes_as_with_sgd(tmp_path, place, momentum):
    def run(folder, steps, **optimizer):
        tree = {
            "data": {"kind": "digits"},
            "model": {"kind": "logistic"},
            "lr": {"base": 0.5},
            "batch": {"batch_global": 64},
            "train": {"steps": steps},
            "evaluate": {"every_epochs": 0},
            "record": {"progress": "none"},
            "optimiser": optimizer,
            "exchange": {"kind": "none"},
            "sync": [{"kind": "average", "every": 4, "momentum": momentum}],
        }
        config = load_config_from_dict(tree)
        options = TrainCommandOptions(out=tmp_path / folder, resume="auto")
        ranks = run_threads(2, lambda comm: run_training(ProcessGroupInfo(comm), config, options))
        return ranks[0].results

    master = {"kind": f"{__name__}:MasterSgd", "args": {"place": place}}
    run("master", 6, **master)
    assert run("master", 13, **master) == run("sgd", 13, kind="torch.optim:SGD")


@pytest.mark.slow
def test_resuming_on_fewer_replicas_averages_the_master_weights(tmp_path):
    def program(steps, gain, comm):
        model = build()
        optimizer = MasterSgd(model.parameters(), lr=0.2)
        with reconcile(model, optimizer, Average(every=100), comm=comm) as handle:
            handle.track(out=tmp_path)
            train(model, optimizer, handle, handle.steps(steps), gain=gain)
            return flatten(optimizer.masters())

    first, second = run_threads(2, partial(program, 6, 1.0))
    (resumed,) = run_threads(1, partial(program, 7, 0.0))
    torch.testing.assert_close(resumed, (first + second) / 2)


@pytest.mark.slow
def test_resume_is_exact_if_replicas_synchronize_before_the_second_optimizer_steps_again(tmp_path):
    def train_until(comm, end, out):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3))
        first, second = (MasterSgd(layer.parameters()) for layer in model)
        with reconcile(model, first, Gossip(), comm=comm.duplicate()) as handle:
            handle.track(out=out, second=second)
            for step in handle.steps(end):
                model.zero_grad()
                model(torch.full((1, 3), 1.0 + comm.rank)).sin().sum().backward()
                if step % 3 == 0:
                    second.step()
                first.step()
        return [p.tolist() for p in model.parameters()]

    def program(comm):
        train_until(comm, 1, tmp_path / "parts")
        assert train_until(comm, 5, tmp_path / "parts") == train_until(comm, 5, tmp_path / "whole")

    run_threads(2, program, node_of=[0, 1])
