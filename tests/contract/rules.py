"""Checks every synchronization method against its textbook recursion in NumPy."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import nn

from hpctrain.builders.optimizer import build_optimizer
from hpctrain.builders.sync import build_rule
from hpctrain.compress.int4.codec import Bfloat16Codec, Int4Codec
from hpctrain.optimizer import Sgd
from hpctrain.params.flat import FlatModel
from hpctrain.research.sync.fedaware import min_norm_convex_weights
from hpctrain.research.sync.gossip_mixing import build_mixing_matrix
from hpctrain.state import State, shard_bounds
from hpctrain.sync import Average, Elastic, FedAware, Gossip, Leader, Nesterov, Qsparse, SlowMo
from hpctrain.sync.config import RuleTable
from hpctrain.sync.parameter_payload import FlatParameterPacker
from hpctrain.sync.replica_group import ReplicaGroup
from hpctrain.sync.rule import RuleContext, TrainingStepInfo
from hpctrain.sync.rule_chain import NamedSyncRule, RuleChain
from hpctrain.sync.sync_schedule import ElapsedStepsAndTime
from hpctrain.transport.communicator import Communicator
from tests.support.int4_messages import decode_vector, encode_vector

N = 7
STEPS = 12
LR = 0.1


def gradient(rank: int, step: int, x_N: np.ndarray) -> np.ndarray:
    """Return the noisy gradient of a quadratic whose minimum depends on the replica."""
    noise = np.random.default_rng([rank, step]).normal(size=x_N.shape)
    return x_N - np.cos(rank + np.arange(len(x_N))) + 0.3 * noise


def loss(rank: int, step: int) -> float:
    return float(np.random.default_rng([17, rank, step]).uniform())


def start_N() -> np.ndarray:
    return np.random.default_rng(5).normal(size=N)


def make_model(dtype: torch.dtype = torch.float64) -> FlatModel:
    module = nn.Linear(N, 1, bias=False, dtype=dtype)
    module.weight.data[:] = torch.from_numpy(start_N())
    return FlatModel(module)


class Replica:
    """A single-rank replica that trains with synchronization methods. Collective to build."""

    def __init__(
        self,
        comm: Communicator,
        rules: list[RuleTable],
        groups: list[list[int]],
        dtype: torch.dtype = torch.float64,
    ) -> None:
        self.flat = make_model(dtype)
        self._sgd = build_optimizer(Sgd(), self.flat)
        running = []
        for number, (config, group_of) in enumerate(zip(rules, groups, strict=True)):
            alone = comm.split(comm.rank, 0)
            payload = FlatParameterPacker(self.flat, {}, alone, config.buffers)
            members = ReplicaGroup(comm, range(comm.size), group_of, payload.size)
            context = RuleContext(members, payload, gradient_norm=self.flat.grad_norm)
            rule = build_rule(config, context)
            running.append(NamedSyncRule(f"{number}", rule, payload, config.counts_from_start))
        self.rules = RuleChain(running)

    def step(self, step: int, rank: int) -> np.ndarray:
        """Run a step with the gradient of `rank`; return the live parameters. Collective."""
        x_N = self.flat.params_P.numpy()
        self.flat.grads_P.copy_(torch.from_numpy(gradient(rank, step, x_N)))
        at = TrainingStepInfo(ElapsedStepsAndTime(step, step / STEPS), LR, loss(rank, step), 1)
        self.rules.before_optimizer_step(at)
        self._sgd.step(LR)
        self.rules.after_optimizer_step(at)
        return x_N

    def resume_from(self, other: Replica) -> None:
        """Copy the parameters and the methods' state from another replica on the same rank."""
        other.rules.finish_pending()
        self.flat.params_P.copy_(other.flat.params_P)
        state = other.rules.state()
        copies = {n: replace(p, tensor=p.tensor.clone()) for n, p in state.tensors.items()}
        self.rules.load_state(State(copies, dict(state.counters)))


def train(
    comm: Communicator,
    rules: list[RuleTable],
    groups: list[list[int]],
    rank: int | None = None,
    dtype: torch.dtype = torch.float64,
) -> np.ndarray:
    """(STEPS, N): this rank's parameters after each step, with the gradients of `rank`."""
    rank = comm.rank if rank is None else rank
    replica = Replica(comm, rules, groups, dtype)
    return np.stack([replica.step(step, rank).copy() for step in range(1, STEPS + 1)])


