"""Each sync method's bytes between nodes match docs/methods/local-sgd-and-diloco.md."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
import torch
from torch import nn

from hpctrain.builders.sync import build_rule
from hpctrain.compress.int4.levels import CHUNK, CODE_BYTES, SCALE_BYTES
from hpctrain.compress.topk.sparse_codec import HEADER_BYTES
from hpctrain.params.flat import FlatModel
from hpctrain.research.sync.gossip_mixing import build_mixing_matrix
from hpctrain.sync import (
    Average,
    Downpour,
    Elastic,
    FedAware,
    Gossip,
    Leader,
    Nesterov,
    Qsparse,
    SlowMo,
)
from hpctrain.sync.config import RuleTable
from hpctrain.sync.parameter_payload import FlatParameterPacker
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.rule import RuleContext, TrainingStepInfo
from hpctrain.sync.sync_schedule import ElapsedStepsAndTime
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import run_threads

LAYOUTS = [[0, 1], [0, 1, 2, 3], [0, 0, 1, 1], [0, 1, 1, 0]]
SHORT, LONG = 480, 960
"""Entries of 8 bytes; their difference leaves out what does not grow with the model."""

Sent = Callable[[list[int]], float]
"""Node of every rank -> vectors that cross between nodes in one round, all together."""


def links(graph: str) -> Sent:
    """Expect one vector per neighbour on another node in each synchronization round."""

    def sent(node_of: list[int]) -> float:
        weights = build_mixing_matrix(graph, len(node_of), 0)  # type: ignore[arg-type]
        nodes = np.array(node_of)
        return float(((weights > 0) & (nodes[:, None] != nodes)).sum())

    return sent


def pieces(node_of: list[int]) -> float:
    """A piece of 1 / M from every replica to each one on another node."""
    nodes = np.array(node_of)
    return float((nodes[:, None] != nodes).sum()) / len(node_of)


def ring(node_of: list[int]) -> float:
    """Every piece of 1 / M passes all edges of a ring but the one that leads to its owner."""
    size = len(node_of)
    crossing = sum(node_of[rank] != node_of[(rank + 1) % size] for rank in range(size))
    return crossing * (size - 1) / size


def full_vectors(times: int) -> Sent:
    return lambda node_of: times * max(node_of)


RULES: dict[str, tuple[RuleTable, Sent]] = {
    "leader": (Leader(every=1), full_vectors(1)),
    "average": (Average(every=1), full_vectors(2)),
    "grawa": (Average(every=1, weights="inverse_gradient_norm"), full_vectors(2)),
    "slowmo": (Average(every=1, outer=SlowMo()), full_vectors(2)),
    "diloco": (Average(every=1, outer=Nesterov()), full_vectors(2)),
    "elastic": (Elastic(every=1), full_vectors(2)),
    "gossip, full": (Gossip(graph="full"), full_vectors(2)),
    "gossip, ring": (Gossip(graph="ring"), links("ring")),
    "gossip, one peer": (Gossip(graph="one_peer"), links("one_peer")),
}


def make_context(config: RuleTable, comm: Communicator, n: int) -> tuple[FlatModel, RuleContext]:
    single = isinstance(config, Qsparse) or getattr(config, "wire_dtype", "native") != "native"
    dtype = torch.float32 if single else torch.float64
    module = nn.Linear(n, 1, bias=False, dtype=dtype)
    torch.nn.init.constant_(module.weight, 1.0 + comm.rank)
    flat = FlatModel(module)
    flat.grads_P.fill_(1.0)
    alone = comm.split(comm.rank, 0)
    assert alone is not None
    payload = FlatParameterPacker(flat, {}, alone)
    members = ReplicaGroup(comm, range(comm.size), [0] * comm.size, payload.size)
    return flat, RuleContext(members, payload, flat.grad_norm)


def bytes_per_round(config: RuleTable, node_of: list[int], n: int) -> int:
    def body(comm: Communicator) -> int:
        flat, context = make_context(config, comm, n)
        rule = build_rule(config, context)
        flat.params_P.add_(1.0)
        at = TrainingStepInfo(ElapsedStepsAndTime(1, 0.0), 0.1, 1.0, 1)
        rule.observe(at)
        before = comm.ledger.bytes_sent_inter
        rule.run_sync_round(at, context.payload.pack())
        return comm.ledger.bytes_sent_inter - before

    return sum(run_threads(len(node_of), body, node_of=node_of))


@pytest.mark.slow
@pytest.mark.parametrize("node_of", LAYOUTS, ids=str)
@pytest.mark.parametrize("name", RULES)
def test_a_sync_round_sends_the_predicted_bytes(name: str, node_of: list[int]) -> None:
    config, sent = RULES[name]
    config = config.model_copy(update={"measure_every": 0} if "gossip" in name else {})
    short, long = (bytes_per_round(config, node_of, n) for n in (SHORT, LONG))
    assert long - short == sent(node_of) * (LONG - SHORT) * 8
    assert short - sent(node_of) * SHORT * 8 < 512


@pytest.mark.slow
@pytest.mark.parametrize("node_of", LAYOUTS, ids=str)
def test_an_int4_sync_round_sends_the_predicted_bytes(node_of: list[int]) -> None:
    rule, chunks = Average(every=1, wire_dtype="int4"), 16
    short, long = (bytes_per_round(rule, node_of, chunks * n * CHUNK) for n in (1, 2))
    assert long - short == full_vectors(2)(node_of) * chunks * (SCALE_BYTES + CODE_BYTES)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["direction", "projection"])
@pytest.mark.parametrize("node_of", LAYOUTS, ids=str)
def test_a_fedaware_round_sends_the_predicted_bytes(form: str, node_of: list[int]) -> None:
    """An all-to-all, an all-gather, and for the projection an average."""
    config = FedAware(every=1, form=form)  # type: ignore[arg-type]
    short, long = (bytes_per_round(config, node_of, n) for n in (SHORT, LONG))
    average = 2 * max(node_of) if form == "projection" else 0
    vectors = pieces(node_of) + ring(node_of) + average
    assert long - short == vectors * (LONG - SHORT) * 8


@pytest.mark.slow
@pytest.mark.parametrize("node_of", LAYOUTS, ids=str)
def test_a_qsparse_round_sends_the_predicted_bytes(node_of: list[int]) -> None:
    """Every replica's picked entries pass all edges of a ring but one, 4 bytes each."""
    config, rows = Qsparse(every=1, density=0.1), ring(node_of) * len(node_of)
    short, long = (bytes_per_round(config, node_of, n) for n in (SHORT, LONG))
    assert long - short == rows * (LONG - SHORT) // 10 * 4
    assert short - rows * (SHORT // 10 * 4 + HEADER_BYTES) < 256


@pytest.mark.slow
@pytest.mark.parametrize("node_of", LAYOUTS, ids=str)
@pytest.mark.parametrize("name", ["leader", "elastic", "downpour"])
def test_an_asynchronous_exchange_sends_the_predicted_bytes(name: str, node_of: list[int]) -> None:
    """A pull transfers one vector. An exchange with the center transfers one in each direction."""
    config: RuleTable = {
        "leader": Leader(every=2, asynchronous=True),
        "elastic": Elastic(every=2, asynchronous=True),
        "downpour": Downpour(every=2),
    }[name]

    def body(n: int) -> Callable[[Communicator], tuple[int, float]]:
        def ranked(comm: Communicator) -> tuple[int, float]:
            _, context = make_context(config, comm, n)
            rule = build_rule(config, context)
            before = comm.ledger.bytes_sent_inter
            for step in range(1, 9):  # one exchange is asked for every two steps
                rule.observe(
                    TrainingStepInfo(ElapsedStepsAndTime(step, 0.0), 0.1, 1.0 + comm.rank, 1)
                )
                comm.barrier()
            tally = rule.metrics_to_log()
            return comm.ledger.bytes_sent_inter - before, tally.get("pulls", tally.get("exchanges"))

        return ranked

    short, long = (run_threads(len(node_of), body(n), node_of=node_of) for n in (SHORT, LONG))
    assert [built for _, built in short] == [built for _, built in long]
    vectors = (sum(b for b, _ in long) - sum(b for b, _ in short)) / ((LONG - SHORT) * 8)
    nodes = np.array(node_of)
    elsewhere = (nodes[:, None] != nodes).sum(1)
    built = np.array([built for _, built in long])
    assert built.sum() > 0
    if name == "leader":  # all follow rank 0
        assert vectors == (built * (nodes != nodes[0])).sum()
    elif name == "elastic":
        assert vectors == (built * 2 * elsewhere / len(node_of)).sum()
    else:  # every question comes with a push; the last answers are still on their way
        assert vectors == ((built + (built + 1)) * elsewhere / len(node_of)).sum()
