"""Runs the parts of the GPU benchmark in MPI jobs, and reports their results as they come."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from queue import Empty, SimpleQueue

from benchmarks.gpu.bench import ALL_GPUS, MESSAGE_PREFIX, ROOT, Options, Part, Tree

LAUNCH = [str(ROOT / "tools/launch")]
WORKER = [sys.executable, "-m", "benchmarks.gpu.worker"]
LONGEST_SHARE = 2 / 3
"""A part counts as hung after this share of the time limit, which leaves time for the others."""
STACK_DUMP_S = 5.0
"""So long before a hung job is ended, its ranks write their stacks to the log."""
EXIT_S = 30.0
SHARED_CORES = {"OMP_NUM_THREADS": "1", "OMPI_MCA_mpi_yield_when_idle": "1"}
"""The environment of jobs that run beside others."""


class Report:
    """Prints each result, and appends it to gpu.jsonl in a folder. Any thread may add one."""

    def __init__(self, out: Path) -> None:
        out.mkdir(parents=True, exist_ok=True)
        self.out = out
        self.results: Tree = {}
        self.failures: list[str] = []
        self.left_out: list[str] = []
        self._began_s = time.monotonic()
        self._lock = threading.Lock()

    def add(self, name: str, value: object, text: str, *, good: bool = True) -> None:
        line = json.dumps({"name": name, "good": good, "text": text, "value": value}, default=str)
        with self._lock, (self.out / "gpu.jsonl").open("a") as file:
            print(line, file=file)
            print(f"{time.monotonic() - self._began_s:4.0f} s  {name:30} {text}", flush=True)
            if value is not None:
                self.results[name] = value
            if not good:
                self.failures.append(name)

    def leave_out(self, name: str, reason: str) -> None:
        self.left_out.append(name)
        self.add(name, None, f"left out: {reason}")


class Job:
    """The ranks of `worker.py`, which run one part after another."""

    def __init__(self, ranks: int, log: Path, environment: Mapping[str, str]) -> None:
        self.ranks = ranks
        self._log = log.open("a", buffering=1)
        self._process = subprocess.Popen(
            [*LAUNCH, str(ranks), "--", *WORKER],
            cwd=ROOT,
            env={**environment, **os.environ},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
            errors="replace",
        )

    def run(self, name: str, options: Options, report: Report, limit_s: float) -> bool:
        """Run a part, report its results or its failure, and return whether the ranks live on."""
        print(f"\n==== {name}", file=self._log)
        timer = threading.Timer(limit_s, self._process.terminate)
        timer.start()
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            dump_s = max(limit_s - STACK_DUMP_S, 1.0)
            request = {"name": name, "options": asdict(options), "folder": folder}
            self._send(json.dumps(request | {"dump_at": time.time() + dump_s}))
            error = self._read_results(report)
        if timer.finished.is_set():
            error = f"it has not ended within {limit_s:.0f} s"
        timer.cancel()
        if error:
            report.add(name, None, f"FAILED, see {self._log.name}: {error}", good=False)
        return not error

    def end(self) -> int:
        """End the ranks, which frees their GPU, and return their exit code."""
        self._send("")
        try:
            self._process.communicate(timeout=EXIT_S)
        except subprocess.TimeoutExpired:
            self._process.terminate()
        self._log.close()
        return self._process.wait()

    def _send(self, line: str) -> None:
        with suppress(BrokenPipeError):  # the reader finds out that the job has ended
            print(line, file=self._process.stdin, flush=True)

    def _read_results(self, report: Report) -> str:
        """Report the results of the running part until it ends, and return its error or ""."""
        assert self._process.stdout is not None
        for line in self._process.stdout:
            if not line.startswith(MESSAGE_PREFIX):
                self._log.write(line)
                continue
            message = json.loads(line.removeprefix(MESSAGE_PREFIX))
            kind = message.pop("kind")
            if kind != "result":
                return str(message["error"])
            report.add(**message)
        return f"the ranks ended with code {self._process.wait()}"


def run_parts(
    parts: Mapping[str, Part], options: Options, report: Report, seconds: float, jobs: int
) -> None:
    """Run the parts within a time limit, in this many jobs at a time."""
    deadline = time.monotonic() + seconds
    environment = SHARED_CORES if jobs > 1 else {}
    waiting: SimpleQueue[str] = SimpleQueue()
    for name in parts:
        waiting.put(name)

    def take_part() -> str:
        """Return the name of the next part that can run, or "" if there is none."""
        with suppress(Empty):
            while name := waiting.get_nowait():
                part = parts[name]
                left_s = max(deadline - time.monotonic(), 0.0)
                if part.ranks == ALL_GPUS and options.n_gpus < 2:
                    report.leave_out(name, "it times the communication between several GPUs")
                elif left_s < part.needs_s:
                    report.leave_out(name, f"it needs {part.needs_s:.0f} s, {left_s:.0f} are left")
                else:
                    return name
        return ""

    def end(job: Job | None) -> None:
        if job and (code := job.end()):
            report.add(f"{job.ranks} ranks", None, f"FAILED to exit: code {code}", good=False)

    def run_one_after_another(number: int) -> None:
        job = None
        while name := take_part():
            ranks = parts[name].ranks or options.n_gpus
            if job is None or job.ranks != ranks:
                end(job)
                job = Job(ranks, report.out / f"ranks-{number}.log", environment)
            limit_s = min(deadline - time.monotonic(), LONGEST_SHARE * seconds)
            if not job.run(name, options, report, limit_s):
                job.end()
                job = None
        end(job)

    with ThreadPoolExecutor(jobs) as pool:
        list(pool.map(run_one_after_another, range(jobs)))
