"""State shared by the parts of the GPU benchmark: time budget, results and multi-rank jobs."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from benchmarks.gpu.worker import DONE

ROOT = Path(__file__).resolve().parents[2]
Tree = dict[str, Any]


@dataclass
class GpuBenchmark:
    """The time budget and the results of one run of `python -m benchmarks.gpu`."""

    out: Path
    seconds: float
    tiny: bool
    results: Tree = field(default_factory=dict)
    headlines: dict[str, float] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    """Parts that failed, and results that differ from the CPU's."""
    began_s: float = field(default_factory=time.monotonic)
    _job: subprocess.Popen[str] | None = None
    _job_ranks: int = 0

    @property
    def device(self) -> str:
        return "cpu" if self.tiny else "cuda"

    @property
    def n_gpus(self) -> int:
        return 2 if self.tiny else torch.cuda.device_count()

    @property
    def left_s(self) -> float:
        return self.seconds - (time.monotonic() - self.began_s)

    def record_result(self, name: str, value: object, text: str | None = None) -> None:
        """Print one result, and write all results so far to gpu.json."""
        self.results[name] = value
        print(f"{self.seconds - self.left_s:5.0f} s  {name:52} {text or value}", flush=True)
        (self.out / "gpu.json").write_text(json.dumps(self.results, indent=1, default=str) + "\n")

    def run_job(self, ranks: int, module: str, *arguments: str) -> Iterator[str]:
        """Run a module on `ranks` ranks, and yield rank 0's output line by line.

        The ranks stay for the next module, until `end_job`.
        """
        log = self.out / "ranks.log"
        if self._job is None or ranks != self._job_ranks:
            self.end_job()
            launch = [str(ROOT / "tools/launch"), str(ranks), "--", sys.executable]
            with log.open("a") as errors:
                self._job = subprocess.Popen(
                    [*launch, "-m", "benchmarks.gpu.worker"],
                    cwd=ROOT,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=errors,
                    text=True,
                )
            self._job_ranks = ranks
        job = self._job
        assert job.stdout is not None
        command = [module, *arguments, *(["--tiny"] if self.tiny else [])]
        print(json.dumps(command), file=job.stdin, flush=True)
        limit = threading.Timer(max(1.0, min(360.0, self.left_s)), job.terminate)
        limit.start()
        try:
            for line in job.stdout:
                if line == DONE:
                    return
                yield line
        finally:
            limit.cancel()
        stderr = log.read_text(errors="replace")[-3000:]
        raise RuntimeError(f"the ranks ended with code {job.wait()}; from {log}:\n{stderr}")

    def end_job(self) -> None:
        """End the ranks, if there are any, and so free their GPUs."""
        job, self._job = self._job, None
        if job is None:
            return
        try:
            job.communicate("\n", timeout=60.0)
        except subprocess.TimeoutExpired:
            job.terminate()
        if job.wait():
            self.failures.append(f"a job of {self._job_ranks} ranks")

    def run_json_job(self, ranks: int, module: str, *arguments: str) -> Iterator[Any]:
        """Run a module on `ranks` ranks, and return an iterator over its JSON output lines."""
        lines = self.run_job(ranks, module, *arguments)
        return (json.loads(line) for line in lines if line.startswith('["'))
