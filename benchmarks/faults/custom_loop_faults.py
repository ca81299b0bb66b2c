"""Trainings with a loop of one's own, and a fault in each: do all end with the same bits?

    python -m benchmarks.faults.custom_loop_faults [--count 60] [--seed 0] [--fault NAME] [--out FILE.json]

Each is `faults/own_script.py` on 1 or 2 ranks, on a small disk of its own (root: a tmpfs that ends
with this process). At a random step one of 20 faults happens, each equally often. Then the same
command is started again until the training is complete, and its weights are compared bit by bit
with those of one that nothing happened to. Results are added to those in FILE.json.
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

from benchmarks.machine import describe_machine

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = ROOT / "benchmarks" / "faults" / "harness" / "custom_loop_train.py"
DISK = "size=32m,nr_inodes=4000"
STEPS = 120
HANGS_S = 300.0
STARTS = 6
"""More starts than that are a failure."""


class Training:
    """One run folder on a disk of its own, and the job that trains in it."""

    def __init__(self, folder: Path, ranks: int, chance: random.Random) -> None:
        self.folder, self.ranks, self.chance = folder, ranks, chance
        self.disk = folder / "disk"
        self.run, self.digest = self.disk / "run", folder / "digest"
        self.repairs: list[Callable[[], object]] = []
        """What is done before the next start."""
        self.left: list[int] = []
        """Processes that lived on after their job."""
        self.exits: list[int] = []

    @contextlib.contextmanager
    def on_disk(self) -> Iterator[None]:
        """With its disk, which is gone afterwards."""
        self.disk.mkdir(parents=True)
        subprocess.run(["mount", "-t", "tmpfs", "-o", DISK, "tmpfs", str(self.disk)], check=True)
        try:
            yield
        finally:
            self.end()
            subprocess.run(["umount", "--recursive", "--lazy", str(self.disk)], check=True)

    def start(self, **environment: str) -> None:
        """As a person would."""
        (self.folder / "tmp").mkdir(exist_ok=True)
        self.log = self.folder / f"start-{len(self.exits)}.txt"
        run = [sys.executable, "-m", "hpctrain", "run", "--out", str(self.run), "--"]
        with self.log.open("w") as log:
            self.job = subprocess.Popen(
                [str(ROOT / "tools" / "launch"), str(self.ranks), "--"]
                + [*run, sys.executable, str(SCRIPT), str(self.digest)],
                cwd=self.folder,
                env=os.environ
                | {"OMP_NUM_THREADS": "1", "TMPDIR": str(self.folder / "tmp")}
                | {"PYTHONPATH": str(ROOT)}
                | environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def said(self, word: str) -> list[str]:
        """What stands behind this word in the lines of the present start."""
        lines = self.log.read_text(errors="replace").splitlines()
        return [line.split()[-1] for line in lines if line.startswith(word)]

    def wait_until(self, happened: Callable[[], object]) -> None:
        """Or until the job is over."""
        until = time.monotonic() + HANGS_S
        while not happened() and self.job.poll() is None and time.monotonic() < until:
            time.sleep(0.002)

    def finish(self) -> None:
        """Wait for the job's end; what is left of it after 15 s is noted and killed."""
        try:
            self.exits.append(self.job.wait(HANGS_S))
        except subprocess.TimeoutExpired:
            self.exits.append(-1000)
        ranks = [int(one) for one in self.said("LOADING")]
        until = time.monotonic() + 15
        while any(map(runs, ranks)) and time.monotonic() < until:
            time.sleep(0.05)
        self.left += filter(runs, ranks)
        self.end()
        for repair in self.repairs:
            repair()
        self.repairs = []

    def end(self) -> None:
        """Kill what is there of the present start."""
        for process in filter(runs, [self.job.pid, *map(int, self.said("LOADING"))]):
            os.kill(process, signal.SIGKILL)
        self.job.wait()

    def send(self, asked: signal.Signals, to: str, times: int = 1) -> None:
        """To "mpirun", to a "rank", or to "all" ranks; several times within a second."""
        ranks = [int(one) for one in self.said("LOADING")]
        chosen = {"mpirun": [self.job.pid], "all": ranks, "rank": [self.chance.choice(ranks)]}[to]
        for _ in range(times):
            for process in chosen:
                if runs(process):
                    os.kill(process, asked)
            time.sleep(self.chance.uniform(0.05, 0.5) if times > 1 else 0)


def runs(process: int) -> bool:
    """Whether it is there, and not only waits for its parent to ask how it ended."""
    try:
        return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def kill_in_a_save(training: Training) -> None:
    """While a checkpoint is being written."""
    checkpoints = training.run / "checkpoints"
    training.wait_until(lambda: any(checkpoints.glob("*.tmp-*")))
    training.send(signal.SIGKILL, "rank")


def in_an_evaluation(asked: signal.Signals) -> Callable[[Training], None]:
    """A request to stop between two epochs."""

    def happens(training: Training) -> None:
        before = len(training.said("EVALUATING"))
        training.wait_until(lambda: len(training.said("EVALUATING")) > before)
        training.send(asked, "rank")

    return happens


def fill(training: Training, *, files: bool, seconds: float | None = None) -> None:
    """No byte or no name is left on the disk, for some seconds or until the job's end."""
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


