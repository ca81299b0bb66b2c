"""The contract of `sync/rule.py` in scripts: set weights, learning rates and the final average."""

from __future__ import annotations

import copy
from contextlib import suppress

import pytest
import torch
from torch import nn

from hpctrain import reconcile
from hpctrain.sync import (
    Average,
    DiLoCo,
    Elastic,
    FedAware,
    Leader,
    OrthoLoCo,
    Qsparse,
    RuleTable,
    SlowMo,
    SparseLoCo,
)
from hpctrain.sync.rule import PeriodicRule
from hpctrain.sync.weight_watcher import WeightWatcher
from hpctrain.transport.threads import run_threads

pytestmark = pytest.mark.slow

RULES = {
    "diloco": DiLoCo(every=3),
    "slowmo": Average(every=3, outer=SlowMo()),
    "int4": Average(every=3, wire_dtype="int4", adapt="diversity"),
    "sparseloco": SparseLoCo(every=3, density=0.1),
    "ortholoco": OrthoLoCo(every=3),
    "elastic": Elastic(every=3),
    "fedaware": FedAware(every=3),
    "drip": Leader(every=3, drip=0.5),
    "nested": [Qsparse(every=2, density=0.1), DiLoCo(every=4)],
}
each_rule = pytest.mark.parametrize("rule", RULES.values(), ids=RULES)


def build(seed=0):
    model = nn.Sequential(nn.Linear(9, 40), nn.Tanh(), nn.Linear(40, 1))
    random = torch.Generator().manual_seed(seed)
    for p in model.parameters():
        p.data.normal_(0.0, 0.2, generator=random)
    return model


