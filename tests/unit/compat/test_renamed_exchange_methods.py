"""Users' exchanges and sparse collectives work under the method names of release 0.7.0."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from contract.rig import ExchangeCase, ExchangeRig, gradient

from hpctrain.compat.renamed_methods import alias_exchange_names, alias_renamed_methods
from hpctrain.exchange import Exchange, Topk
from hpctrain.exchange.compressed_base import CompressedExchange
from hpctrain.exchange.topk.gradient_shards import KINDS
from hpctrain.exchange.topk.sparse_allgather import SparseAllgather
from hpctrain.regularize.regularizers import Regularizer
from hpctrain.transport.threads import run_threads

HOOKS = [
    ("look_ahead", "shift_parameters"),
    ("look_back", "restore_shifted_parameters"),
    ("spread", "all_gather_parameters"),
    ("remember", "take_residual_snapshot"),
    ("undo", "roll_back_residual"),
    ("forget", "drop_residual_snapshot"),
]


class Wrapper:
    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


def override(base, name, calls):
    """Return a subclass whose method `name` records its call, and then calls `super()`."""

    def method(self, *args):
        calls.append(name)
        return getattr(super(subclass, self), name)(*args)

    subclass = type("Custom", (base,), {name: method})
    return subclass


@pytest.mark.parametrize(("old", "new"), HOOKS)
def test_each_override_runs_once_under_either_name(old, new):
    calls = []
    cls = Exchange
    for name in (old, new, old):
        cls = override(cls, name, calls)
    for name in (old, new):
        calls.clear()
        getattr(cls(), name)()
        assert calls == [old, new, old]


@pytest.mark.parametrize(("old", "new"), HOOKS)
def test_an_exchange_without_the_base_class_gets_the_new_names(old, new):
    cls = type("OnlyProtocol", (), {old: lambda self: "called"})
    namespace = SimpleNamespace(current=-1, **{old: lambda: "called"})
    for exchange in (Wrapper(cls()), cls(), namespace):
        assert getattr(alias_exchange_names(exchange), new)() == "called"


@pytest.mark.parametrize(
    ("base", "attributes"),
    [
        (Exchange, {"current": -1}),
        (CompressedExchange, {}),
        (CompressedExchange, {"current": -1}),
        (object, {}),
        (object, {"__slots__": ("current",)}),
    ],
)
def test_the_awaited_bucket_follows_assignments_to_its_old_name(base, attributes):
    cls = type("Custom", (base,), attributes)
    for _ in range(2):  # the second object finds the aliases in its class
        exchange = object.__new__(cls)
        exchange.current = -1
        alias_exchange_names(exchange)
        exchange.current = 3
        assert exchange.awaited_bucket_index == exchange.current == 3


@pytest.mark.parametrize("base", [Exchange, CompressedExchange])
def test_a_property_under_the_old_name_can_call_super(base):
    class Custom(base):
        @property
        def current(self):
            return super().current + 5

    assert object.__new__(Custom).awaited_bucket_index == 4


def test_other_methods_do_not_get_the_aliases_of_exchanges():
    class Custom(Regularizer):
        spread = 0.1

    assert not hasattr(alias_renamed_methods(Custom()), "all_gather_parameters")


def test_topk_calls_a_sparse_collective_by_its_old_names(monkeypatch):
    names = {"remember", "undo", "forget", "refuse", "pending", "load_pending", "release"}
    calls = []
    cls = SparseAllgather
    for name in sorted(names):
        cls = override(cls, name, calls)
    monkeypatch.setitem(KINDS, "gather", cls)
    # On four ranks, the first stage of this warm-up is dense.
    config = Topk(
        algorithm="gather", dense_below=20, warmup_steps=3, index="uint32", values="float32"
    )

    def program(comm):
        rig = ExchangeRig(comm, ExchangeCase("own", config))
        rig.exchange.take_residual_snapshot()
        rig.step([gradient(comm.rank, 0, rig.n)], keep=False)
        rig.exchange.roll_back_residual()
        rig.exchange.load_state(rig.exchange.state())
        rig.exchange.close()

    run_threads(4, program, node_of=[0, 1, 2, 3])
    assert set(calls) == names
