"""The virtual cluster is what it says: separate hosts, real links, and nothing left behind."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.cluster import cluster as module
from tests.cluster import links
from tests.cluster.cluster import ROOT, Cluster, ClusterError, missing
from tests.cluster.conftest import refuse
from tests.cluster.plan import Plan
from tests.cluster.site import Site
from tests.support.recorded import losses


@pytest.mark.smoke
def test_links_are_as_slow_as_their_rate(cluster: Cluster) -> None:
    result = links.measure(cluster, for_timings=False)
    assert len(result) == 8
    assert all(link.shaped for link in result)


def test_busy_machine_is_distinguished_from_a_wrong_rate() -> None:
    busy = links.Link("head", "node1", seconds=2.4e-3, ideal_s=0.96e-3, fastest_s=1.1e-3)
    assert busy.shaped
    assert not busy.good
    for seconds in (0.48e-3, 1.92e-3):  # twice the rate, and half of it
        assert not links.Link("head", "node1", seconds, 0.96e-3, seconds).shaped


@pytest.mark.smoke
def test_nodes_are_separate_hosts(cluster: Cluster, shared: Path) -> None:
    for name in cluster.plan.names:
        assert cluster.on(name, ["hostname"]).strip() == name
        cluster.on(name, ["bash", "-c", "ls /dev/shm; touch /tmp/of-$(hostname)"])
    assert cluster.on("node2", ["bash", "-c", "ls /tmp/of-*"]).split() == ["/tmp/of-node2"]
    (shared / "note").write_text("seen by all")
    assert cluster.on("node3", ["cat", str(shared / "note")]) == "seen by all"
    for name in ("node1", "head"):
        assert "10.77.0.4" in cluster.on(name, ["getent", "hosts", "node4"])


def test_remote_commands_keep_their_arguments_exit_codes_and_timeouts(cluster: Cluster) -> None:
    with pytest.raises(ClusterError, match=r"code 7"):
        cluster.on("node1", ["bash", "-c", "exit 7"])
    with pytest.raises(ClusterError, match=r"node9 is down or unknown"):
        cluster.on("node9", ["true"])
    assert cluster.on("node1", ["echo", "a b", "$(id)", "it's"]) == "a b $(id) it's\n"
    with pytest.raises(ClusterError, match="not done in 0.5 s"):
        cluster.on("node2", ["sleep", "77.5"], timeout_s=0.5)
    until = time.monotonic() + 10
    while "77.5" in cluster.on("node2", ["ps", "ax"]):
        assert time.monotonic() < until, "the client has gone, its command has to go too"
        time.sleep(0.1)


RING = """
import hpctrain.transport.mpi as mpi, numpy as np
comm = mpi.start()
for _ in range(5):
    comm.allreduce(np.ones(1_000_000, np.float32))
print(comm.topology.describe())
"""


def test_link_traffic_matches_the_formula_of_a_ring_allreduce(cluster: Cluster) -> None:
    before = cluster.link_bytes()
    out = cluster.run([sys.executable, "-c", RING], ranks=4, per_node=1)
    assert "4 ranks on 4 nodes (1+1+1+1)" in out
    after = cluster.link_bytes()
    ring = 5 * 2 * 3 / 4 * 4_000_000  # five sums of 4 MB, 2(P-1)/P each
    for name in cluster.plan.names:
        for earlier, later in zip(before[name], after[name], strict=True):
            # Frames and acknowledgements add 5 to 9 %, starting MPI a few 100 kB.
            assert ring < later - earlier < 1.12 * ring + 1.5e6


def test_ranks_connect_although_all_nodes_have_the_same_bridge() -> None:
    """Host names resolve to a slow network, a fast one exists too, and neither is selected."""
    if reason := missing():
        refuse(reason)
    with Cluster.up(2, "100mbit", data_rate="1gbit") as cluster:
        out = cluster.run([sys.executable, "-c", RING], ranks=2, per_node=1, timeout_s=60)
        assert "2 ranks on 2 nodes" in out


MISNAMED = """
import socket
import torch
from hpctrain.transport import mpi
from hpctrain.transport.nccl_reducer import NcclReducer
socket.gethostname = lambda: "127.0.1.1"
comm = mpi.start()
reducer = NcclReducer(comm, names=["a"], backend="gloo")
bucket = torch.ones(1)
reducer.start_bucket_reduce(0, bucket)
reducer.wait_for_all_buckets()
reducer.close()
print("sum", bucket.item(), "lost nodes:", mpi.get_mpi_info()["lost_node"])
"""


def test_nodes_reach_the_first_node_although_its_name_resolves_to_loopback(
    cluster: Cluster,
) -> None:
    """On Debian a host's own name is 127.0.1.1, which every node takes for itself."""
    out = cluster.run([sys.executable, "-c", MISNAMED], ranks=4, per_node=2)
    assert out.count("sum 4.0 lost nodes: after 20 s") == 4


def test_a_killed_node_is_unreachable_until_it_is_restarted() -> None:
    """Uses a separate cluster, because killing a node also kills its SLURM daemon."""
    if reason := missing():
        refuse(reason)
    with Cluster.up(2, "none") as cluster:
        cluster.kill_node("node2")
        with pytest.raises(ClusterError, match="node2 is down"):
            cluster.on("node2", ["true"])
        call = "import socket; socket.create_connection(('node2', 22), timeout=0.3)"
        with pytest.raises(ClusterError, match="code 1"):
            cluster.on("node1", [sys.executable, "-c", call])
        cluster.start_node("node2")
        assert cluster.on("node2", ["hostname"]).strip() == "node2"
        sent, received = cluster.link_bytes()["node2"]
        assert sent < 10_000
        assert received < 10_000


