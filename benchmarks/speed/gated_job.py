"""Lets several training jobs take turns: while one computes, the others are frozen."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from pathlib import Path


class GatedJob:
    """A launched training job whose ranks pause after each block until they are released."""

    def __init__(self, name: str, command: list[str], folder: Path, ranks: int) -> None:
        self.name, self._ranks, self._folder = name, ranks, folder
        for rank in range(ranks):
            for end in ("in", "out"):
                os.mkfifo(folder / f"{name}.{rank}.{end}")
        self._log = open(folder / f"{name}.log", "w")  # noqa: SIM115 - closed by finish
        self._process = subprocess.Popen(
            command, stdout=self._log, stderr=subprocess.STDOUT, start_new_session=True
        )
        self._reports: list[dict[str, float]] = []

    def wait_for_reports(self) -> list[dict[str, float]]:
        """Wait until every rank has paused, and return their timing reports."""
        reports = []
        for rank in range(self._ranks):
            with open(self._folder / f"{self.name}.{rank}.out") as pipe:
                line = pipe.readline()
            if not line:
                raise RuntimeError((self._folder / f"{self.name}.log").read_text()[-4000:])
            reports.append(json.loads(line))
        self._reports = reports
        return reports

    def release(self, command: str = "go") -> None:
        """Send every paused rank a command: "go" runs the next block, "end" exits."""
        for rank in range(self._ranks):
            with open(self._folder / f"{self.name}.{rank}.in", "w") as pipe:
                pipe.write(command + "\n")

    def freeze(self) -> None:
        self._signal(signal.SIGSTOP)

    def thaw(self) -> None:
        self._signal(signal.SIGCONT)

    def terminate(self) -> None:
        """Tell the paused ranks to exit, and kill the job if they do not."""
        self.thaw()
        self.release("end")
        try:
            self._process.wait(20)
        except subprocess.TimeoutExpired:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
        self._log.close()

    def _signal(self, number: int) -> None:
        for report in self._reports:
            os.kill(int(report["pid"]), number)


def time_block(job: GatedJob) -> float:
    """Run one block of a job, and return the slowest rank's seconds."""
    job.thaw()
    job.release()
    seconds = max(report["block_s"] for report in job.wait_for_reports())
    job.freeze()
    return seconds
