"""A DDP script whose small switches `groups="auto"` has merged resumes in the same groups."""

from __future__ import annotations

import pytest

from hpctrain.exchange import Dense, Topk
from hpctrain.transport import network_hierarchy
from hpctrain.transport.topology import Topology
from tests.ranks import ddp_scripts
from tests.ranks.ddp_scripts import Script, vector

world, folder = ddp_scripts.world, ddp_scripts.folder
pytestmark = pytest.mark.ranks(4)


@pytest.mark.ci_cases("exchange0")
@pytest.mark.parametrize("exchange", [Topk(density=0.1, dense_below=100), Dense(wire_dtype="int4")])
def test_a_resumed_script_keeps_its_groups_on_the_same_nodes(exchange, world, folder, monkeypatch):
    nodes = world.duplicate()
    nodes.topology = Topology.from_node_labels(range(4))
    switches = network_hierarchy.NetworkSwitchPaths(tuple((leaf,) for leaf in "aabc"), "")
    monkeypatch.setattr(network_hierarchy, "resolve_switch_paths", lambda *_: switches)
    script = Script({"groups": "auto", "exchange": exchange}, epochs=1, sgd=True)
    unmerged = vector(script.run(nodes, folder / "unmerged"))
    monkeypatch.setattr(network_hierarchy, "MERGE_FROM_NODES", 4)
    monkeypatch.setattr(network_hierarchy, "MIN_GROUP_NODES", 2)
    assert not vector(script.assert_resumes_exactly(nodes, folder, stop_at=1)).equal(unmerged)