Recursion = Callable[[np.ndarray, int, dict[str, np.ndarray]], None]
"""A function of (x_MN before or after the update, step, state) that synchronizes x_MN in place."""


@dataclass(frozen=True)
class Case:
    rule: RuleTable
    recursion: Recursion
    before: bool = False
    dtype: torch.dtype = torch.float64


def run_textbook(case: Case, size: int) -> np.ndarray:
    """Run the reference recursion; return all replicas' parameters, (STEPS, size, N)."""
    x_MN = np.tile(start_N(), (size, 1))
    memory: dict[str, np.ndarray] = {}
    history = np.empty((STEPS, size, N))
    for step in range(1, STEPS + 1):
        grads_MN = np.stack([gradient(rank, step, x_MN[rank]) for rank in range(size)])
        if case.before:
            case.recursion(x_MN, step, memory)
        x_MN -= LR * grads_MN
        if not case.before:
            case.recursion(x_MN, step, memory)
        history[step - 1] = x_MN
    return history


def local_sgd(x_MN: np.ndarray, step: int, memory: dict[str, np.ndarray]) -> None:
    if step % 3 == 0:
        x_MN[:] = x_MN.mean(0)


def post_local(x_MN: np.ndarray, step: int, memory: dict[str, np.ndarray]) -> None:
    if step <= STEPS // 2 or (step - STEPS // 2) % 2 == 0:
        x_MN[:] = x_MN.mean(0)


def slowmo(x_MN: np.ndarray, step: int, memory: dict[str, np.ndarray]) -> None:
    if step % 3 == 0:
        start = memory.setdefault("start", start_N())
        u = memory.setdefault("u", np.zeros(N))
        u[:] = 0.6 * u + (start - x_MN.mean(0)) / LR
        start -= 0.9 * LR * u
        x_MN[:] = start


def diloco(x_MN: np.ndarray, step: int, memory: dict[str, np.ndarray]) -> None:
    if step % 4 == 0:
        start = memory.setdefault("start", start_N())
        u = memory.setdefault("u", np.zeros(N))
        delta = start - x_MN.mean(0)
        u[:] = 0.9 * u + delta
        start -= 0.7 * (delta + 0.9 * u)
        x_MN[:] = start


def grawa(x_MN: np.ndarray, step: int, memory: dict[str, np.ndarray]) -> None:
    before_MN = memory.setdefault("before", np.tile(start_N(), (len(x_MN), 1)))
    if step % 2 == 0:
        norms = [np.linalg.norm(gradient(r, step, before_MN[r])) for r in range(len(x_MN))]
        first = "ema" not in memory
        ema = memory.setdefault("ema", np.array(norms))
        if not first:
            ema[:] = 0.9**8 * ema + (1 - 0.9**8) * np.array(norms)
        w = (1 / ema) / (1 / ema).sum()
        x_MN += 0.5 * (w @ x_MN - x_MN)
    before_MN[:] = x_MN


def lsgd(x_MN: np.ndarray, step: int, memory: dict[str, np.ndarray]) -> None:
    if step % 3 == 0:
        scores = [
            np.mean([loss(r, s) for s in range(max(1, step - 4), step + 1)])
            for r in range(len(x_MN))
        ]
        leader = x_MN[int(np.argmin(scores))].copy()
        x_MN += 0.3 * (leader - x_MN)


def easgd(x_MN: np.ndarray, step: int, memory: dict[str, np.ndarray]) -> None:
    if step % 2 == 0 and len(x_MN) > 1:
        c = memory.setdefault("c", start_N())
        mean = x_MN.mean(0)
        x_MN -= 0.8 / len(x_MN) * (x_MN - c)
        c += 0.8 * (mean - c)


def dsgd(graph: str) -> Recursion:
    def mix(x_MN: np.ndarray, step: int, memory: dict[str, np.ndarray]) -> None:
        x_MN[:] = build_mixing_matrix(graph, len(x_MN), step - 1) @ x_MN

    return mix


def fedaware(x_MN: np.ndarray, step: int, memory: dict[str, np.ndarray]) -> None:
    if step % 3 == 0 and len(x_MN) > 1:
        start = memory.setdefault("start", start_N())
        m = memory.setdefault("m", np.zeros_like(x_MN))
        delta = start - x_MN
        m[:] = 0.5 * m + 0.5 * delta
        u = m / np.linalg.norm(m, axis=1, keepdims=True)
        d = min_norm_convex_weights(u @ u.T) @ u
        start -= np.linalg.norm(delta, axis=1).mean() * d
        x_MN[:] = start


