"""Run the same configuration on virtual nodes, with `hpctrain train` or with one of its peers."""

from __future__ import annotations

from pathlib import Path

from benchmarks.speed.harness import python_module, train_command
from benchmarks.speed.real_model_step import REUSE_MEMORY, VARIABLES
from tests.cluster.cluster import Cluster

LABELS = {
    "hpctrain": "hpctrain",
    "powersgd": "DDP's PowerSGD hook",
    "horovod": "Horovod, float32",
    "horovod16": "Horovod, float16",
}
CONFIG_FILE = "config.toml"
OUT = "out"
"""The run folder of hpctrain, or the result file of a peer."""


def rank_command(method: str, address: str) -> list[str]:
    """Return the command of a job's ranks; `address` is that of the first rank's node."""
    environment = ["env", *VARIABLES, f"MASTER_ADDR={address}"]
    if method == "hpctrain":
        return [*environment, *train_command(CONFIG_FILE, OUT)]
    module = "ddp_peer" if method == "powersgd" else "horovod_peer"
    flags = ["--float16"] if method == "horovod16" else []
    command = python_module(f"{__package__}.{module}", CONFIG_FILE, "--out", OUT, *flags)
    return [*environment, *REUSE_MEMORY, *command]  # the trainer tells glibc the same by itself


def run_job(cluster: Cluster, folder: Path, method: str, config: str, per_node: int) -> None:
    """Train a configuration, given as TOML text, in an empty folder that all nodes share."""
    (folder / CONFIG_FILE).write_text(config)
    command = rank_command(method, cluster.plan.address("node1"))
    ranks = per_node * len(cluster.plan.names)
    print(cluster.run(command, ranks=ranks, per_node=per_node, timeout_s=1200, cwd=folder))
