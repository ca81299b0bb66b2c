"""Inject typical cluster failures into a running SLURM job."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

from benchmarks.faults.harness.trial import Trial
from tests.cluster.plan import HEAD

OUTAGE_S = 60.0
"""Seconds for which a disk stays full, the controller down or a node unreachable."""


def kill_node(trial: Trial) -> None:
    """Power off a node; reboot it when the job is requeued or done, or after four minutes."""
    name = trial.choose_node()
    trial.cluster.kill_node(name)
    deadline = time.monotonic() + 4 * OUTAGE_S
    while trial.slurm_state().get("Restarts") == "0" and not trial.is_complete():
        if time.monotonic() > deadline:
            break
        time.sleep(0.5)
    trial.cluster.start_node(name)
    trial.slurm.start_slurmd(name)


def kill_ranks(trial: Trial) -> None:
    """Kill the ranks of one node with SIGKILL, as the kernel's OOM killer does."""
    trial.kill_ranks()


def stop_controller(trial: Trial) -> None:
    """Kill slurmctld, and restart it after a minute."""
    pid = trial.cluster.plan.slurm_conf.with_name("slurmctld.pid").read_text().strip()
    trial.cluster.on(HEAD, ["kill", "-KILL", pid])
    time.sleep(OUTAGE_S)
    trial.slurm.start_controller()


def preempt(trial: Trial) -> None:
    """Preempt the job with a higher-priority job that needs all nodes."""
    nodes = trial.cluster.plan.nodes
    options = [f"-N{nodes}", "--exclusive", "--partition=urgent", "--wrap=sleep 5"]
    trial.slurm.sbatch(*options, cwd=trial.site.folder)


def reach_time_limit(trial: Trial) -> None:
    """Inject nothing: the job was submitted with a time limit that is too short for it."""


def fill_disk(trial: Trial) -> None:
    """Fill the run directory's file system completely for a minute."""
    filler = trial.site.folder / "filler"
    with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(4096))
    time.sleep(OUTAGE_S)
    filler.unlink()


def submit_twice(trial: Trial) -> None:
    """Submit the same job script again while the run is training."""
    trial.submit_again()


def cut_off_node(trial: Trial) -> None:
    """Take a running node's network link down for a minute."""
    name = trial.choose_node()
    trial.cluster.set_link(name, "down")
    time.sleep(OUTAGE_S)
    trial.cluster.set_link(name, "up")


FAULTS: dict[str, tuple[Callable[[Trial], None], float, str]] = {
    "node killed": (kill_node, 0.2, "10m"),
    "ranks killed": (kill_ranks, 0.2, "10m"),
    "controller away": (stop_controller, 0.4, "10m"),
    "preempted": (preempt, 0.2, "10m"),
    "time limit": (reach_time_limit, 1.2, "2m"),
    "disk full": (fill_disk, 1.0, "10m"),
    "submitted twice": (submit_twice, 0.2, "10m"),
    "node unreachable": (cut_off_node, 0.2, "10m"),
}
"""Maps a fault's name to its injector, the minimum seconds per step and the job's time limit."""
