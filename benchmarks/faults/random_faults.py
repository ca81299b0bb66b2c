"""Inject one random fault into each of 100 runs, and count those that finish unattended.

    python -m benchmarks.faults.random_faults [--count 100] [--beside 4] [--seed 0] [--out
        FILE.json]

Each run is submitted to a real SLURM on four virtual nodes (root; tests/cluster), with one rank on
each. Every pair of a training and a fault (fault_injection.py) occurs equally often, at a random
step. A run is good if it completes unattended and is bitwise identical to the undisturbed one.
Steps lost are those made before the fault and repeated. The benchmark does only what a site would
do: it restarts a dead node, and lets a requeued job start after seconds instead of two minutes.
`--beside` clusters share this machine's cores. Results are added to those in FILE.json.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from benchmarks.faults.harness.disk import enter_mount_namespace, small_disk
from benchmarks.faults.harness.fault_injection import FAULTS
from benchmarks.faults.harness.hpctrain_trial import TRAININGS, HpctrainTrial
from benchmarks.faults.harness.results_file import load_results, save_results
from tests.cluster.cluster import Cluster, ClusterError
from tests.cluster.site import Site
from tests.cluster.slurm import Slurm


def train_undisturbed(trial: HpctrainTrial) -> bytes:
    """Run a training without a fault, and return its final weights."""
    trial.submit(0.0, "10m")
    table = trial.wait_until_trained()
    if table["JobState"] != "COMPLETED":
        raise ClusterError(f"{trial.site.folder.name}: {table['JobState']}\n{trial.read_logs()}")
    return trial.weights()


def train_with_fault(trial: HpctrainTrial, fault: str, expected: bytes) -> dict[str, Any]:
    """Run a training with one fault at a random step, and return the result."""
    inject, step_s, time_limit = FAULTS[fault]
    at = trial.rng.randint(3, 40)
    began_s = time.monotonic()
    trial.submit(step_s, time_limit)
    while trial.last_step() < at and not trial.has_ended():
        time.sleep(0.2)
    reached, before = trial.last_step(), len(trial.resume_steps())
    inject(trial)
    table = trial.wait_until_trained()
    complete = trial.is_complete()
    equal = complete and trial.weights() == expected
    restarts = int(table.get("Restarts", 0))
    # The second job of a run that was submitted twice is no start of the run.
    later = [] if fault == "submitted twice" else trial.resume_steps()[before:]
    result = {
        "fault": fault,
        "at_step": at,
        "complete": complete,
        "acts": trial.resubmissions,
        "equal": equal,
        "restarts": restarts,
        "steps_lost": max(0, reached - later[0]) if later else 0,
        "seconds": round(time.monotonic() - began_s, 1),
    }
    good = equal and not trial.resubmissions
    return result if good else result | {"state": table, "said": trial.read_logs()[-4000:]}


def clear_queue(slurm: Slurm) -> None:
    """Cancel the jobs that an earlier trial left in the virtual cluster's queue."""
    slurm.call("scancel", "--user=root")
    slurm.until_idle(timeout_s=180)


@contextlib.contextmanager
def start_clusters(count: int, folder: Path) -> Iterator[list[tuple[Slurm, Path]]]:
    """Start `count` virtual clusters, each with its own SLURM and a small disk."""
    with contextlib.ExitStack() as stack:
        started = []
        for _ in range(count):
            disk = stack.enter_context(small_disk())
            up = stack.enter_context(Cluster.up(4, "1gbit", shared=[folder, disk], measure=False))
            started.append((stack.enter_context(Slurm(up)), disk))
        yield started


def main() -> None:
    """Run the trials and add them to the results file."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--count", type=int, default=100)
    parser.add_argument("--beside", type=int, default=4, help="how many clusters")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--fault", choices=FAULTS, help="only this one")
    parser.add_argument("--out", type=Path, help="JSON file that the trials are added to")
    args = parser.parse_args()
    record = load_results(args.out)
    trials = record.setdefault("hpctrain", [])
    pairs = list(product(TRAININGS, [args.fault] if args.fault else FAULTS))
    random.Random(args.seed).shuffle(pairs)

    def new_trial(slurm: Slurm, place: Path, training: str, rng: random.Random) -> HpctrainTrial:
        place.mkdir()
        return HpctrainTrial(slurm, Site(place, slurm), rng, training=training)

    with tempfile.TemporaryDirectory(prefix="faults.") as name:
        folder = Path(name)
        clusters = start_clusters(args.beside, folder)
        with clusters as started, ThreadPoolExecutor(args.beside) as pool:
            free: SimpleQueue[tuple[Slurm, Path]] = SimpleQueue()
            for cluster in started:
                free.put(cluster)

            def reference(training: str) -> bytes:
                slurm, disk = free.get()
                try:
                    place = folder / training.replace(" ", "-")
                    return train_undisturbed(new_trial(slurm, place, training, random.Random(0)))
                finally:
                    free.put((slurm, disk))

            expected = dict(zip(TRAININGS, pool.map(reference, TRAININGS), strict=True))

            def trial(number: int) -> dict[str, Any] | None:
                training, fault = pairs[number % len(pairs)]
                slurm, disk = free.get()
                try:
                    clear_queue(slurm)
                    place = (disk if fault == "disk full" else folder) / str(number)
                    new = new_trial(slurm, place, training, random.Random(f"{args.seed} {number}"))
                    facts = {"number": number, "training": training}
                    return facts | train_with_fault(new, fault, expected[training])
                except ClusterError as error:  # of the cluster, not of the run: try it again later
                    print(f"trial {number} could not be made: {error}", file=sys.stderr)
                    return None
                finally:
                    free.put((slurm, disk))

            numbers = set(range(len(trials) + args.count)) - {t["number"] for t in trials}
            for result in filter(None, pool.map(trial, sorted(numbers)[: args.count])):
                trials.append(result)
                print(json.dumps(result), flush=True)
                save_results(args.out, record)
    n_good = sum(t["equal"] and not t["acts"] for t in trials)
    print(f"{n_good} of {len(trials)} runs are as they should be")


if __name__ == "__main__":
    enter_mount_namespace("benchmarks.faults.random_faults")
    main()