def weights(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


class Loop:
    """One rank's training, with a parameter group for each layer."""

    def __init__(self, comm, rule, model=None, lrs=(0.01, 0.01)):
        self.rank = comm.rank
        self.model = model or build()
        groups = [{"params": self.model[2 * i].parameters(), "lr": lr} for i, lr in enumerate(lrs)]
        self.optimizer = torch.optim.SGD(groups)
        self.sync = reconcile(self.model, self.optimizer, rule, comm=comm)

    def train(self, steps, gain=1.0):
        for step in steps:
            x = torch.randn(8, 9, generator=torch.Generator().manual_seed(10 * step + self.rank))
            self.optimizer.zero_grad()
            loss = (self.model(x) - x[:, :1]).square().mean()
            (gain * loss).backward()
            self.sync.observe(float(self.rank))
            self.optimizer.step()

    def join(self):
        self.sync.join()
        return weights(self.model)


class HalfStep(RuleTable):
    """A user's rule that keeps a copy of the weights without saying so."""

    def build(self, context):
        center = context.payload.pack().clone()

        class Rule(PeriodicRule):
            def run_sync_round(self, at, vector):
                self.members.mean(vector.numpy())
                vector.copy_(center.lerp_(vector, 0.5))
                self.record_sync_round(at, {})

        return Rule(self, context)


@pytest.mark.ci_cases("slowmo", "ortholoco", "elastic", "custom")
@pytest.mark.parametrize("rule", [*RULES.values(), HalfStep(every=3)], ids=[*RULES, "custom"])
def test_weights_loaded_before_the_first_step_act_like_initial_weights(rule):
    def program(comm, seed):
        loop = Loop(comm, rule, build(seed))
        loop.model.load_state_dict(build(5).state_dict())
        loop.train(range(8))
        return loop.join()

    late, early = (run_threads(3, lambda comm, s=seed: program(comm, s))[0] for seed in (0, 5))
    assert torch.equal(late, early)


def test_a_single_weight_set_before_the_first_step_survives_the_round():
    def program(comm):
        loop = Loop(comm, DiLoCo(every=1))
        loop.model[0].weight.data[0, 1] = 3.0  # which is not in the watcher's sample
        loop.train([0], gain=0.0)
        return loop.join()

    assert run_threads(2, program)[0][1] == 3.0


def test_a_rules_own_writes_are_not_mistaken_for_weights_set_by_the_script():
    class Halving(RuleTable):
        def build(self, context):
            class Rule(PeriodicRule):
                keeps_weights = True  # a restart would raise NotImplementedError

                def observe(self, at):
                    context.payload.pack().mul_(0.5)
                    context.payload.unpack()

                def run_sync_round(self, at, vector):
                    self.record_sync_round(at, {})

            return Rule(self, context)

    def program(comm):
        loop = Loop(comm, Halving(every=2))
        loop.train(range(2), gain=0.0)
        return loop.join()

    assert torch.equal(run_threads(2, program)[0], weights(build()) / 4)


SETTERS = {
    "copy": lambda p, other: p.data.copy_(other.data),
    "assign": lambda p, other: setattr(p, "data", other.data),
}


@pytest.mark.cross_product
@each_rule
@pytest.mark.parametrize(("how", "after"), [("copy", 6), ("assign", 7)])
def test_weights_set_during_training_survive_later_rounds(rule, how, after):
    def program(comm):
        loop = Loop(comm, rule)
        loop.train(range(after))
        for p, other in zip(loop.model.parameters(), build(5).parameters(), strict=True):
            SETTERS[how](p, other)
        loop.train(range(12), gain=0.0)
        return loop.join()

    for result in run_threads(3, program):
        torch.testing.assert_close(result, weights(build(5)), rtol=0, atol=1e-6)


@pytest.mark.parametrize("name", ["diloco", "sparseloco"])
@pytest.mark.parametrize("gain", [torch.nan, torch.inf])
def test_weights_loaded_after_a_nan_survive_later_rounds(name, gain):
    def program(comm):
        loop = Loop(comm, RULES[name])
        loop.train(range(6))
        loop.train([6], gain=gain)
        loop.model.load_state_dict(build(5).state_dict())
        loop.train(range(5), gain=0.0)
        return loop.join()

    torch.testing.assert_close(run_threads(2, program)[0], weights(build(5)), rtol=0, atol=1e-6)


@pytest.mark.parametrize("after", [0, 4])
def test_a_layer_that_one_replica_sets_is_averaged_and_others_keep_their_momentum(after):
    def program(comm, sets):
        loop = Loop(comm, DiLoCo(every=3))
        loop.train(range(after))
        if sets and comm.rank == 1:
            nn.init.ones_(loop.model[2].weight)
        head = loop.model[2].weight.detach().clone()
        loop.train(range(6), gain=0.0)
        loop.join()
        return head, loop.model

    (first, model), (second, _) = run_threads(2, lambda comm: program(comm, True))
    _, untouched = run_threads(2, lambda comm: program(comm, False))[0]
    assert torch.equal(model[2].weight, (first + second) / 2)
    assert torch.equal(weights(model[0]), weights(untouched[0]))


@pytest.mark.ci_cases("diloco", "sparseloco", "elastic", "nested")
@each_rule
def test_clamping_weights_or_swapping_them_for_validation_resets_no_rule_state(rule, monkeypatch):
    def project(model):
        model[0].weight.data[::2] = 0.0
        for p in model.parameters():
            p.data.clamp_(-0.1, 0.1)
        return model

    def program(comm, validates):
        loop = Loop(comm, rule, project(build()), lrs=(0.1, 0.1))
        for step in range(14):
            loop.train([step])
            project(loop.model)
            if validates:
                backup = [p.data for p in loop.model.parameters()]
                nn.utils.vector_to_parameters(weights(build(comm.rank)), loop.model.parameters())
                with loop.sync.average():
                    mean = (weights(build(0)) + weights(build(1))) / 2
                    assert torch.equal(weights(loop.model), mean)
                for p, own in zip(loop.model.parameters(), backup, strict=True):
                    p.data = own
            if validates and comm.rank == 0:
                own = copy.deepcopy(loop.model.state_dict())
                loop.model.load_state_dict(build(7).state_dict())
                loop.model.load_state_dict(own)
        return loop.join()

    watched = run_threads(2, lambda comm: program(comm, True))[0]
    monkeypatch.setattr(WeightWatcher, "check", lambda *_: None)
    assert torch.equal(watched, run_threads(2, lambda comm: program(comm, False))[0])


def test_rounds_and_checkpoints_leave_swapped_out_weights_alone(tmp_path):
    def program(comm):
        loop = Loop(comm, DiLoCo(every=1))
        loop.sync.track(out=tmp_path, every=1)
        backup = loop.model[0].weight.data
        loop.model[0].weight.data = torch.ones_like(backup)
        loop.train(loop.sync.steps(3))
        loop.join()
        assert torch.equal(backup, build()[0].weight)

    run_threads(2, program)


@pytest.mark.parametrize("sets_at", [5, 6, 7])
def test_a_resume_is_exact_if_weights_are_overwritten_just_before_or_after_a_checkpoint(
    tmp_path, sets_at
):
    def program(comm, out, steps):
        loop = Loop(comm, Average(every=4, outer=SlowMo()), lrs=(0.02, 0.01))
        loop.sync.track(out=tmp_path / out)
        for step in loop.sync.steps(steps):
            loop.optimizer.param_groups[1]["lr"] = 0.01 / (1 + step)
            loop.train([step])
            if step == sets_at:
                loop.model[0].weight.data.mul_(0.5)
        return loop.join()

    whole = run_threads(2, lambda comm: program(comm, "whole", 13))
    run_threads(2, lambda comm: program(comm, "parts", 7))
    assert torch.equal(run_threads(2, lambda comm: program(comm, "parts", 13))[0], whole[0])


@each_rule
def test_growing_from_one_replica_to_two_does_not_move_the_weights(tmp_path, rule):
    def program(comm, steps, lr):
        loop = Loop(comm, rule)
        loop.sync.track(out=tmp_path)
        for step in loop.sync.steps(steps):
            for group in loop.optimizer.param_groups:
                group["lr"] = lr
            loop.train([step])
        return loop.join()

    (alone,) = run_threads(1, lambda comm: program(comm, 12, 0.05))
    torch.testing.assert_close(run_threads(2, lambda comm: program(comm, 24, 0.0))[0], alone)


def rates_at(step):
    """The first layer is held still at the start and the end, and the second one's rate decays."""
    return 0.03 * (2 <= step < 6), 0.1 / (1 + step)


def test_slowmo_uses_the_learning_rate_of_each_group():
    def program(comm):
        loop = Loop(comm, Average(every=2, outer=SlowMo(momentum=0.5)), lrs=rates_at(0))
        for step in range(8):
            for group, lr in zip(loop.optimizer.param_groups, rates_at(step), strict=True):
                group["lr"] = lr
            for p in loop.model.parameters():
                p.grad = torch.full_like(p, 2.0 * comm.rank)
            loop.optimizer.step()
        loop.join()
        return loop.model

    model = run_threads(2, program)[0]
    for group in range(2):
        momentum = moved = 0.0
        for step in range(0, 8, 2):
            if lr := (rates_at(step)[group] + rates_at(step + 1)[group]) / 2:
                momentum = 0.5 * momentum + 2.0
                moved += lr * momentum
        torch.testing.assert_close(weights(model[2 * group]), weights(build()[2 * group]) - moved)


def test_the_leaders_pull_follows_the_learning_rate_of_each_group():
    def program(comm):
        loop = Loop(comm, Leader(every=1, pull=0.8, pull_follows_lr=True), lrs=(0.1, 0.4))
        loop.optimizer.param_groups[0]["lr"] = 0.0
        loop.optimizer.param_groups[1]["lr"] = 0.2
        for p in loop.model.parameters():
            p.data.fill_(comm.rank)
        loop.train([0], gain=0.0)
        ends = weights(loop.model)[[0, -1]].tolist()
        loop.join()
        return ends

    assert run_threads(2, program)[1] == pytest.approx([1.0, 0.6])


@pytest.mark.parametrize("lags", [False, True])
def test_replicas_with_different_learning_rates_get_a_warning_unless_one_only_lags(capfd, lags):
    def program(comm):
        loop = Loop(comm, Average(every=2))
        for step in range(12):
            loop.optimizer.param_groups[1]["lr"] = 0.01 / (1 + comm.rank + lags * step)
            loop.train([step])
        loop.join()

    run_threads(2, program)
    assert capfd.readouterr().err.count("track.average()") == (not lags)


class Extras(nn.Module):
    """State of every kind that no optimizer updates."""

    def __init__(self):
        super().__init__()
        self.base = nn.Parameter(torch.linspace(0, 1, 999), requires_grad=False)
        self.teacher = nn.Parameter(torch.zeros(3, dtype=torch.bfloat16), requires_grad=False)
        self.register_buffer("count", torch.tensor(0))
        self.register_buffer("mask", torch.zeros(3, dtype=torch.bool))
        self.register_buffer("statistic", torch.zeros(2))
        self.register_buffer("private", torch.zeros(2))
        self.register_buffer("table", None)
        self.seen = 0

    def forward(self, x):
        return x

    def get_extra_state(self):
        return self.seen

    def set_extra_state(self, state):
        self.seen = state


@pytest.mark.parametrize("buffers", ["mix", "own"])
def test_the_whole_state_dict_is_averaged(buffers):
    def program(comm):
        extras = Extras()
        model = build().append(extras)
        model._ddp_params_and_buffers_to_ignore = ["3.private"]
        loop = Loop(comm, Average(every=2, buffers=buffers), model)
        extras.private.fill_(comm.rank)
        loop.train(range(3))
        for tensor in (extras.teacher, extras.count, extras.mask, extras.statistic):
            tensor.fill_(comm.rank)
        extras.table = torch.arange(2.0 * comm.rank) if comm.rank else None
        extras.seen = comm.rank
        own = copy.deepcopy(extras.state_dict())
        expected = own | {"teacher": torch.ones(3, dtype=torch.bfloat16)}
        if buffers == "mix":
            expected |= {"count": torch.tensor(0), "mask": torch.zeros(3, dtype=torch.bool)}
            expected |= {"statistic": torch.ones(2), "table": torch.arange(4.0), "_extra_state": 0}
        with suppress(KeyError), loop.sync.average():
            torch.testing.assert_close(extras.state_dict(), expected, rtol=0, atol=0)
            raise KeyError
        torch.testing.assert_close(extras.state_dict(), own, rtol=0, atol=0)
        loop.join()
        torch.testing.assert_close(extras.state_dict(), expected, rtol=0, atol=0)

    run_threads(3, program)


def test_a_script_that_sets_weights_in_every_round_is_warned(capfd):
    def program(comm):
        loop = Loop(comm, Qsparse(every=1))
        for step in range(12):
            loop.train([step])
            loop.model[0].weight.data.neg_()
        loop.join()

    run_threads(2, program)
    assert capfd.readouterr().err.count("averaged plainly") == 1


def test_training_continues_after_an_average_in_inference_mode():
    def program(comm):
        loop = Loop(comm, DiLoCo(every=2))
        loop.train(range(3))
        loop.model.register_buffer("graph", torch.eye(2).to_sparse())
        loop.model.register_buffer("positions", torch.arange(3).expand(2, 3))
        with torch.inference_mode(), loop.sync.average():
            loop.model.register_buffer("cache", torch.full((2,), float(comm.rank)))
        with loop.sync.average():
            assert loop.model.cache.eq(0.5).all()
        loop.train(range(3))
        return loop.join()

    assert torch.equal(*run_threads(2, program))
