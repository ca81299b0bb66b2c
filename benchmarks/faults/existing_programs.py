"""Interrupt unchanged programs that write their own checkpoints, under SLURM and OpenPBS.

    python -m benchmarks.faults.existing_programs --sources FOLDER --image IMAGE [CASE ...]

It needs root, PBS_EXEC, and the packages datasets, evaluate, hydra-core and
jsonargparse[signatures]. FOLDER holds a clone of nanoGPT, and
examples/pytorch/language-modeling/run_clm.py of Transformers 5.
The cases run side by side, each on a virtual cluster of its own.

The programs train for only a few seconds. To meet the job's real time limit, they are paused until
the stop signal arrives. A requeued job may start at once instead of after SLURM's two minutes.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from benchmarks.faults.harness.public_programs import (
    HOROVOD,
    HYDRA,
    LIGHTNING,
    NANOGPT,
    RUN_CLM,
    STEPS,
    Program,
    prepare,
)
from benchmarks.faults.harness.results_file import append_result
from tests.cluster.cluster import ROOT, Cluster, ClusterError
from tests.cluster.openpbs import UID, OpenPbs
from tests.cluster.site import job_id
from tests.cluster.slurm import ENDED, Slurm

FAULT_STEPS = (90, 170, 250)
THREE_FAULTS = ("kill", "time limit", "preemption")
TIMEOUT_S = 600


@dataclass(frozen=True)
class Case:
    """A job, and the faults that it meets at `FAULT_STEPS`."""

    program: Program
    faults: tuple[str, ...] = ("kill", "time limit")
    options: tuple[str, ...] = ()
    scheduler: str = "slurm"
    container: bool = False


CASES = {
    "run_clm-whole": Case(RUN_CLM, (), ("--time=1h",)),
    "run_clm": Case(RUN_CLM, THREE_FAULTS),
    "run_clm-torn-hang": Case(RUN_CLM, ("torn", "hang"), ("--time=1h", "--stall=80s")),
    "hydra-whole": Case(HYDRA, (), ("--time=1h",)),
    "hydra": Case(HYDRA, THREE_FAULTS),
    "horovod-whole": Case(HOROVOD, (), ("--time=1h",)),
    "horovod": Case(HOROVOD, THREE_FAULTS),
    "lightning-whole": Case(LIGHTNING, (), ("--time=1h",)),
    "lightning": Case(LIGHTNING),
    "lightning-own-requeue": Case(LIGHTNING, options=("--stop-signal=USR1",)),
    "nanogpt-whole": Case(NANOGPT, (), ("--time=1h",)),
    "nanogpt": Case(NANOGPT),
    "nanogpt-pbs": Case(NANOGPT, scheduler="pbs"),
    # In a queue with preemption, each node would first copy the image.
    "nanogpt-apptainer": Case(NANOGPT, options=("--queue=urgent",), container=True),
}


class Job:
    """Submits a case, and causes its faults from outside."""

    def __init__(self, case: Case, folder: Path, scheduler: Slurm | OpenPbs, image: Path) -> None:
        self.program, self.folder, self.scheduler = case.program, folder, scheduler
        self.deadline = time.monotonic() + TIMEOUT_S
        # A container must run its own hpctrain.
        python_path = folder if case.container else os.environ.get("PYTHONPATH", ROOT)
        argv = [
            "hpctrain", "submit", f"--scheduler={case.scheduler}", "--name=job", "--time=3m",
            f"--nodes={self.program.nodes}", f"--env=PYTHONPATH={python_path}",
            "--env=HF_HUB_OFFLINE=1", f"--env=HF_HOME={folder}/.cache", *case.options,
        ]  # fmt: skip
        if case.faults:
            argv.append(f"--checkpoints={self.program.checkpoints}")
            argv.append(f"--resume-args={self.program.resume_args}")
        if case.container:
            argv.append(f"--container={image}")
        self.id = job_id(scheduler.call(*argv, "--", *self.program.command.split(), cwd=folder))

    def log(self) -> str:
        paths = sorted(self.folder.glob("runs/job.job/*"))
        logs = [path for path in paths if path.suffix in (".log", ".OU")]
        return "".join(path.read_text(errors="replace") for path in logs)

    def attempts(self) -> list[list[int]]:
        """Return the steps that each attempt has reported."""
        parts = re.split(r"job \S+: attempt \d+, ", self.log())[1:]
        return [self.program.steps(part) for part in parts]

    def has_ended(self) -> bool:
        """Return whether the job has ended, and shorten its wait if it was requeued."""
        if isinstance(self.scheduler, OpenPbs):
            return not self.scheduler.call("qselect").strip()
        table = self.scheduler.job(self.id)
        if (table["JobState"], table["Reason"]) == ("PENDING", "BeginTime"):
            time.sleep(3)  # at first, the nodes take the job for the one that they have just ended
            with suppress(ClusterError):  # it may have started meanwhile
                self.scheduler.call("scontrol", "update", f"JobId={self.id}", "StartTime=now")
        return table["JobState"] in ENDED

    def wait(self, reached: Callable[[], bool] = lambda: False) -> bool:
        """Wait for a condition; return False if the job ends or the time is up before it holds."""
        while time.monotonic() < self.deadline and not self.has_ended():
            for _ in range(30):
                if reached():
                    return True
                time.sleep(0.1)
        return False

    def ranks(self) -> list[psutil.Process]:
        """Return the program's processes, without the launchers above them."""
        found = []
        for process in psutil.Process(self.scheduler.cluster.pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if "python" in process.name() and self.program.script in str(process.cmdline()):
                    found.append(process)
        parents = {process.ppid() for process in found}
        return [process for process in found if process.pid not in parents]

    def cause(self, fault: str, step: int) -> bool:
        """Cause a fault at a step, and return whether another attempt follows."""
        if not self.wait(lambda: max(self.program.steps(self.log()), default=0) >= step):
            return False
        ranks, attempt = self.ranks(), len(self.attempts())
        if fault == "hang":
            ranks[-1].suspend()
        elif fault in ("time limit", "preemption"):
            for rank in ranks:
                rank.suspend()
            if fault == "preemption":
                urgent = (f"--nodes={self.program.nodes}", "--exclusive", "--partition=urgent")
                self.scheduler.call("sbatch", *urgent, "--wrap=true", cwd=self.folder)
            self.wait(lambda: any(map(_was_signaled, ranks)))
            for rank in ranks:
                with suppress(psutil.NoSuchProcess):
                    rank.resume()
        else:
            ranks[-1].kill()
        if fault == "torn":
            newest = max(self.folder.glob("out/*/model.safetensors"), key=os.path.getmtime)
            os.truncate(newest, newest.stat().st_size // 2)
        return self.wait(lambda: len(self.attempts()) > attempt)

    def outcome(self) -> dict[str, Any]:
        """Return what the scheduler knows of this job and of any others."""
        if isinstance(self.scheduler, OpenPbs):
            codes = [job.get("Exit_status") for job in self.scheduler.jobs().values()]
            return {"completed": codes[-1] == 0, "jobs": len(codes), "exit_codes": codes}
        table = self.scheduler.job(self.id)
        return {
            "completed": table["JobState"] == "COMPLETED",
            "jobs": len(
                self.scheduler.call("squeue", "-h", "--states=all", "--name=job").splitlines()
            ),
            "requeues": int(table["Restarts"]),
        }


def _was_signaled(rank: psutil.Process) -> bool:
    """Return whether a paused process has a stop signal pending, or is gone."""
    try:
        status = Path(f"/proc/{rank.pid}/status").read_text()
    except OSError:
        return True
    pending = int(re.findall(r"ShdPnd:\s*(\w+)", status)[0], 16)
    return any(pending & 1 << (number - 1) for number in (signal.SIGTERM, signal.SIGUSR1))


def run_case(name: str, arguments: argparse.Namespace) -> None:
    """Run a case and record its result. Its folder is kept, with the job's log."""
    case = CASES[name]
    commit = subprocess.check_output(["git", "describe", "--always", "--dirty", "--exclude=*"])
    folder = Path(tempfile.mkdtemp(prefix=f"existing-{name}.", dir="/tmp"))
    print(f"{name} runs in {folder}", flush=True)
    prepare(case.program, arguments.sources, folder)
    packages = [Path(path) for path in os.environ.get("PYTHONPATH", "").split(":") if path]
    with ExitStack() as stack:
        cluster = Cluster.up(case.program.nodes, "none", shared=[folder, *packages], measure=False)
        stack.enter_context(cluster)
        if case.scheduler == "pbs":
            os.chown(folder, UID, UID)
            job = Job(case, folder, OpenPbs(cluster), arguments.image)
        else:
            job = Job(case, folder, stack.enter_context(Slurm(cluster)), arguments.image)
        planned = zip(case.faults, FAULT_STEPS, strict=False)
        survived = [fault for fault, step in planned if job.cause(fault, step)]
        job.wait()
        result = {"case": name, "faults": case.faults, "survived": survived, **job.outcome()}
    attempts = job.attempts()
    result["first_and_last_steps"] = [steps[:1] + steps[-1:] for steps in attempts]
    result["started_over"] = sum(1 in steps for steps in attempts) > 1
    if result["completed"] and any(STEPS in steps for steps in attempts):
        result["final_loss"] = case.program.final_loss(folder, job.log())
    append_result(arguments.record, result | {"commit": commit.decode().strip()})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=list(CASES), help=", ".join(CASES))
    parser.add_argument("--sources", type=Path, required=True, help="folder of the programs")
    parser.add_argument("--image", type=os.path.abspath, help="Apptainer image, outside /tmp")
    record = ROOT / "benchmarks/results/existing_programs.jsonl"
    parser.add_argument("--record", type=Path, default=record)
    arguments = parser.parse_args()
    for name in arguments.cases:
        if name not in CASES:
            parser.error(f"there is no case {name}; choose from {', '.join(CASES)}")
        if CASES[name].container and not arguments.image:
            parser.error(f"{name} needs --image")
    with ThreadPoolExecutor(6) as pool:  # with more, a start on two cores may outlast --stall
        list(pool.map(lambda name: run_case(name, arguments), arguments.cases))


if __name__ == "__main__":
    main()
