"""What goes wrong on clusters, done to a run on purpose."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

from benchmarks.faults.harness.trial import Trial
from tests.cluster.plan import HEAD

AWAY_S = 60.0
"""For so long a disk is full, a controller away, a node unreachable."""


def kill_node(trial: Trial) -> None:
    """A node loses its power; it boots when the job is requeued or done, or after four minutes."""
    name = trial.a_node()
    trial.cluster.kill_node(name)
    until = time.monotonic() + 4 * AWAY_S
    while trial.state().get("Restarts") == "0" and not trial.complete():
        if time.monotonic() > until:
            break
        time.sleep(0.5)
    trial.cluster.start_node(name)
    trial.slurm.start_slurmd(name)


def kill_ranks(trial: Trial) -> None:
    """Without a word, as the kernel does when memory is short."""
    trial.kill_ranks()


def stop_controller(trial: Trial) -> None:
    """slurmctld is gone for a minute."""
    pid = trial.cluster.plan.slurm_conf.with_name("slurmctld.pid").read_text().strip()
    trial.cluster.on(HEAD, ["kill", "-KILL", pid])
    time.sleep(AWAY_S)
    trial.slurm.start_controller()


def preempt(trial: Trial) -> None:
    """Somebody with more rights needs all nodes."""
    words = [f"-N{trial.cluster.plan.nodes}", "--exclusive", "--partition=urgent", "--wrap=sleep 5"]
    trial.slurm.sbatch(*words, cwd=trial.site.folder)


def reach_time_limit(trial: Trial) -> None:
    """Nothing is done: the job is submitted with a limit that is too short for it."""


def fill_disk(trial: Trial) -> None:
    """The file system of the run folder has no byte left for a minute."""
    filler = trial.site.folder / "filler"
    with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(4096))
    time.sleep(AWAY_S)
    filler.unlink()


def submit_twice(trial: Trial) -> None:
    """The same job script once more, while the run is under way."""
    trial.submit_again()


def cut_off_node(trial: Trial) -> None:
    """A node lives but cannot be reached for a minute."""
    name = trial.a_node()
    trial.cluster.set_link(name, "down")
    time.sleep(AWAY_S)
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
"""What happens, how long a step takes at least, and the job's time limit."""
