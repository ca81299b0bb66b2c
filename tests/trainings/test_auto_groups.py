"""`groups = "auto"` suits scattered allocations, and a begun run keeps its groups."""

from __future__ import annotations

import json
import random
from collections import Counter
from dataclasses import asdict, replace
from functools import cache

import pytest
import torch
from contract.rig import ExchangeCase, ExchangeRig, gradient
from torch import nn

import hpctrain
from hpctrain.analysis.plan.forecast import Workload, forecast
from hpctrain.analysis.plan.methods import METHODS
from hpctrain.analysis.plan.network import Network, NetworkLink
from hpctrain.compress.topk.partition import BlockCyclicPartition
from hpctrain.config.loader import load_config_from_dict
from hpctrain.exchange import Topk
from hpctrain.exchange.bucket_sizing import BucketSizing
from hpctrain.runs.checkpoint.manifest import find_latest_checkpoint
from hpctrain.runs.checkpoint.resharding import abridge_entry
from hpctrain.runs.checkpoint.restore import load_model_from_checkpoint
from hpctrain.runs.checkpoint.shared_reads import SharedReads
from hpctrain.runs.checkpoint.writers import digest
from hpctrain.state import FlatVectorLayout, StridedRange
from hpctrain.sync import Average
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport import network_hierarchy
from hpctrain.transport.multi_leader.slice_routes import find_slice_leaders
from hpctrain.transport.network_hierarchy import (
    HardwareHierarchy,
    NetworkSwitchPaths,
)
from hpctrain.transport.threads import run_threads
from tests.support.exchange_checkpoints import on_nodes, resume, save

BILLION = 10**9


def leaves_of(sizes):
    return [leaf for leaf, size in enumerate(sizes) for _ in range(size)]


def switch_paths(leaves, node_of):
    return NetworkSwitchPaths(tuple(("core", f"{leaves[node]:04}") for node in node_of), "")


def auto_groups(leaves):
    hierarchy = HardwareHierarchy.from_node_and_rank_counts(len(leaves), 1)
    switches = switch_paths(leaves, range(len(leaves)))
    return replace(hierarchy, switches=switches).group_ranks("auto")


@pytest.fixture
def leaves(monkeypatch):
    """The leaf switch of each node, which a test fills in."""
    leaves = []
    monkeypatch.setattr("hpctrain.exchange.bucket_pipeline.pause_after", lambda waited_s: 0.0)
    monkeypatch.setattr(
        network_hierarchy,
        "resolve_switch_paths",
        lambda _, topology: switch_paths(leaves, topology.node_of),
    )
    return leaves


@pytest.mark.parametrize(
    ("switches", "groups"),
    [
        ([2, 2], [2, 2]),
        ([1, 14], [1, 14]),
        ([4] * 4, [4] * 4),
        ([2] * 8, [4] * 4),
        ([1] * 16, [1] * 16),
        ([1, 15], [16]),
        ([8, 8, 1], [8, 9]),
        ([1, 1, 1, 2, 3, 24], [5, 27]),
    ],
)
def test_small_neighboring_switches_merge_from_16_nodes_on(switches, groups):
    assert list(auto_groups(leaves_of(switches))) == leaves_of(groups)


def count_residuals(group_of, shard):
    """Return each node's residuals in model copies, if buckets have shards of this length."""
    nodes = len(group_of)
    has_leaders = 1 < len(set(group_of)) < nodes
    leaders = find_slice_leaders(group_of) if has_leaders else [[node] for node in range(nodes)]
    partition = BlockCyclicPartition(shard, nodes)
    held = [shard] * nodes
    for part, of_part in enumerate(leaders):
        length = partition.part_length(part)
        for node in of_part:
            held[node] += length
    return [elements / shard for elements in held]


def count_gathered_bytes(nodes, ranks_per_node, parameters):
    """Bound what a rank gathers to reshard one vector, by the last rank of a lone node."""
    ranks = nodes * ranks_per_node
    spans = (StridedRange.contiguous(0, parameters),) * (1 + nodes)
    layout = asdict(FlatVectorLayout(nodes - 1, nodes, spans, spare=parameters))
    entry = {"placement": "pieces", "resize": "mean", "dtype": "float32", "shape": [parameters]}
    messages = {}, [(ranks, abridge_entry(entry | {"pieces": layout}))], digest(())
    return ranks * len(json.dumps(messages))


@cache
def planned_leader_copies(nodes):
    (topk,) = (method for method in METHODS if method.name == "topk")
    work = Workload(BILLION, 1.0, 100, ranks_per_node=4)
    network = Network(NetworkLink(0.0, 1e9))
    grouped = forecast(work, network, topk, nodes, 0).held_bytes
    flat = forecast(work, network, replace(topk, uses_groups=False), nodes, 0).held_bytes
    return 4 * (grouped - flat) / (8 * BILLION)


def draw_allocation(draw):
    nodes = round(2 ** draw.uniform(2, 10))
    sizes = draw.choice([[1, 2], [1, 1, 1, 2, 3, 24], range(1, 9), range(1, 33), [4], [16]])
    leaves = leaves_of(draw.choices(sizes, k=nodes))[:nodes]
    if draw.random() < 0.5:
        draw.shuffle(leaves)
    return leaves


