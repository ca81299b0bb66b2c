"""Users' rules, exchanges and regularizers work under the method names of release 0.3.0."""

from __future__ import annotations

from dataclasses import dataclass
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from hpctrain.exchange import Exchange
from hpctrain.params.flat import FlatModel
from hpctrain.regularize.regularizers import Regularizer, RegularizerChain
from hpctrain.state import State
from hpctrain.sync import Average
from hpctrain.sync.average import LocalSgdRule
from hpctrain.sync.parameter_payload import FlatParameterPacker
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.rule import PeriodicRule, Rule, RuleContext, TrainingStepInfo
from hpctrain.sync.rule_chain import NamedSyncRule, RuleChain
from hpctrain.sync.sync_schedule import ElapsedStepsAndTime
from hpctrain.transport.threads import run_threads


class Overrides(PeriodicRule):
    def meet(self, at, vector_N):
        self.members.mean(vector_N.numpy())
        vector_N += 1
        self.held(at, tally={"own": 1.0})


class CallsSuper(LocalSgdRule):
    def meet(self, at, vector_N):
        super().meet(at, vector_N)
        vector_N += 1

    def held(self, at, tally):
        PeriodicRule.held(self, at, {"own": 1.0})


class Mixin:
    def meet(self, at, vector_N):
        super().meet(at, vector_N)
        vector_N += 0.5

    def tally(self):
        return super().tally() | {"own": 1.0}


class MixesBothNames(Mixin, LocalSgdRule):
    def run_sync_round(self, at, vector_N):
        super().run_sync_round(at, vector_N)
        vector_N += 0.5


class Delegates:
    def __init__(self, config, context):
        self.inner = config.build(context)

    def __getattr__(self, name):
        return getattr(self.inner, name)

    def meet(self, at, vector_N):
        self.inner.meet(at, vector_N)
        vector_N += 1

    def tally(self):
        return self.inner.tally() | {"own": 1.0}


@dataclass(frozen=True, slots=True)
class OnlyProtocol:
    config: Average
    context: RuleContext
    phase = "after_update"

    def observe(self, at):
        pass

    def due(self, at):
        return True

    def meet(self, at, vector_N):
        self.context.members.mean(vector_N.numpy())
        vector_N += 1

    def tally(self):
        return {"own": 1.0}


class InheritsProtocol(OnlyProtocol, Rule):
    pass


@torch.no_grad()
def run_one_round(comm, rule_class):
    """Return the chain and the model's only weight, which was the rank before the round."""
    flat = FlatModel(nn.Linear(1, 1, bias=False))
    flat.params_P.fill_(comm.rank)
    config = Average(every=1)
    payload = FlatParameterPacker(flat, {}, comm.split_by(range(comm.size)), config.buffers)
    members = ReplicaGroup(comm, range(comm.size), [0] * comm.size, payload.size)
    rule = rule_class(config, RuleContext(members, payload, flat.grad_norm))
    chain = RuleChain([NamedSyncRule("rule", rule, payload)])
    chain.after_optimizer_step(TrainingStepInfo(ElapsedStepsAndTime(1, 0.0), 0.1, 1.0, 1))
    return chain, float(flat.params_P[0])


@pytest.mark.parametrize(
    "rule_class", [Overrides, CallsSuper, MixesBothNames, Delegates, OnlyProtocol, InheritsProtocol]
)
def test_a_rule_with_old_method_names_runs_once_and_reports_its_metrics(rule_class):
    for chain, weight in run_threads(2, lambda comm: run_one_round(comm, rule_class)):
        assert weight == 1.5
        assert chain.collect_metrics()["rule.own"] == 1.0


def test_a_rule_with_old_method_names_warns_recovers_and_restores_its_metrics():
    class Custom(Overrides):
        def __init__(self, config, context):
            super().__init__(config, context)
            self.mends = not self.mends

        def remark(self):
            return super().remark() + "slow"

        def recall(self, tally):
            super().recall(tally | {"resumed": 1.0})

    def program(comm):
        chain, _ = run_one_round(comm, Custom)
        chain.load_state(chain.state())
        assert chain.recovers_non_finite_params
        assert chain.collect_warnings() == ["rule: slow"]
        assert chain.collect_metrics() == {"rule.own": 1.0, "rule.resumed": 1.0}

    run_threads(1, program)


def test_an_exchange_with_old_method_names_reports_its_metrics_and_state():
    class Custom(Exchange):
        def tally(self):
            return super().tally() | {"own": 1.0}

        def owed(self):
            return State(super().owed().tensors, {"steps": 3})

    assert Custom().metrics_to_log() == {"own": 1.0}
    assert Custom().committed_state().counters == {"steps": 3}


def test_a_regularizer_with_old_method_names_reports_its_metrics():
    class Custom(Regularizer):
        def tally(self):
            return super().tally() | {"own": 1.0}

    chain = RegularizerChain([("a", Custom()), ("b", SimpleNamespace(tally=lambda: {"own": 2.0}))])
    assert chain.collect_metrics() == {"a.own": 1.0, "b.own": 2.0}
