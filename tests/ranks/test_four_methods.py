"""Horovod, top-k, either kind of leader and an adaptive batch size, as arguments of `track`."""

from __future__ import annotations

import sys
from dataclasses import replace

import pytest

from hpctrain.batch import Diversity
from hpctrain.exchange import Topk
from hpctrain.exchange.topk import topk_exchange
from hpctrain.sync import Leader
from hpctrain.transport.topology import Topology
from tests.ranks import ddp_scripts
from tests.ranks.ddp_scripts import Script, step_lines, vector
from tests.support.fake_gpu import GPU
from tests.support.fake_gpu_ddp import one_gpu_with_ddp
from tests.support.needs import needs_horovod

world, folder = ddp_scripts.world, ddp_scripts.folder
pytestmark = pytest.mark.ranks(4)

METHODS = {
    "groups": "nodes:2",
    "exchange": Topk(density=0.1, dense_below=100, scope="group", dense_backend="horovod"),
    "sync": Leader(every=4, pull=0.5),
    "batch": Diversity(batch_max=64),
}
WITH_SLICE_LEADERS = {
    "groups": "auto",
    "exchange": Topk(density=0.1, dense_below=100, dense_backend="horovod", bucket_mib=0.005),
    "batch": Diversity(batch_max=64),
}
SCRIPT = Script(METHODS, epochs=5, batch=2, clip=1.0, sgd=True)


@pytest.fixture
def nodes(world):
    """Place the four ranks so that every method acts: three of them form the first group."""
    placed = world.duplicate()
    placed.topology = Topology.from_node_labels((0, 0, 1, 2))
    return placed


@needs_horovod
def test_all_four_methods_take_effect_and_resume_bitwise(nodes, folder):
    SCRIPT.assert_resumes_exactly(nodes, folder, stop_at=50)
    last = step_lines(nodes, folder / "whole")[-1]
    assert last["horovod_allreduces"] > 0
    assert last["density"] < 0.2
    assert last["sync"]["0_leader.leader"] in (0, 1)
    assert last["passes"] > 1


@needs_horovod
def test_slice_leaders_overlapped_with_backward_resume_bitwise(nodes, folder, monkeypatch, capsys):
    monkeypatch.setattr(topk_exchange, "MIN_THREADED_PARAMS", 0)
    replace(SCRIPT, methods=WITH_SLICE_LEADERS, epochs=2).assert_resumes_exactly(nodes, folder)
    last = step_lines(nodes, folder / "whole")[-1]
    assert last["horovod_allreduces"] > 0
    assert last["bytes_between_groups"] > 0
    assert ("slice leaders in groups of 2+1 nodes" in capsys.readouterr().err) == (nodes.rank == 0)


@pytest.mark.parametrize("methods", [METHODS, WITH_SLICE_LEADERS], ids=["replicas", "slices"])
def test_nccl_takes_the_place_of_horovod_on_gpus(methods, nodes, folder, monkeypatch, capsys):
    for module in ("horovod", "horovod.torch"):
        monkeypatch.setitem(sys.modules, module, None)
    with one_gpu_with_ddp():
        model = replace(SCRIPT, methods=methods, device=GPU, epochs=1, batch=8).run(nodes, folder)
        assert vector(model).isfinite().all()
    note = "dense sums by NCCL (top-k does not use Horovod on GPUs)"
    assert capsys.readouterr().err.count(note) == (nodes.rank == 0)
