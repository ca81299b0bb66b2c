"""A virtual cluster of its own, whose networks a test may damage, and a user who trains on it.

All of it lives in the cluster's network namespaces, which have no way out.
"""

from __future__ import annotations

import re
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

from tests.cluster.cluster import Cluster
from tests.cluster.plan import HEAD
from tests.cluster.site import job_id
from tests.cluster.slurm import Slurm

CONFIG = """
[data]
kind = "digits"
[model]
kind = "cnn"
channels = [4, 16]
hidden = {hidden}
[lr]
base = 0.01
[batch]
batch_global = 48
[evaluate]
every_epochs = 0
[record]
every_steps = 1
plain_every_s = 1
[train]
steps = {steps}
"""
DDP_SCRIPT = """
import statistics, sys, time, torch, hpctrain
from torch.nn.parallel import DistributedDataParallel

torch.distributed.init_process_group("gloo")
model = DistributedDataParallel(torch.nn.Linear(1000, 1000))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-6)
track = hpctrain.track(model, optimizer)
steps_s = []
for step in track.steps(int(sys.argv[1])):
    began_s = time.perf_counter()
    model(torch.ones(1, 1000)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    steps_s.append(time.perf_counter() - began_s)
print("median step", statistics.median(steps_s), flush=True)
"""


class UntidySite:
    """Changes the nodes' interfaces and firewalls, and starts jobs from one shared folder."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.cluster = cluster
        self.folder = folder
        self.nodes = cluster.plan.names
        (folder / "ddp.py").write_text(DDP_SCRIPT)
        self._n_runs = 0

    @cached_property
    def slurm(self) -> Slurm:
        return Slurm(self.cluster).__enter__()

    def sh(self, node: str, script: str) -> str:
        return self.cluster.on(node, ["bash", "-ec", script])

    def add_dead_end(self, node: str, name: str, address: str) -> None:
        """Add an interface with a carrier, behind which there is nothing."""
        self.sh(node, f"ip link add {name} up type veth peer name {name}-far")
        self.sh(node, f"ip link set {name}-far up; ip addr add {address} dev {name}")

    def report_speed(self, interface: str, mbit_s: int, *nodes: str) -> None:
        """Make an interface's driver report this speed, on the given nodes or on all."""
        file = self.folder / f"speed{mbit_s}"
        file.write_text(f"{mbit_s}\n")
        for node in nodes or self.nodes:
            self.sh(node, f"mount --bind {file} /sys/class/net/{interface}/speed")

    def set_firewall(self, rule: str, *nodes: str) -> None:
        """Drop new incoming TCP connections that match an nftables rule."""
        chain = "add chain inet site incoming { type filter hook input priority 0; }"
        drop = f"add rule inet site incoming iif != lo ct state new {rule} drop"
        for node in nodes or self.nodes:
            self.sh(node, f"nft 'flush ruleset; add table inet site; {chain}; {drop}'")

    def use_jumbo_frames_except_for(self, node: str) -> None:
        """Give the second network an MTU of 9,000, but forget one node's port of the switch."""
        for number, name in enumerate(self.nodes, 1):
            self.sh(name, "ip link set eth1 mtu 9000 gso_max_segs 1")
            self.sh(HEAD, f"ip link set data{number} mtu {1500 if name == node else 9000}")

    def sent_mb(self, interface: str) -> float:
        """Return what the first node has sent through an interface so far."""
        return int(self.sh("node1", f"cat /sys/class/net/{interface}/statistics/tx_bytes")) / 1e6

    def config(self, steps: int = 10, hidden: int = 12000) -> str:
        """Write a configuration, by default with 3.6 MB of gradients, and return its path."""
        path = self.folder / f"steps{steps}-{hidden}.toml"
        path.write_text(CONFIG.format(steps=steps, hidden=hidden))
        return str(path)

    def new_run(self) -> Path:
        self._n_runs += 1
        return self.folder / f"run{self._n_runs}"

    def mpirun(self, *argv: str, env: Mapping[str, str] = {}) -> tuple[int, str]:  # noqa: B006
        """Run one rank on each node from the first one; return the exit code and the output."""
        command = self.cluster.mpirun(argv, len(self.nodes), 1)
        process = self.cluster.start(
            ["env", "-C", str(self.folder), *command],
            node="node1",
            extra=env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        output, _ = process.communicate()
        return process.returncode, output

    def train(self, *options: str, **env: str) -> tuple[int, str]:
        """Train the default configuration under plain mpirun."""
        argv = ["hpctrain", "train", self.config(), f"--out={self.new_run()}", *options]
        return self.mpirun(*argv, env=env)

    def submit(self, *options: str) -> tuple[str, Path]:
        """Submit a job for all nodes to SLURM, and return its id and its run folder."""
        run = self.new_run()
        argv = ["hpctrain", "submit", "--scheduler=slurm", f"--out={run}", "--no-freeze"]
        if not any(option.startswith("--nodes") for option in options):
            argv.append(f"--nodes={len(self.nodes)}")
        return job_id(self.slurm.call(*argv, *options, cwd=self.folder)), run

    def log(self, job: str) -> str:
        return "".join(path.read_text() for path in self.folder.rglob(f"slurm-{job}.log"))

    def finish(self, job: str) -> str:
        """Wait until a job has completed, and return its log."""
        assert self.slurm.wait(job)["JobState"] == "COMPLETED", self.log(job)
        return self.log(job)

    def await_text(self, job: str, pattern: str, timeout_s: float = 200) -> str:
        """Wait until a job's log matches a pattern, and return the log."""
        deadline_s = time.monotonic() + timeout_s
        while not re.search(pattern, log := self.log(job), re.DOTALL):
            assert time.monotonic() < deadline_s, log
            time.sleep(0.2)
        return log


@contextmanager
def untidy_site(nodes: int = 2, rate: str = "none", **options: Any) -> Iterator[UntidySite]:
    """Start a cluster with the options of `Cluster.up`, and end it after the block."""
    with tempfile.TemporaryDirectory(prefix="untidy.", dir="/tmp") as name:
        folder = Path(name)
        with Cluster.up(nodes, rate, shared=[folder], measure=False, **options) as cluster:
            yield UntidySite(cluster, folder)
