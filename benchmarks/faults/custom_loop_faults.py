"""Inject faults into a custom training loop, and check that its weights stay bitwise equal.

    python -m benchmarks.faults.custom_loop_faults [--count 60] [--seed 0] [--fault NAME]
        [--out FILE.json]

Each trial runs `harness/custom_loop_train.py` on 1 or 2 ranks, on its own small disk (needs root: a
tmpfs that ends with this process). At a random step one of 20 faults is injected, each equally
often. The same command is then relaunched until the training is complete, and its weights are
compared bitwise with those of an undisturbed run. Results are added to those in FILE.json.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from benchmarks.faults.harness.disk import enter_mount_namespace
from benchmarks.faults.harness.results_file import load_results, save_results

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = ROOT / "benchmarks" / "faults" / "harness" / "custom_loop_train.py"
TMPFS_OPTIONS = "size=32m,nr_inodes=4000"
STEPS = 120
HANG_TIMEOUT_S = 300.0
MAX_LAUNCHES = 6
"""A training that needs more launches than this has failed."""


class LocalTrial:
    """A run directory on its own small disk, and the local job that trains in it."""

    def __init__(self, folder: Path, ranks: int, rng: random.Random) -> None:
        self.folder, self.ranks, self.rng = folder, ranks, rng
        self.disk = folder / "disk"
        self.run, self.digest = self.disk / "run", folder / "digest"
        self.repairs: list[Callable[[], object]] = []
        """Actions that undo the fault before the next launch."""
        self.orphans: list[int] = []
        """Ids of the processes that outlived their job."""
        self.exits: list[int] = []

    @contextlib.contextmanager
    def mounted_disk(self) -> Iterator[None]:
        """Mount the trial's tmpfs, and unmount it on exit."""
        self.disk.mkdir(parents=True)
        mount = ["mount", "-t", "tmpfs", "-o", TMPFS_OPTIONS, "tmpfs", str(self.disk)]
        subprocess.run(mount, check=True)
        try:
            yield
        finally:
            self.kill_job()
            subprocess.run(["umount", "--recursive", "--lazy", str(self.disk)], check=True)

    def launch_job(self, **environment: str) -> None:
        """Launch the training script with `hpctrain run`, as a user would."""
        (self.folder / "tmp").mkdir(exist_ok=True)
        self.log = self.folder / f"start-{len(self.exits)}.txt"
        run = [sys.executable, "-m", "hpctrain", "run", "--out", str(self.run), "--"]
        variables = {"OMP_NUM_THREADS": "1", "TMPDIR": str(self.folder / "tmp")}
        with self.log.open("w") as log:
            self.job = subprocess.Popen(
                [str(ROOT / "tools" / "launch"), str(self.ranks), "--"]
                + [*run, sys.executable, str(SCRIPT), str(self.digest)],
                cwd=self.folder,
                env=os.environ | variables | {"PYTHONPATH": str(ROOT)} | environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def logged_values(self, word: str) -> list[str]:
        """Return the last word of each line of the current log that starts with `word`."""
        lines = self.log.read_text(errors="replace").splitlines()
        return [line.split()[-1] for line in lines if line.startswith(word)]

    def rank_pids(self) -> list[int]:
        """Return the process ids that the ranks of the current launch have printed."""
        return [int(pid) for pid in self.logged_values("LOADING")]

    def wait_until(self, happened: Callable[[], object]) -> None:
        """Wait until a condition holds, the job exits or the timeout expires."""
        deadline = time.monotonic() + HANG_TIMEOUT_S
        while not happened() and self.job.poll() is None and time.monotonic() < deadline:
            time.sleep(0.002)

    def wait_for_exit(self) -> None:
        """Wait for the job to exit; record and kill ranks that are still alive 15 s later."""
        try:
            self.exits.append(self.job.wait(HANG_TIMEOUT_S))
        except subprocess.TimeoutExpired:
            self.exits.append(-1000)
        ranks, deadline = self.rank_pids(), time.monotonic() + 15
        while any(map(is_process_alive, ranks)) and time.monotonic() < deadline:
            time.sleep(0.05)
        self.orphans += filter(is_process_alive, ranks)
        self.kill_job()
        for repair in self.repairs:
            repair()
        self.repairs = []

    def kill_job(self) -> None:
        """Kill the launcher and the ranks of the current launch."""
        for process in filter(is_process_alive, [self.job.pid, *self.rank_pids()]):
            os.kill(process, signal.SIGKILL)
        self.job.wait()

    def send_signal(self, signum: signal.Signals, to: str, times: int = 1) -> None:
        """Signal "mpirun", one random "rank" or "all" ranks, `times` times within a second."""
        ranks = self.rank_pids()
        chosen = {"mpirun": [self.job.pid], "all": ranks, "rank": [self.rng.choice(ranks)]}[to]
        for _ in range(times):
            for process in chosen:
                if is_process_alive(process):
                    os.kill(process, signum)
            time.sleep(self.rng.uniform(0.05, 0.5) if times > 1 else 0)


def is_process_alive(process: int) -> bool:
    """Return True if a process exists and is not a zombie."""
    try:
        return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def kill_during_checkpoint(training: LocalTrial) -> None:
    """Kill one rank while a checkpoint is being written."""
    checkpoints = training.run / "checkpoints"
    training.wait_until(lambda: any(checkpoints.glob("*.tmp-*")))
    training.send_signal(signal.SIGKILL, "rank")


def signal_during_evaluation(signum: signal.Signals) -> Callable[[LocalTrial], None]:
    """Return a fault that sends a stop signal during the evaluation between two epochs."""

    def inject(training: LocalTrial) -> None:
        before = len(training.logged_values("EVALUATING"))
        training.wait_until(lambda: len(training.logged_values("EVALUATING")) > before)
        training.send_signal(signum, "rank")

    return inject


def fill_disk(training: LocalTrial, *, files: bool, seconds: float | None = None) -> None:
    """Use up the disk's bytes or inodes, for some seconds or until the job exits."""
    full = training.disk / "full"
    full.mkdir()
    with contextlib.suppress(OSError):
        for number in range(10**6):
            (full / str(number)).write_bytes(b"" if files else bytes(1 << 16))
    if seconds is None:
        training.repairs.append(lambda: shutil.rmtree(full))
    else:
        time.sleep(seconds)
        shutil.rmtree(full)


def make_read_only(training: LocalTrial) -> None:
    """Remount the run directory read-only until the job exits."""
    run = str(training.run)
    subprocess.run(["mount", "--bind", run, run], check=True)
    subprocess.run(["mount", "-o", "remount,bind,ro", run], check=True)
    training.repairs.append(lambda: subprocess.run(["umount", "--lazy", run], check=True))


def delete_folder(folder: Path) -> None:
    """Delete a directory, retrying if a process writes into it meanwhile."""
    while folder.exists():
        shutil.rmtree(folder, ignore_errors=True)


def pause_one_rank(training: LocalTrial) -> None:
    """Suspend one random rank for 3 s with SIGSTOP."""
    process = training.rng.choice(training.rank_pids())
    os.kill(process, signal.SIGSTOP)
    time.sleep(3)
    os.kill(process, signal.SIGCONT)


KILL, TERM, INT, USR1 = signal.SIGKILL, signal.SIGTERM, signal.SIGINT, signal.SIGUSR1
FAULTS: dict[str, Callable[[LocalTrial], object]] = {
    "a rank is killed": lambda t: t.send_signal(KILL, "rank"),
    "a rank is killed in a save": kill_during_checkpoint,
    "mpirun is killed": lambda t: t.send_signal(KILL, "mpirun"),
    "SIGTERM to mpirun": lambda t: t.send_signal(TERM, "mpirun"),
    "Ctrl-C twice": lambda t: t.send_signal(INT, "mpirun", 2),
    "SIGUSR1 to mpirun twice": lambda t: t.send_signal(USR1, "mpirun", 2),
    "SIGTERM to a rank twice": lambda t: t.send_signal(TERM, "rank", 2),
    "SIGTERM to all ranks twice": lambda t: t.send_signal(TERM, "all", 2),
    "SIGUSR1 in an evaluation": signal_during_evaluation(USR1),
    "SIGTERM in an evaluation": signal_during_evaluation(TERM),
    "SIGUSR1 while loading": lambda t: t.send_signal(USR1, "rank"),
    "disk full for a moment": lambda t: fill_disk(t, files=False, seconds=1),
    "disk full": lambda t: fill_disk(t, files=False),
    "no inodes left": lambda t: fill_disk(t, files=True),
    "run folder read-only": make_read_only,
    "temporary folder gone": lambda t: delete_folder(t.folder / "tmp"),
    "run folder deleted": lambda t: delete_folder(t.run),
    "checkpoints deleted": lambda t: delete_folder(t.run / "checkpoints"),
    "a rank stands still": pause_one_rank,
    "the clock jumps": lambda t: None,
}


def train_with_fault(training: LocalTrial, fault: str | None) -> dict[str, Any]:
    """Inject a fault into the first launch, then relaunch until the training is complete."""
    began_s, at, environment = time.monotonic(), training.rng.randint(5, STEPS - 20), {}
    if fault == "the clock jumps":
        environment["FAULT_CLOCK_S"] = str(training.rng.choice([-86400, 86400]))
    with training.mounted_disk():
        training.launch_job(**environment)
        if fault == "SIGUSR1 while loading":
            training.wait_until(lambda: len(training.logged_values("LOADING")) == training.ranks)
        elif fault:
            training.wait_until(lambda: int((training.logged_values("STEP") or ["0"])[-1]) >= at)
        struck = training.job.poll() is None
        if fault and struck:
            FAULTS[fault](training)
        training.wait_for_exit()
        while training.exits[-1] and len(training.exits) < MAX_LAUNCHES:
            training.launch_job()
            training.wait_for_exit()
    return {
        "fault": fault,
        "ranks": training.ranks,
        "at_step": at,
        "struck": struck,
        "exits": training.exits,
        "left": len(training.orphans),
        "seconds": round(time.monotonic() - began_s, 1),
        "digest": training.digest.read_text() if training.digest.exists() else None,
    }


def main() -> None:
    """Run the trials and add them to the results file."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--count", type=int, default=60)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--fault", choices=FAULTS, help="only this one")
    parser.add_argument("--out", type=Path, help="JSON file that the trials are added to")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the cleanup runs
    record = load_results(args.out)
    trials = record.setdefault("trials", [])
    faults = [args.fault] if args.fault else list(FAULTS)
    random.Random(args.seed).shuffle(faults)
    with tempfile.TemporaryDirectory(prefix="faults.") as name:
        folder = Path(name)
        references = [LocalTrial(folder / str(ranks), ranks, random.Random(0)) for ranks in (1, 2)]
        expected = {trial.ranks: train_with_fault(trial, None)["digest"] for trial in references}
        for number in range(len(trials), len(trials) + args.count):
            rng = random.Random(f"{args.seed} {number}")
            training = LocalTrial(folder / f"trial-{number}", rng.choice([1, 2]), rng)
            result = {"number": number} | train_with_fault(training, faults[number % len(faults)])
            digest = result.pop("digest")
            result["equal"] = digest is not None and digest == expected[training.ranks]
            if not result["equal"] or result["left"]:
                logs = sorted(training.folder.glob("start-*.txt"))
                result["said"] = [log.read_text(errors="replace")[-3000:] for log in logs]
            trials.append(result)
            print(json.dumps(result), flush=True)
            save_results(args.out, record)
    good = sum(trial["equal"] and not trial["left"] for trial in trials)
    print(f"{good} of {len(trials)} trainings ended with bitwise identical weights")


if __name__ == "__main__":
    enter_mount_namespace("benchmarks.faults.custom_loop_faults")
    main()
