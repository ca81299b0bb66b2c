"""A user's method gets what it declares, and a rule that declares nothing gets all it may need."""

from __future__ import annotations

import pytest
import torch
from contract.entry_points import gpus_with_nccl

import hpctrain
from hpctrain.builders.sync import build_builtin_rule
from hpctrain.custom_loop.core.method_arguments import DdpMethods
from hpctrain.custom_loop.handles import replica_setup
from hpctrain.errors import UsageError
from hpctrain.exchange import ExchangeTable
from hpctrain.exchange.base import Exchange
from hpctrain.sync import Average, DiLoCo, Elastic, FedAware, Gossip, Leader, OrthoLoCo, SparseLoCo
from hpctrain.transport.tensor_collectives import NcclCollectives
from hpctrain.transport.threads import RankError, run_threads


class Undeclared(Gossip):
    def build(self, context):
        rule = build_builtin_rule(self, context)
        rule.observe = lambda at: SEEN.append((context.gradient_norm(), at.loss_sum))
        return rule


class Declared(Undeclared):
    reads_gradient_norm = True
    reads_loss = True


class Denied(Undeclared):
    reads_gradient_norm = False


SEEN = []


def clipped_step(rule):
    """Return the norm and the loss that the rule sees; they are 3 and 6."""

    def program(comm):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.constant_(model.weight, 2.0)
        optimizer = torch.optim.SGD(model.parameters())
        with hpctrain.reconcile(model, optimizer, rule, comm=comm) as handle:
            handle.backward(3 * model.weight.sum(), 1)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()

    SEEN.clear()
    run_threads(1, program)
    return SEEN.pop()


def test_built_in_rules_request_no_gradient_norm_or_rebuild_that_they_do_not_use():
    for kind in (Average, DiLoCo, Elastic, FedAware, Gossip, Leader, OrthoLoCo, SparseLoCo):
        assert not kind().may_have_need("reads_gradient_norm")
    for kind in (Average, Gossip, Leader):
        assert not kind().may_have_need("needs_rebuild")


def test_a_subclass_with_its_own_build_declares_its_own_needs():
    assert Undeclared().may_have_need("needs_rebuild")
    assert clipped_step(Undeclared()) == (3.0, 0.0)
    assert clipped_step(Declared()) == (3.0, 6.0)
    with pytest.raises(RankError, match="has reads_gradient_norm = False"):
        clipped_step(Denied())


def test_a_rule_that_reads_the_gradient_norm_refuses_a_grad_scaler(monkeypatch):
    with pytest.raises(UsageError, match=r"Declared.* which a GradScaler changes"):
        DdpMethods.from_arguments(sync=Declared()).check_scaler(torch.amp.GradScaler("cpu"))
    create = replica_setup.ReplicaSynchronizer
    monkeypatch.setattr(
        replica_setup,
        "ReplicaSynchronizer",
        lambda *args, **options: create(*args, **options | {"has_scaler": True}),
    )
    with pytest.raises(RankError, match="which a GradScaler changes"):
        clipped_step(Undeclared())


def test_an_exchange_gets_nccl_subgroups_that_are_closed_at_the_end():
    connected = {}

    class WithinNodes(ExchangeTable):
        def build(self, context):
            connected[context.comm.rank] = context.connect(context.comm.node())
            return Exchange()

    def program(comm):
        model = torch.nn.Linear(1, 1).to("cuda")
        total = torch.tensor([float(comm.rank)]).to("cuda")
        with hpctrain.attach(model, torch.optim.SGD(model.parameters()), WithinNodes(), comm=comm):
            connected[comm.rank].allreduce(total)
        return total.item()

    with gpus_with_nccl():
        assert run_threads(4, program, node_of=[0, 0, 1, 1]) == [1, 1, 5, 5]
    assert all(isinstance(c, NcclCollectives) and c._group is None for c in connected.values())
