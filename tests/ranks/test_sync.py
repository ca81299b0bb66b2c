"""Every synchronization method over MPI against its textbook recursion, and complete runs."""

from __future__ import annotations

from typing import Any

import pytest
import torch
import torch.distributed as dist
from contract import rules

from hpctrain.config.loader import load_config_from_dict
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import tensor_collectives
from hpctrain.transport.communicator import Communicator
from tests.support.golden_run import MLP

pytestmark = pytest.mark.slow

BASE = MLP | {"batch": {"batch_global": 48}, "exchange": {"kind": "none"}, "lr": {"base": 0.03}}
ASYNCHRONOUS = [
    {"kind": "leader", "every": 4, "asynchronous": True},
    {"kind": "elastic", "every": 4, "asynchronous": True},
    {"kind": "downpour", "every": 2},
    {"kind": "average", "every": 4, "unit": "total_steps"},
]


def under(rule: dict[str, Any], **tables: Any) -> dict[str, Any]:
    """A run under this rule."""
    tree = BASE | {"sync": [rule]} | tables
    if rule["kind"] == "downpour":  # with momentum, late gradients make it diverge now and then
        tree |= {"optimiser": {"momentum": 0.0}, "lr": {"base": 0.1}}
    return tree


@pytest.mark.ci_ranks(2, 3)
@pytest.mark.ranks(1, 2, 3, 4)
@pytest.mark.parametrize("name", rules.CASES)
def test_sync_rules_match_their_reference_formulas(name: str, comm: Communicator) -> None:
    rules.equals_textbook(comm, rules.CASES[name])


@pytest.mark.ranks(2, 3, 4)
def test_two_level_averaging_matches_its_reference_formula(comm: Communicator) -> None:
    rules.two_level_averaging_equals_textbook(comm)


@pytest.mark.ci_ranks(2)
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("rule", ASYNCHRONOUS, ids=lambda rule: rule["kind"])
def test_asynchronous_runs_end_together(rule, comm, rank_tmp_path):
    tree = under(rule, train={"steps": 240})  # ranks that go at uneven paces learn more slowly
    outcome = run_training(
        ProcessGroupInfo(comm),
        load_config_from_dict(tree),
        TrainCommandOptions(out=rank_tmp_path / "run"),
    )
    assert outcome.complete
    assert outcome.step >= 240
    assert outcome.results["accuracy"] > 0.5


@pytest.mark.ci_cases("leader")
@pytest.mark.ranks(4)
@pytest.mark.parametrize("rule", ASYNCHRONOUS, ids=lambda rule: rule["kind"])
def test_asynchronous_replicas_of_two_ranks_each_train_to_completion(rule, comm, rank_tmp_path):
    exchange = {"kind": "dense", "scope": "group", "dense_backend": "mpi"}
    tree = under(rule, exchange=exchange, topology={"groups": "size:2"}, train={"steps": 120})
    outcome = run_training(
        ProcessGroupInfo(comm),
        load_config_from_dict(tree),
        TrainCommandOptions(out=rank_tmp_path / "run"),
    )
    assert outcome.complete
    assert outcome.results["accuracy"] > 0.5


@pytest.mark.ranks(2, 3)
def test_a_standalone_process_group_supports_the_collectives_of_sync_rounds(comm, monkeypatch):
    """Gloo has the interface of NCCL."""
    monkeypatch.setattr(dist, "ProcessGroupNCCL", dist.ProcessGroupGloo, raising=False)
    group = tensor_collectives._create_process_group(comm)
    vector = torch.full((2,), 2.0**comm.rank)
    group.allreduce([vector[:1]]).wait()
    group.broadcast(vector[1:], 1).wait()
    from_all = [int(comm.rank == 0)] * comm.size
    received = torch.empty(sum(from_all))
    group.alltoall_base(received, vector[1:], from_all, [1] + [0] * (comm.size - 1)).wait()
    comm.barrier()
    assert received.tolist() == [2] * sum(from_all)
    assert vector.tolist() == [2**comm.size - 1, 2]


@pytest.mark.ranks(2)
@pytest.mark.parametrize(("chosen_s", "expected_s"), [(100, 160), (None, 1e8)])
def test_the_groups_of_rounds_time_out_after_the_watchdog(chosen_s, expected_s, comm, monkeypatch):
    monkeypatch.setattr(dist, "ProcessGroupNCCL", lambda *_, timeout: timeout, raising=False)
    monkeypatch.setattr(tensor_collectives.nccl_reducer, "create_tcp_store", lambda *_: None)
    monkeypatch.setattr(tensor_collectives, "chosen_timeout_s", lambda: chosen_s)
    assert tensor_collectives._create_process_group(comm).total_seconds() == expected_s
