"""Run a shortened full-qsparse.toml on 8 virtual nodes of 2 ranks under SLURM, and lose a node.

    python -m benchmarks.faults.lost_node      (root; about 10 minutes)

The job may continue on 6 nodes. Nothing but the loss of the node is done to it.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

from tests.cluster.cluster import Cluster
from tests.cluster.site import ROOT, Site, reach, status
from tests.cluster.slurm import Slurm

SETTINGS = ("train.epochs=0.4", "checkpoint.every_steps=24", "data.limit_test=2000")


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        Cluster.up(8, "1gbit", switches=2, shared=[Path(folder)], measure=False) as cluster,
        Slurm(cluster) as slurm,
    ):
        site, run, began_s = Site(Path(folder), slurm), Path(folder, "runs/full"), time.monotonic()
        job = site.submit(
            str(ROOT / "benchmarks/configs/full-qsparse.toml"),
            "--nodes", "8", "--min-nodes", "6",
            "--ranks-per-node", "2", "--time", "1h", *(f"--set={text}" for text in SETTINGS),
        )  # fmt: skip
        try:
            reach(slurm, job, run, 48, limit_s=900)
            cluster.kill_node("node5")
            print(f"node5 was lost after {time.monotonic() - began_s:.0f} s", flush=True)
            table = slurm.wait(job, ("COMPLETING", "COMPLETED"), timeout_s=1200)
        finally:
            print(site.log("runs/full", job))
        exported = (run / "model.safetensors").exists()
        print(f"after {time.monotonic() - began_s:.0f} s: {status(run)}")
        print(f"exit code {table['ExitCode']}, requeues {table['Restarts']}, exported: {exported}")


if __name__ == "__main__":
    main()