def make_read_only(training: Training) -> None:
    """The run folder, until the job's end."""
    run = str(training.run)
    subprocess.run(["mount", "--bind", run, run], check=True)
    subprocess.run(["mount", "-o", "remount,bind,ro", run], check=True)
    training.repairs.append(lambda: subprocess.run(["umount", "--lazy", run], check=True))


def delete(folder: Path) -> None:
    """Also where somebody writes into it meanwhile."""
    while folder.exists():
        shutil.rmtree(folder, ignore_errors=True)


def stand_still(training: Training) -> None:
    """One rank, for 3 s."""
    process = int(training.chance.choice(training.said("LOADING")))
    os.kill(process, signal.SIGSTOP)
    time.sleep(3)
    os.kill(process, signal.SIGCONT)


KILL, TERM, INT, USR1 = signal.SIGKILL, signal.SIGTERM, signal.SIGINT, signal.SIGUSR1
FAULTS: dict[str, Callable[[Training], object]] = {
    "a rank is killed": lambda one: one.send(KILL, "rank"),
    "a rank is killed in a save": kill_in_a_save,
    "mpirun is killed": lambda one: one.send(KILL, "mpirun"),
    "SIGTERM to mpirun": lambda one: one.send(TERM, "mpirun"),
    "Ctrl-C twice": lambda one: one.send(INT, "mpirun", 2),
    "SIGUSR1 to mpirun twice": lambda one: one.send(USR1, "mpirun", 2),
    "SIGTERM to a rank twice": lambda one: one.send(TERM, "rank", 2),
    "SIGTERM to all ranks twice": lambda one: one.send(TERM, "all", 2),
    "SIGUSR1 in an evaluation": in_an_evaluation(USR1),
    "SIGTERM in an evaluation": in_an_evaluation(TERM),
    "SIGUSR1 while loading": lambda one: one.send(USR1, "rank"),
    "disk full for a moment": lambda one: fill(one, files=False, seconds=1),
    "disk full": lambda one: fill(one, files=False),
    "no inodes left": lambda one: fill(one, files=True),
    "run folder read-only": make_read_only,
    "temporary folder gone": lambda one: delete(one.folder / "tmp"),
    "run folder deleted": lambda one: delete(one.run),
    "checkpoints deleted": lambda one: delete(one.run / "checkpoints"),
    "a rank stands still": stand_still,
    "the clock jumps": lambda one: None,
}


def trained(training: Training, fault: str | None) -> dict[str, Any]:
    """Start it until it is complete; the fault happens to the first start."""
    began_s, at, environment = time.monotonic(), training.chance.randint(5, STEPS - 20), {}
    if fault == "the clock jumps":
        environment["FAULT_CLOCK_S"] = str(training.chance.choice([-86400, 86400]))
    with training.on_disk():
        training.start(**environment)
        if fault == "SIGUSR1 while loading":
            training.wait_until(lambda: len(training.said("LOADING")) == training.ranks)
        elif fault:
            training.wait_until(lambda: int((training.said("STEP") or ["0"])[-1]) >= at)
        struck = training.job.poll() is None
        if fault and struck:
            FAULTS[fault](training)
        training.finish()
        while training.exits[-1] and len(training.exits) < STARTS:
            training.start()
            training.finish()
    return {
        "fault": fault,
        "ranks": training.ranks,
        "at_step": at,
        "struck": struck,
        "exits": training.exits,
        "left": len(training.left),
        "seconds": round(time.monotonic() - began_s, 1),
        "digest": training.digest.read_text() if training.digest.exists() else None,
    }


def main() -> None:
    """Run the trials and add them to the record."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--count", type=int, default=60)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--fault", choices=FAULTS, help="only this one")
    parser.add_argument("--out", type=Path, help="JSON file that the trials are added to")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # by which all is tidied up
    record = json.loads(args.out.read_text()) if args.out and args.out.exists() else {}
    trials = record.setdefault("trials", [])
    faults = [args.fault] if args.fault else list(FAULTS)
    random.Random(args.seed).shuffle(faults)
    with tempfile.TemporaryDirectory(prefix="faults.") as name:
        folder = Path(name)
        expected = {
            ranks: trained(Training(folder / str(ranks), ranks, random.Random(0)), None)["digest"]
            for ranks in (1, 2)
        }
        for number in range(len(trials), len(trials) + args.count):
            chance = random.Random(f"{args.seed} {number}")
            training = Training(folder / f"trial-{number}", chance.choice([1, 2]), chance)
            result = {"number": number} | trained(training, faults[number % len(faults)])
            digest = result.pop("digest")
            result["equal"] = digest is not None and digest == expected[training.ranks]
            if not result["equal"] or result["left"]:
                logs = sorted(training.folder.glob("start-*.txt"))
                result["said"] = [log.read_text(errors="replace")[-3000:] for log in logs]
            trials.append(result)
            print(json.dumps(result), flush=True)
            if args.out:
                record["machine"] = describe_machine()
                args.out.write_text(json.dumps(record, indent=1) + "\n")
    good = sum(one["equal"] and not one["left"] for one in trials)
    print(f"{good} of {len(trials)} trainings ended with the same bits")


if __name__ == "__main__":
    if "HPCTRAIN_OWN_MOUNTS" not in os.environ:  # whatever is mounted here ends with this process
        os.environ["HPCTRAIN_OWN_MOUNTS"] = "1"
        words = ["unshare", "--mount", sys.executable, "-m", "benchmarks.faults.custom_loop_faults"]
        os.execvp("unshare", [*words, *sys.argv[1:]])
    main()