@pytest.mark.release
@pytest.mark.slow
def test_no_drawn_allocation_needs_much_more_memory_than_flat_topk():
    draw = random.Random(0)
    gradient_P = torch.empty(BILLION, device="meta")
    ratios = []
    for _ in range(1000):
        groups = auto_groups(draw_allocation(draw))
        nodes = len(groups)
        bucket_bytes = BucketSizing(4 * nodes, on_gpu=True).limit_bytes("topk", gradient_P, None)
        shard = bucket_bytes // gradient_P.itemsize // 4
        held = max(count_residuals(groups, shard))
        assert held <= 1.005 * (1 + planned_leader_copies(nodes))  # slices differ by a block
        if nodes >= 16:
            ratios.append((held / max(count_residuals(range(nodes), shard)), nodes))
    gathered = 3 * count_gathered_bytes(1024, 4, BILLION)  # the residual and AdamW's moments
    print(f"largest (ratio, nodes) of {len(ratios)}: {max(ratios)}; gathered bytes: {gathered}")
    assert max(ratios)[0] <= 1.3
    assert gathered < 50e6


@pytest.mark.slow
def test_predicted_residual_and_byte_counts_match_a_resume_with_other_groups(
    leaves, tmp_path, monkeypatch
):
    row = ExchangeCase("", Topk(gives="gradient"), groups="auto")
    node_of = leaves_of([2] * 17)
    gathered = Counter()
    gather = SharedReads.gather

    def counting_gather(self, value):
        gathered[self] += len(json.dumps(value))
        return gather(self, value)

    def program(comm, resumes):
        rig = ExchangeRig(comm, row, [(128, 128)])
        if resumes:
            resume(rig, tmp_path)
        else:
            rig.step([gradient(comm.rank, 0, rig.n)])
            save(rig, tmp_path, 1)
        held = rig.exchange.state().tensors["residual"].tensor.numel()
        return 2 * held / rig.n, rig.total_residual()

    monkeypatch.setattr(SharedReads, "gather", counting_gather)
    totals = []
    for switches in ([1, 1, 2, 3, 1, 9], [6, 1, 5, 2, 2, 1]):
        leaves[:] = leaves_of(switches)
        results = on_nodes(node_of, program, resumes=bool(totals))
        assert [held for held, _ in results[::2]] == count_residuals(auto_groups(leaves), 8192)
        totals.append(results[0][1])
    assert totals[1] == pytest.approx(totals[0], abs=1e-4)
    counted = count_gathered_bytes(17, 2, 128 * 128)
    print(f"gathered bytes: {gathered.total()}; counted: {counted}")
    assert 0.9 * counted < gathered.total() <= counted


TOPK = {"exchange": {"kind": "topk", "density": 0.1, "dense_below": 20}}
INT4 = {"exchange": {"wire_dtype": "int4"}}
ROUNDS = {
    "exchange": {"kind": "none"},
    "sync": [{"kind": "average", "every": 1, "wire_dtype": "int4"}],
}


def run_script(comm, out, steps):
    generator = torch.Generator().manual_seed(comm.rank)
    model = nn.Linear(40, 40, bias=False)
    model.weight.data.normal_(generator=generator)
    inputs = torch.randn(4, 40, generator=generator)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    rule = Average(every=1, wire_dtype="int4")
    with hpctrain.reconcile(model, optimizer, rule, groups="auto", comm=comm) as handle:
        handle.track(out=out)
        for _ in handle.epochs(steps):
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()


def train(method, out, steps):
    """Train on five nodes up to a step, and return a digest of the weights."""
    if method == "script":
        run_threads(5, lambda comm: run_script(comm, out, steps), node_of=range(5))
    else:
        tree = {
            "data": {"kind": "digits"},
            "model": {"kind": "mlp", "widths": [12]},
            "topology": {"groups": "auto"},
            "batch": {"batch_global": 10},
            "lr": {"base": 0.1},
            "train": {"steps": steps},
            "evaluate": {"every_epochs": 0},
            "record": {"progress": "none"},
        }
        loaded = load_config_from_dict(tree | method)
        options = TrainCommandOptions(out=out, resume="auto")
        run_threads(
            5, lambda comm: run_training(ProcessGroupInfo(comm), loaded, options), node_of=range(5)
        )
    state = load_model_from_checkpoint(find_latest_checkpoint(out / "checkpoints").path)
    return digest([placed.tensor.tolist() for placed in state.tensors.values()])


@pytest.mark.ci_cases("method0", "script")
@pytest.mark.slow
@pytest.mark.parametrize("method", [TOPK, INT4, ROUNDS, "script"])
def test_a_resumed_run_keeps_its_groups_on_the_same_nodes(method, leaves, tmp_path, monkeypatch):
    leaves[:] = leaves_of([1, 2, 2])
    unmerged = train(method, tmp_path / "unmerged", 3)
    monkeypatch.setattr(network_hierarchy, "MERGE_FROM_NODES", 5)
    monkeypatch.setattr(network_hierarchy, "MIN_GROUP_NODES", 2)
    train(method, tmp_path / "new", 1)
    assert train(method, tmp_path / "new", 3) == train(method, tmp_path / "merged", 3) != unmerged
