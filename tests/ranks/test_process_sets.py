"""Horovod process sets on subsets of the ranks, and complete runs compared with MPI."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from contract.reducers import reduce_step
from safetensors.torch import load_file

from hpctrain.config.loader import load_config_from_dict
from hpctrain.config.toml_read import tomllib
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.horovod_reducer import HorovodReducer, add_process_sets
from hpctrain.transport.topology import Topology
from tests.support.full_run import activity
from tests.support.golden_run import MLP
from tests.support.needs import needs_horovod

pytestmark = [needs_horovod, pytest.mark.ranks(4)]

FULL = Path(__file__).resolve().parents[2] / "configs" / "full.toml"
PAIRS = (0, 0, 1, 1)
BASE = MLP | {"lr": {"base": 0.1}, "train": {"steps": 12}}
LEADER = [{"kind": "leader", "every": 4, "pull": 0.5}]
TOPK = {"kind": "topk", "density": 0.1, "dense_below": 100, "bucket_mib": 0.002}
CASES: dict[str, tuple[tuple[int, ...], dict[str, Any]]] = {
    "node": (PAIRS, {"exchange": {"scope": "node", "bucket_mib": 0.002}, "sync": LEADER}),
    "group": (  # three ranks, whose sum depends on its order, and one that is alone
        (0, 0, 0, 0),
        {
            "exchange": {"scope": "group"},
            "topology": {"groups": [[0, 1, 3], [2]]},
            "sync": [{"kind": "average", "every": 4}],
        },
    ),
    "topk": (PAIRS, {"exchange": TOPK, "batch": {"measure": "on"}, "train": {"steps": 48}}),
    "topk-clipped": (PAIRS, {"exchange": TOPK, "optimiser": {"kind": "sgd", "clip_norm": 0.1}}),
}


def on_nodes(comm: Communicator, node_of: tuple[int, ...]) -> Communicator:
    """Return the same ranks as if they were on these nodes."""
    placed = comm.duplicate()
    placed.topology = Topology.from_node_labels(node_of)
    return placed


def train(
    comm: Communicator, tree: dict[str, Any], folder: Path, resume: str = "never"
) -> torch.Tensor:
    """Run to the end, and return the parameters of the model that the run leaves."""
    assert run_training(
        ProcessGroupInfo(comm),
        load_config_from_dict(tree),
        TrainCommandOptions(out=folder, resume=resume),
    ).complete
    comm.barrier()
    tensors = load_file(folder / "model.safetensors")
    return torch.cat([tensors[name].flatten() for name in sorted(tensors)])


def through(backend: str, tree: dict[str, Any]) -> dict[str, Any]:
    return tree | {"exchange": tree["exchange"] | {"dense_backend": backend}}


def step_values(folder: Path, key: str) -> list[Any]:
    lines = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    return [line[key] for line in lines if line["kind"] == "step"]


@pytest.mark.ci_cases("group", "topk-clipped")
@pytest.mark.parametrize("case", CASES)
def test_horovod_equals_mpi_to_rounding_and_resumes_bitwise(case, comm, rank_tmp_path):
    node_of, tables = CASES[case]
    comm, tree = on_nodes(comm, node_of), through("horovod", BASE | tables)
    uninterrupted = train(comm, tree, rank_tmp_path / "horovod")
    by_mpi = train(comm, through("mpi", tree), rank_tmp_path / "mpi")
    difference = float((uninterrupted - by_mpi).abs().max())
    print(f"{case}: largest difference {difference:.3g}")
    assert difference < 1e-6
    assert all(step_values(rank_tmp_path / "horovod", "horovod_allreduces"))
    assert not any(step_values(rank_tmp_path / "mpi", "horovod_allreduces"))
    if case == "topk":  # the noise is that of the ranks' own gradients, not of the node's sum
        noise = [step_values(rank_tmp_path / run, "noise_s2") for run in ("horovod", "mpi")]
        assert noise[0] == noise[1]
        assert any(noise[0])
    train(comm, tree | {"train": {"steps": 6}}, rank_tmp_path / "parts")
    assert torch.equal(train(comm, tree, rank_tmp_path / "parts", "auto"), uninterrupted)


def test_a_run_resumes_with_other_process_sets(comm, rank_tmp_path):
    ends = []
    for backend in ("horovod", "mpi"):
        tree, folder = through(backend, BASE | CASES["node"][1]), rank_tmp_path / backend
        train(on_nodes(comm, PAIRS), tree | {"train": {"steps": 6}}, folder)
        ends.append(train(on_nodes(comm, (0, 1, 0, 1)), tree, folder, "auto"))
    assert torch.equal(*ends)  # a sum of two does not depend on its order


def test_asynchronous_replicas_end_together(comm, rank_tmp_path):
    tree = BASE | {
        "exchange": {"scope": "size:2", "dense_backend": "horovod"},
        "sync": [{"kind": "leader", "every": 4, "asynchronous": True}],
        "train": {"steps": 40},
    }
    assert train(comm, tree, rank_tmp_path / "run").isfinite().all()


@pytest.mark.parametrize("wire_dtype", ["native", "float16"])
def test_sets_run_different_numbers_of_allreduces(wire_dtype, comm):
    add_process_sets(comm, PAIRS, 60.0)
    pair = PAIRS[comm.rank]
    reducer = HorovodReducer(comm.split_by(PAIRS), names=["a"], wire_dtype=wire_dtype)
    assert "in a process set of 2 ranks" in reducer.algorithm
    for step in range((1, 9)[pair]):  # the first pair closes while the second still sums
        bucket = torch.full((5,), float(comm.rank + step))
        reduce_step(reducer, [bucket])
        assert bucket.tolist() == [(1.0, 5.0)[pair] + 2 * step] * 5
    reducer.close()


def test_a_large_allreduce_in_a_set_is_a_ring(comm):
    """A ring begins the sum of each third at another rank, which shows in the rounding."""
    if not comm.algorithm.startswith("ring"):
        pytest.skip(f"the all-reduce here is: {comm.algorithm}")
    labels = (0, 0, 1, 0)
    add_process_sets(comm, labels, 60.0)
    inside = comm.split_by(labels)
    if inside.size == 1:
        return
    terms = torch.randn(3, 3, 100_000, generator=torch.Generator().manual_seed(0))
    bucket = terms[inside.rank].clone()
    reducer = HorovodReducer(inside, names=["a"])
    reduce_step(reducer, [bucket.view(-1)])
    reducer.close()
    orders = [terms[first] + terms[(first + 1) % 3] + terms[(first + 2) % 3] for first in range(3)]
    began = [[torch.equal(bucket[n], total[n]) for total in orders].index(True) for n in range(3)]
    assert sorted(began) == [0, 1, 2]


def test_all_four_methods_of_the_full_configuration_take_effect(comm, rank_tmp_path):
    tree = tomllib.loads(FULL.read_text()) | {key: MLP[key] for key in ("data", "model", "record")}
    # Every method acts in the first group, which has two nodes, one of them with two ranks.
    comm = on_nodes(comm, (0, 0, 1, 2))
    tree["train"] = {"epochs": 5}
    tree["exchange"]["dense_below"] = 100
    tree["batch"] |= {"batch_global": 32, "batch_max": 256}
    train(comm, tree, rank_tmp_path / "run")
    counts = activity(rank_tmp_path / "run")
    assert min(counts.values()) > 0, counts
    assert activity(rank_tmp_path / "run", attempt=1) == counts
