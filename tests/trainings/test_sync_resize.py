"""Configured runs follow each rule's textbook recursion across resumes on other replicas."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from hpctrain.config.loader import load_config_from_dict
from hpctrain.runs.checkpoint.tensor_reader import CheckpointReader
from hpctrain.sync import Average, Downpour, Elastic, Leader
from hpctrain.trainer.trainer_builder import (
    ProcessGroupInfo,
    TrainCommandOptions,
    build_or_resume_trainer,
)
from hpctrain.transport.threads import run_threads
from tests.contract import rules

STEPS = 9
"""Steps of each job, which include at least two rounds of every rule."""
each_resize = pytest.mark.parametrize("sizes", [(1, 2), (2, 1, 2), (4, 3)], ids=str)


class Weights(nn.Module):
    """The weights of `contract.rules`, as a classifier of the digits."""

    def __init__(self, spec):
        super().__init__()
        self.weight = nn.Parameter(torch.from_numpy(rules.start_N()))

    def forward(self, x):
        return x.flatten(1)[:, :10] * self.weight.sum()


class GrowingTable(Weights):
    def __init__(self, spec):
        super().__init__(spec)
        self.register_buffer("table", torch.zeros(1))

    def forward(self, x):
        self.table = torch.zeros(len(self.table) + 1)
        return super().forward(x)


def run_job(folder, rule, size, job, gain=1.0, model="Weights", ranks=1):
    """Train with the gradients and losses of `contract.rules`; return the (size, N) weights."""
    tree = {
        "data": {"kind": "digits"},
        "model": {"kind": f"{__name__}:{model}"},
        "optimiser": {"kind": "sgd", "momentum": 0.0, "weight_decay": 0.0},
        "lr": {"base": rules.LR, "schedule": "constant"},
        "batch": {"batch_global": 12},
        "train": {"steps": STEPS * (job + 1), "device": "cpu"},
        "exchange": {"kind": "none"} if ranks == 1 else {"scope": "node"},
        "sync": [rule.model_dump(exclude_none=True)],
    }
    loaded = load_config_from_dict(tree)

    def program(comm):
        options = TrainCommandOptions(out=folder / "run", resume="auto")
        with build_or_resume_trainer(loaded, ProcessGroupInfo(comm), options) as trainer:
            chain, flat = trainer.ctx.sync_rules, trainer.ctx.flat
            before, after = chain.before_optimizer_step, chain.after_optimizer_step

            def set_gradient(at):
                gradient = rules.gradient(comm.rank // ranks, at.step, flat.params_P.numpy())
                flat.grads_P.copy_(torch.from_numpy(gain * gradient))
                before(at)

            chain.before_optimizer_step = set_gradient
            chain.after_optimizer_step = lambda at: after(
                replace(at, loss_sum=rules.loss(comm.rank // ranks, at.step))
            )
            trainer.train()
            return flat.params_P.double().numpy()

    return np.stack(run_threads(size * ranks, program, node_of=sorted(ranks * [*range(size)])))[
        ::ranks
    ]


def follow_leader(x_MN, step, memory):
    if step % 2 == 0:
        x_MN += 0.3 * (x_MN[np.argmin([rules.loss(r, step) for r in range(len(x_MN))])] - x_MN)


def average_in_int4(x_MN, step, memory):
    if len(x_MN) > 1:
        rules.int4_average(list(range(len(x_MN))))(x_MN, step, memory)


NAMES = ["average", "average, slowmo", "average, nesterov", "elastic", "gossip, one_peer"]
CASES = {name: rules.CASES[name] for name in [*NAMES, "fedaware", "sparseloco"]} | {
    "leader": rules.Case(Leader(every=2, pull=0.3, window=1), follow_leader),
    "int4": rules.Case(Average(every=3, wire_dtype="int4"), average_in_int4),
}


@pytest.mark.cross_product
@each_resize
@pytest.mark.parametrize("name", CASES)
def test_rounds_after_a_resize_match_the_reference_formulas(name, sizes, tmp_path):
    check_against_textbook(CASES[name], sizes, [1] * len(sizes), tmp_path)


def test_sharded_state_resumes_on_other_replicas_and_other_shards(tmp_path):
    check_against_textbook(CASES["average, nesterov"], (2, 3, 1, 2), (3, 2, 2, 1), tmp_path)


def test_a_single_replica_gets_the_mean_of_sharded_state(tmp_path):
    residuals = []
    for job, (size, ranks) in enumerate([(2, 2), (1, 3)]):
        run_job(tmp_path, CASES["sparseloco"].rule, size, job, ranks=ranks)
        files = CheckpointReader(max((tmp_path / "run/checkpoints").glob("step-*")))
        key = "sync/0_qsparse.memory"
        shards = [files.read(r, key, files.tensor_metadata(r)[key]) for r in range(size * ranks)]
        residuals.append(torch.cat(shards).view(size, -1))
    assert not residuals[0][0].equal(residuals[0][1])
    torch.testing.assert_close(residuals[1][0], residuals[0].mean(0))


def check_against_textbook(case, sizes, ranks, tmp_path):
    saved_MN = rules.start_N()[None]
    memory = {}
    for job, size in enumerate(sizes):
        if len(saved_MN) == 1 and not getattr(case.rule, "outer", None):
            memory = {key: saved_MN[0].copy() for key in ("start", "centre", "c")}
        if "m" in memory:
            memory["m"] = np.tile(memory["m"].mean(0), (size, 1))
        x_MN = np.tile(saved_MN.mean(0), (size, 1))
        for step in range(STEPS * job + 1, STEPS * (job + 1) + 1):
            grads_MN = np.stack([rules.gradient(r, step, x_MN[r]) for r in range(size)])
            if case.before:
                case.recursion(x_MN, step, memory)
            x_MN -= rules.LR * grads_MN
            if not case.before:
                case.recursion(x_MN, step, memory)
        saved_MN = run_job(tmp_path, case.rule, size, job, ranks=ranks[job])
        np.testing.assert_allclose(saved_MN, x_MN, rtol=0, atol=1e-5)


@pytest.mark.cross_product
@each_resize
@pytest.mark.parametrize(
    "rule",
    [Downpour(), Elastic(every=1, asynchronous=True), Leader(every=1, asynchronous=True)],
    ids=lambda rule: rule.kind,
)
def test_asynchronous_replicas_restart_at_the_saved_mean_after_a_resize(rule, sizes, tmp_path):
    for job, size in enumerate(sizes[:-1]):
        saved_MN = run_job(tmp_path, rule, size, job)
    for x_N in run_job(tmp_path, rule, sizes[-1], len(sizes) - 1, gain=0.0):
        np.testing.assert_allclose(x_N, saved_MN.mean(0), rtol=0, atol=1e-5)


def test_a_model_whose_own_buffer_grows_is_evaluated(tmp_path):
    case = CASES["average"]
    rule = case.rule.model_copy(update={"buffers": "own"})
    x_MN = run_job(tmp_path, rule, 2, 0, model="GrowingTable")
    np.testing.assert_allclose(x_MN, rules.run_textbook(case, 2)[STEPS - 1], atol=1e-5)
