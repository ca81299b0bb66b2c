"""The init processes (PID 1) of the virtual cluster's head and of each of its nodes.

    python -m tests.cluster.inside head FOLDER         started in fresh namespaces by cluster.py
    python -m tests.cluster.inside node FOLDER NAME    started in fresh namespaces by start_node

A cluster is one tree of PID namespaces: ending the head's process 1 ends every process of every
node, and the kernel then removes network devices and mounts. Nothing needs to be undone.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from tests.cluster import remote
from tests.cluster.plan import BRIDGE, CORE, DATA_NETWORK, HEAD, NETWORK, Plan, bits_per_s

UNSHARE = ["unshare", "--net", "--uts", "--mount", "--pid", "--fork", "--kill-child",
           "--propagation", "private", "--mount-proc"]  # fmt: skip
DATA = "data"
"""The switch of the second links."""
_BURST_S = 160e-6
_BURST_BYTES = (10_000, 64_000)


def main() -> None:
    role, folder = sys.argv[1:3]
    plan = Plan.load(folder)
    if role == "head":
        run_head(plan)
    else:
        run_node(plan, sys.argv[3])


def run_head(plan: Plan) -> None:
    """Process 1 of the cluster: switches, nodes, and a server that starts commands on them."""
    _set_up_node_mounts(plan, HEAD)
    _ip("link", "set", "lo", "up")
    for switch in dict.fromkeys([CORE, *map(plan.switch, plan.names)]):
        _ip("link", "add", switch, "type", "bridge")
        _ip("link", "set", switch, "up")
        if switch != CORE:
            _connect(plan, switch)
    if plan.data_rate:
        _ip("link", "add", DATA, "type", "bridge")
        _ip("link", "set", DATA, "up")
    _ip("addr", "add", f"{plan.address(HEAD)}/24", "dev", CORE)
    _route(plan, HEAD, CORE, [])
    for name in plan.names:
        start_node(plan, name)
    with remote.Server(plan) as server:
        print("READY", flush=True)
        log = os.open(plan.path("head.log"), os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(log, 1)
        server.serve_for_ever()


def _connect(plan: Plan, switch: str) -> None:
    """The link between a switch and the core."""
    ends = {f"{switch}-up": switch, f"{switch}-down": CORE}
    up, down = ends
    _ip("link", "add", up, "type", "veth", "peer", "name", down)
    for device, bridge in ends.items():
        _ip("link", "set", device, "master", bridge, "up")
        _limit_link_rate(plan, device, plan.uplink, [])


def start_node(plan: Plan, name: str) -> None:
    """Start one node and its link. Run in the head's namespaces; also brings a dead node back."""
    command = [sys.executable, "-m", "tests.cluster.inside", "node", plan.folder, name]
    with open(plan.path("head.log"), "a") as log:
        process = subprocess.Popen(
            [*UNSHARE, *command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            start_new_session=True,
        )
    assert process.stdout
    if process.stdout.readline() != "READY\n":
        raise RuntimeError(f"{name} did not start (code {process.wait()})")
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    pid = children[0]
    number = plan.names.index(name) + 1
    # The kernel takes its time to remove a dead node's link.
    subprocess.run(["ip", "link", "delete", f"up{number}"], capture_output=True)
    _ip("link", "add", f"up{number}", "type", "veth", "peer", "name", f"peer{number}")
    _ip("link", "set", f"peer{number}", "netns", pid)
    _ip("link", "set", f"up{number}", "master", plan.switch(name), "up")
    inside = ["nsenter", "--target", pid, "--net"]
    _ip("link", "set", f"peer{number}", "name", "eth0", prefix=inside)
    # The same whenever it starts, as hardware has it: the others remember it for a minute.
    _ip("link", "set", "eth0", "address", f"02:00:00:00:00:{number:02x}", prefix=inside)
    _ip("link", "set", "lo", "up", prefix=inside)
    _ip("addr", "add", f"{plan.address(name)}/24", "dev", "eth0", prefix=inside)
    _ip("link", "set", "eth0", "up", prefix=inside)
    _route(plan, name, "eth0", inside)
    _limit_link_rate(plan, f"up{number}", plan.rate, [])
    _limit_link_rate(plan, "eth0", plan.rate, inside)
    if plan.data_rate:
        _add_data_link(plan, name, pid)
    plan.path("pids", name).write_text(pid)


def _add_data_link(plan: Plan, name: str, pid: str) -> None:
    """A second interface on a switch of its own, and a bridge that leads nowhere."""
    number, inside = plan.names.index(name) + 1, ["nsenter", "--target", pid, "--net"]
    subprocess.run(["ip", "link", "delete", f"data{number}"], capture_output=True)
    _ip("link", "add", f"data{number}", "type", "veth", "peer", "name", f"far{number}")
    _ip("link", "set", f"far{number}", "netns", pid)
    _ip("link", "set", f"data{number}", "master", DATA, "up")
    _ip("link", "set", f"far{number}", "name", "eth1", prefix=inside)
    address = DATA_NETWORK.replace("0/24", f"{number}/24")
    _ip("addr", "add", address, "dev", "eth1", prefix=inside)
    _ip("link", "set", "eth1", "up", prefix=inside)
    _ip("link", "add", "docker0", "type", "bridge", prefix=inside)
    _ip("addr", "add", BRIDGE, "dev", "docker0", prefix=inside)
    _ip("link", "set", "docker0", "up", prefix=inside)
    _limit_link_rate(plan, f"data{number}", plan.data_rate, [])
    _limit_link_rate(plan, "eth1", plan.data_rate, inside)


def run_node(plan: Plan, name: str) -> None:
    """Run PID 1 of a node: mount its private folders, then only reap orphaned processes."""
    _set_up_node_mounts(plan, name)
    print("READY", flush=True)
    os.close(1)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    while True:
        try:
            os.waitpid(-1, 0)
        except ChildProcessError:
            time.sleep(0.2)


def _limit_link_rate(plan: Plan, device: str, rate: str, prefix: list[str]) -> None:
    """Limit what leaves through a device.

    The burst is small, or small messages would not feel the link at all; a segment must fit into
    that of every link on its way, or it would be cut up and TCP would lose parts of it.
    """
    bursts = {
        limit: _burst(limit)
        for other_rate in (plan.rate, plan.uplink, plan.data_rate or "none")
        if (limit := bits_per_s(other_rate))
    }
    if bursts:
        size = str(min(bursts.values()) * 4 // 5)
        _ip("link", "set", "dev", device, "gso_max_size", size, prefix=prefix)
    if link_bits := bits_per_s(rate):
        limit = ["rate", rate, "burst", str(bursts[link_bits]), "latency", "100ms"]
        _run([*prefix, "tc", "qdisc", "add", "dev", device, "root", "tbf", *limit])


def _burst(bits: float) -> int:
    """Bytes that may pass at once through a link of so many bits per second."""
    least, largest = _BURST_BYTES
    return int(min(max(bits / 8 * _BURST_S, least), largest))


def _set_up_node_mounts(plan: Plan, name: str) -> None:
    """Host name, hosts file, /dev/shm and /tmp of this node's own; shared folders come back."""
    _run(["hostname", name])
    hosts = plan.path(f"hosts-{name}")
    hosts.write_text(plan.hosts_text(name))
    _run(["mount", "--bind", str(hosts), "/etc/hosts"])
    _run(["mount", "-t", "tmpfs", "-o", "mode=1777", "tmpfs", "/dev/shm"])
    _mount_node_sysfs()
    shared = {Path(path).resolve() for path in (plan.folder, *plan.shared)}
    hidden = [path for path in shared if path.is_relative_to("/tmp")]
    # One inside another comes back with it.
    hidden = [
        path for path in hidden if not any(path.is_relative_to(p) for p in hidden if p != path)
    ]
    handles = {path: os.open(path, os.O_PATH) for path in hidden}
    private = plan.path("tmp", name)
    private.mkdir(parents=True, exist_ok=True)
    private.chmod(0o1777)
    _run(["mount", "--bind", str(private), "/tmp"])
    for path, handle in handles.items():
        path.mkdir(parents=True, exist_ok=True)
        link = f"/proc/{os.getpid()}/fd/{handle}"
        _run(["mount", "--no-canonicalize", "--bind", link, str(path)])
        os.close(handle)


def _mount_node_sysfs() -> None:
    """A /sys with the network interfaces of this node, and the machine's control groups."""
    groups = os.open("/sys/fs/cgroup", os.O_PATH)
    _run(["mount", "-t", "sysfs", "sysfs", "/sys"])
    link = f"/proc/{os.getpid()}/fd/{groups}"
    _run(["mount", "--no-canonicalize", "--rbind", link, "/sys/fs/cgroup"])
    os.close(groups)


def _route(plan: Plan, name: str, device: str, prefix: list[str]) -> None:
    """Reach the other nodes with the congestion control that most systems use."""
    argv = ["src", plan.address(name), "congctl", "cubic"]
    _ip("route", "replace", NETWORK, "dev", device, *argv, prefix=prefix)


def _ip(*argv: str, prefix: list[str] | None = None) -> None:
    _run([*(prefix or []), "ip", *argv])


def _run(command: list[str]) -> None:
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.strip()} (code {done.returncode})")


if __name__ == "__main__":
    main()