def qsparse(density: float) -> Recursion:
    def exchange(x_MN: np.ndarray, step: int, memory: dict[str, np.ndarray]) -> None:
        if step % 2 or len(x_MN) == 1:
            return
        centre = memory.setdefault("centre", start_N())
        m_MN = memory.setdefault("m", np.zeros_like(x_MN))
        m_MN += centre - x_MN
        sent_MN = np.zeros_like(x_MN)
        for m, sent in zip(m_MN, sent_MN, strict=True):
            largest = np.argsort(-abs(m))[: int(np.ceil(density * N))]
            sent[largest] = m[largest]
        m_MN -= sent_MN
        centre -= sent_MN.mean(0)
        x_MN[:] = centre

    return exchange


def sparse_round(x_MN: np.ndarray, memory: dict[str, np.ndarray], rule: Qsparse) -> None:
    """Run one round of SparseLoCo in place, with any combination of the rule's keys."""
    centre = memory.setdefault("centre", start_N())
    m_MN = memory.setdefault("m", np.zeros_like(x_MN))
    m_MN[:] = rule.residual_decay * m_MN + centre - x_MN
    sent_MN = np.zeros_like(x_MN)
    for m, sent in zip(m_MN, sent_MN, strict=True):
        for chunk in np.split(np.arange(N), range(rule.chunk or N, N, rule.chunk or N)):
            largest = chunk[np.argsort(-abs(m[chunk]))[: int(np.ceil(rule.density * len(chunk)))]]
            sent[largest] = m[largest]
    m_MN -= sent_MN
    if rule.clip_to_median:
        norms_M = np.linalg.norm(sent_MN, axis=1)
        lower_median = np.sort(norms_M)[(len(norms_M) - 1) // 2]
        sent_MN *= np.minimum(1, lower_median / norms_M)[:, None]
    senders_N = np.full(N, len(x_MN))
    amplification = 1.0
    if rule.mean_over == "senders":
        senders_N = (sent_MN != 0).sum(0)
        amplification = len(x_MN) / senders_N[senders_N > 0].mean()
    delivered = 6 / (6 + (1 - rule.residual_decay) * (1 / rule.density - 1))
    lr = rule.outer_lr or amplification**-0.5 / delivered
    centre -= lr * sent_MN.sum(0) / np.maximum(senders_N, 1)
    x_MN[:] = centre


def sparse_case(**keys: object) -> Case:
    """Return the case of a sparse rule with these keys and a round at every second step."""
    rule = Qsparse(**{"every": 2, "density": 0.3, "value": "float32"} | keys)

    def recursion(x_MN: np.ndarray, step: int, memory: dict[str, np.ndarray]) -> None:
        if step % 2 == 0 and len(x_MN) > 1:
            sparse_round(x_MN, memory, rule)

    return Case(rule, recursion, dtype=torch.float32)


def int4_average(node_of: Sequence[int]) -> Recursion:
    """Return the recursion that averages parameter changes in 4 bits between nodes.

    They are summed unquantized within a node. Each of its ranks then carries one shard to the other
    nodes, each slice of it through the node that owns it.
    """
    nodes = max(node_of) + 1
    n_shards = len(node_of) // nodes

    def exchange(x_MN: np.ndarray, step: int, memory: dict[str, np.ndarray]) -> None:
        if step % 3:
            return
        start = memory.setdefault("start", start_N())
        moved = np.zeros((nodes, N))
        np.add.at(moved, node_of, x_MN - start)
        for shard in range(n_shards):
            first, end = shard_bounds(N, shard, n_shards)
            for owner in range(nodes):
                low, high = shard_bounds(end - first, owner, nodes)
                owned = slice(first + low, first + high)
                others = [
                    int4_round_trip(moved[node, owned]) for node in range(nodes) if node != owner
                ]
                start[owned] += int4_round_trip(moved[owner, owned] + sum(others)) / len(x_MN)
        x_MN[:] = start

    return exchange


def int4_round_trip(x_N: np.ndarray) -> np.ndarray:
    """Return a vector after 4-bit quantization and dequantization."""
    codec = Int4Codec()
    message = encode_vector(codec, torch.tensor(x_N, dtype=torch.float32))
    return decode_vector(codec, message, len(x_N)).double().numpy()


class Lossless(Bfloat16Codec):
    """Stands in for the 4-bit codec, so that the result does not depend on the slices."""

    dtype = torch.float32


CASES = {
    "average": Case(Average(every=3), local_sgd),
    "average, schedule": Case(Average(schedule=[[0, 1], [0.55, 2]]), post_local),
    "average, slowmo": Case(Average(every=3, outer=SlowMo(lr=0.9, momentum=0.6)), slowmo),
    "average, nesterov": Case(Average(every=4, outer=Nesterov()), diloco),
    "average, grawa": Case(Average(every=2, pull=0.5, weights="inverse_gradient_norm"), grawa),
    "leader": Case(Leader(every=3, pull=0.3, window=5), lsgd),
    "elastic": Case(Elastic(every=2, beta=0.8), easgd, before=True),
    "gossip, ring": Case(Gossip(graph="ring"), dsgd("ring"), before=True),
    "gossip, grid": Case(Gossip(graph="grid"), dsgd("grid"), before=True),
    "gossip, exponential": Case(Gossip(graph="exponential", order="after"), dsgd("exponential")),
    "gossip, one_peer": Case(Gossip(), dsgd("one_peer"), before=True),
    "gossip, full": Case(Gossip(graph="full"), dsgd("full"), before=True),
    "fedaware": Case(FedAware(every=3), fedaware),
    "qsparse": Case(
        Qsparse(every=2, density=0.4, value="float32"), qsparse(0.4), dtype=torch.float32
    ),
    "qsparse, by chunk": sparse_case(chunk=3),
    "qsparse, decay": sparse_case(residual_decay=0.8),
    "qsparse, outer_lr": sparse_case(outer_lr=0.7, mean_over="senders"),
    "qsparse, clipped": sparse_case(clip_to_median=True),
    "sparseloco": sparse_case(
        density=0.1, chunk=5, mean_over="senders", residual_decay=0.9, clip_to_median=True
    ),
}


def equals_textbook(comm: Communicator, case: Case) -> None:
    """Assert that every rank's parameters follow the reference recursion. Collective."""
    history = train(comm, [case.rule], [[0] * comm.size], dtype=case.dtype)
    expected = run_textbook(case, comm.size)[:, comm.rank]
    rtol, atol = (1e-9, 1e-12) if case.dtype == torch.float64 else (1e-5, 1e-7)
    np.testing.assert_allclose(history, expected, rtol=rtol, atol=atol)


def two_level_averaging_equals_textbook(comm: Communicator) -> None:
    """Pairs of ranks average at every second step, and all ranks at every sixth. Collective."""
    groups = [rank // 2 for rank in range(comm.size)]
    near, far = Average(every=2), Average(every=6)
    history = train(comm, [near, far], [groups, [0] * comm.size])

    def recursion(x_MN: np.ndarray, step: int, memory: dict[str, np.ndarray]) -> None:
        if step % 2 == 0:
            for group in set(groups):
                members = [rank for rank, number in enumerate(groups) if number == group]
                x_MN[members] = x_MN[members].mean(0)
        if step % 6 == 0:
            x_MN[:] = x_MN.mean(0)

    expected = run_textbook(Case(near, recursion), comm.size)[:, comm.rank]
    np.testing.assert_allclose(history, expected, rtol=1e-9, atol=1e-12)


def one_rank_is_a_no_op(
    comm: Communicator, config: RuleTable, dtype: torch.dtype = torch.float64
) -> None:
    """With one replica, a method without an outer optimizer changes nothing. Collective."""
    alone = comm.split(comm.rank)
    assert alone is not None
    history = train(alone, [config], [[0]], rank=comm.rank, dtype=dtype)
    plain = train(alone, [], [], rank=comm.rank, dtype=dtype)
    np.testing.assert_array_equal(history, plain)


def state_continues_bitwise(
    comm: Communicator, config: RuleTable, dtype: torch.dtype = torch.float64
) -> None:
    """A second replica that loads the state continues bitwise like the first. Collective."""
    first, other = (Replica(comm, [config], [[0] * comm.size], dtype) for _ in range(2))
    for step in range(1, STEPS // 2 + 1):
        first.step(step, comm.rank)
    other.resume_from(first)
    for step in range(STEPS // 2 + 1, STEPS + 1):
        results = [replica.step(step, comm.rank).tobytes() for replica in (first, other)]
        assert results[0] == results[1], f"another one with its state differs at step {step}"
