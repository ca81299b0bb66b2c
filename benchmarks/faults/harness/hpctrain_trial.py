"""A fault trial that runs `hpctrain submit` with a configuration or a custom training loop."""

from __future__ import annotations

import contextlib
import re
from dataclasses import dataclass
from pathlib import Path

from benchmarks.faults.harness.trial import Trial
from tests.cluster.site import status

ROOT = Path(__file__).resolve().parents[3]
STEPS = 100
"""Steps of a configured run; the custom training loop makes 52, each twice as long."""
SCRIPT = "a script of one's own"
TRAININGS = {
    "dense": (),
    "top-k": ('--set=exchange.kind="topk"',),
    "leaders": ('--set=exchange.kind="none"', '--set=sync=[{kind="leader", every=4, pull=0.5}]'),
    SCRIPT: (),
}


@dataclass
class HpctrainTrial(Trial):
    """A fault trial of one of the hpctrain setups in `TRAININGS`."""

    training: str = "dense"

    def kill_ranks(self) -> None:
        command = "train.py" if self.training == SCRIPT else "hpctrain train"
        self.cluster.on(self.choose_node(), ["pkill", "-KILL", "-f", command])

    @property
    def run(self) -> Path:
        return self.site.folder / "runs" / "job"

    def submit(self, step_s: float, time_limit: str) -> None:
        """Submit the run on all four nodes, with steps that take at least `step_s`."""
        options = ["--nodes=4", "--ranks-per-node=1", f"--time={time_limit}", "--name=job"]
        if self.training == SCRIPT:
            source = (ROOT / "docs/examples/own/image.py").read_text()
            step = "        optimizer.step()\n"
            source = source.replace("track(", "track(every=1, ")
            source = source.replace(step, f"{step}        time.sleep({2 * step_s})\n")
            (self.site.folder / "train.py").write_text(f"import time\n{source}")
            self.job = self.site.submit(*options, "--", "python", "train.py")
        else:
            config = self.site.config(STEPS, step_s)
            self.job = self.site.submit(config, *TRAININGS[self.training], *options)

    def submit_again(self) -> str:
        script = next((self.site.folder / "runs" / "job.job").glob("*.sh"))
        return self.slurm.sbatch(str(script), cwd=self.site.folder)

    def last_step(self) -> int:
        with contextlib.suppress(FileNotFoundError, ValueError):
            return int(status(self.run)["step"])
        return 0

    def is_complete(self) -> bool:
        with contextlib.suppress(FileNotFoundError):
            return bool(status(self.run)["state"] == "complete")
        return False

    def weights(self) -> bytes:
        """Return the trained model's file content, which no fault may change."""
        if self.training != SCRIPT:
            return (self.run / "model.safetensors").read_bytes()
        last = max((self.run / "checkpoints").glob("step-*"))
        return (last / "replicated.safetensors").read_bytes()

    def resume_steps(self) -> list[int]:
        """Return the step from which each attempt resumed."""
        attempts = re.split(r"^job \d+: attempt \d+, ", self.read_logs(), flags=re.MULTILINE)[1:]
        pattern = re.compile(r"(?:continues|resumes|attempt \d+) after step (\d+)")
        matches = map(pattern.search, attempts)
        return [int(match[1]) if match else 0 for match in matches]

    def read_logs(self) -> str:
        logs = sorted((self.site.folder / "runs" / "job.job").glob("*.log"))
        return "\n".join(f"== {log.name}\n{log.read_text()}" for log in logs)
