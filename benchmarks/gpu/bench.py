"""State shared by the parts of the GPU benchmark: time budget, results and multi-rank jobs."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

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
        """Launch a module on `ranks` ranks, and yield rank 0's output line by line."""
        command = ["-m", module, *arguments, *(["--tiny"] if self.tiny else [])]
        argv = [str(ROOT / "tools/launch"), str(ranks), "--", sys.executable, "-Wignore", *command]
        with tempfile.TemporaryFile("w+") as errors:
            job = subprocess.Popen(argv, cwd=ROOT, stdout=subprocess.PIPE, stderr=errors, text=True)
            limit = threading.Timer(max(1.0, min(360.0, self.left_s)), job.terminate)
            limit.start()
            assert job.stdout is not None
            yield from job.stdout
            code = job.wait()
            limit.cancel()
            errors.seek(0)
            stderr = errors.read()[-4000:]
        if code != 0:
            raise RuntimeError(f"the ranks ended with code {code}: {stderr}")

    def run_json_job(self, ranks: int, module: str, *arguments: str) -> Iterator[Any]:
        """Launch a module on `ranks` ranks, and return an iterator over its JSON output lines."""
        return map(json.loads, self.run_job(ranks, module, *arguments))