CRASHES = """
import os, sys, time
from pathlib import Path
from tests.cluster.cluster import Cluster
cluster = Cluster.up(2, "none", folder=Path(sys.argv[1]))
cluster.start(["sleep", "4321"], node="node1")
time.sleep(0.5)
print(cluster.pid, flush=True)
time.sleep(60)
"""


def test_killing_the_process_that_owns_a_cluster_leaves_no_processes_or_mounts(
    cluster: Cluster, tmp_path: Path
) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", CRASHES, str(tmp_path / "state")],
        cwd=ROOT, env=os.environ | {"PYTHONPATH": str(ROOT)}, stdout=subprocess.PIPE, text=True,
    ) as user:  # fmt: skip
        assert user.stdout
        pid = int(user.stdout.readline())
        assert Path(f"/proc/{pid}").exists()
        user.send_signal(signal.SIGKILL)
    until = time.monotonic() + 20
    while left := [
        path
        for path in Path("/proc").glob("[0-9]*/cmdline")
        if str(tmp_path).encode() in _read(path) or b"4321" in _read(path)
    ]:
        assert time.monotonic() < until, f"still running: {left}"
        time.sleep(0.1)
    assert str(tmp_path) not in Path("/proc/self/mounts").read_text()
    Cluster.sweep(tmp_path / "state")
    assert not (tmp_path / "state").exists()


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""


def test_non_root_user_gets_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(ClusterError, match="needs root"):
        Cluster.up(2)


def test_missing_tools_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(module.shutil, "which", lambda tool: None if tool == "tc" else tool)
    with pytest.raises(ClusterError, match=r"needs the packages iproute2: apt-get install"):
        Cluster.up(2)


@pytest.mark.parametrize("rate", ["fast", "0gbit", "1 gbit", "-1mbit"])
def test_impossible_rates_are_refused(rate: str) -> None:
    with pytest.raises(ValueError, match="allowed is"):
        Plan("/nowhere", rate=rate)


def test_nodes_on_different_switches_are_limited_by_the_uplink_rate() -> None:
    tree = Plan("/nowhere", nodes=5, rate="1gbit", switches=2, uplink="20mbit")
    assert [tree.switch(name) for name in tree.names] == ["leaf1"] * 3 + ["leaf2"] * 2
    assert tree.bits_between("node1", "node2") == 1e9
    assert tree.bits_between("node3", "node4") == tree.bits_between("node5", "head") == 2e7
    assert Plan("/nowhere").switch("node1") == "core"
    with pytest.raises(ValueError, match="5 nodes have 1 to as many"):
        Plan("/nowhere", nodes=5, switches=6)
    with pytest.raises(ValueError, match="there is one"):
        Plan("/nowhere", uplink="1mbit")


def test_uplink_limits_only_traffic_between_switches() -> None:
    if reason := missing():
        refuse(reason)
    with Cluster.up(2, "none", switches=2, uplink="50mbit") as cluster:
        assert [(link.source, link.sink) for link in cluster.links][:2] == [
            ("head", "node1"),
            ("node1", "head"),
        ]
        assert all(link.good for link in cluster.links)


@pytest.mark.smoke
def test_training_on_four_nodes_equals_training_on_one(
    cluster: Cluster, tmp_path: Path, shared: Path
) -> None:
    """The losses differ only by rounding, because the order of the sums changes."""
    site = Site(tmp_path, None)
    result = []
    for per_node in (1, 4):
        out = f"run-{per_node}"
        command = ["hpctrain", "train", site.config(40), "--out", out]
        text = cluster.run(
            command, ranks=4, per_node=per_node, cwd=tmp_path, extra=site.environment
        )
        assert f"4 ranks on {4 // per_node} node" in text
        result.append(losses(tmp_path / out))
    assert len(result[0]) == 40
    for step, loss in result[0].items():
        assert loss == pytest.approx(result[1][step], rel=1e-5)


def test_model_sharded_within_nodes_trains_across_them(cluster: Cluster) -> None:
    command = [sys.executable, "-m", "benchmarks.speed.fully_shard"]
    out = cluster.run(command, ranks=4, per_node=2)
    result = json.loads(out[out.index("{") : out.rindex("}") + 1])
    assert result["nodes"] == 2
    assert result["difference"] < 1e-9
    for kind in ("dense", "topk"):
        assert 1.0 < result[kind]["bytes"] / result[kind]["formula"] < 1.1


@pytest.mark.smoke
def test_doctor_sees_the_nodes(cluster: Cluster, tmp_path: Path) -> None:
    out = cluster.run(["hpctrain", "doctor", "--json"], ranks=4, per_node=1, cwd=tmp_path)
    report = json.loads(out[out.index("{") : out.rindex("}") + 1])
    levels = {finding["check"]: finding for finding in report["findings"]}
    assert levels["nodes"]["level"] == "ok"
    assert not [f for f in report["findings"] if f["level"] == "fault"], out
