"""The README's training as a SLURM job: under hpctrain, under Lightning and under torchrun."""

from __future__ import annotations

import abc
import json
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.faults.harness.trial import Trial

HERE = Path(__file__).parent
EXAMPLE = HERE.parents[2] / "docs/examples/ddp.py"
CHECKPOINT_S = 5
"""The checkpoint interval of all three systems."""

Edit = tuple[str, str]
EDITS: tuple[Edit, ...] = (
    ("import hpctrain\n", "import hpctrain\nimport probe\n"),
    ("scheduler=scheduler", "scheduler=scheduler, every=probe.CHECKPOINT_S"),
    ("track.record(loss=loss)\n", "track.record(loss=loss)\n        probe.step(scheduler)\n"),
    ("distributed.destroy_process", "probe.finish(net)\ndistributed.destroy_process"),
)
"""The replacements that every trial makes in the README's script."""
LOADER_WORKER: Edit = ("batch_size=32", "batch_size=32, num_workers=1, persistent_workers=True")
LARGE_CHECKPOINT: Edit = ("loader=loader", 'loader=loader, ballast={"x": torch.zeros(10**7)}')

JOB_SCRIPT = """#!/bin/bash
#SBATCH --nodes={ranks} --ntasks-per-node=1 --time={minutes}
#SBATCH --requeue --signal=SIGUSR1@{lead_s}
#SBATCH --output=job-%j.log --open-mode=append
export GLOO_SOCKET_IFNAME=eth0 OMP_NUM_THREADS=1
# This cluster's default is PMIx, whose leftover socket would block the job on a rebooted node.
export SLURM_MPI_TYPE=none
echo "attempt $((${{SLURM_RESTART_COUNT:-0}} + 1)), $(date)"
{launch}
# Neither project's guide has this line. It requeues after any early end, up to 20 attempts.
[ -e finished ] || [ "${{SLURM_RESTART_COUNT:-0}}" -ge 19 ] || scontrol requeue "$SLURM_JOB_ID"
"""
LAUNCH = {
    "lightning": "srun python train.py",
    # Without the variable, restarted ranks connect to the addresses of the previous start.
    "torchrun": """export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1
head=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
srun torchrun --nnodes="$SLURM_NNODES" --nproc-per-node=1 --max-restarts=3 \\
    --signals-to-handle=SIGTERM,SIGUSR1 --rdzv-id="$SLURM_JOB_ID" --rdzv-backend=c10d \\
    --rdzv-endpoint="$head:$((29500 + SLURM_JOB_ID))" train.py""",
}


def edited_example(*extra: Edit) -> str:
    """Return the README's script with `EDITS` and further replacements applied.

    Raises:
        ValueError: the text to replace does not occur exactly once.
    """
    script = EXAMPLE.read_text()
    for old, new in (*EDITS, *extra):
        if script.count(old) != 1:
            raise ValueError(f"{EXAMPLE.name} has {old!r} {script.count(old)} times, not once")
        script = script.replace(old, new)
    return script


@dataclass(kw_only=True)
class ScriptTrial(Trial):
    """A fault trial of a script with one rank per node, observed only through `probe.py`."""

    ranks: int
    observed: Path
    """The folder that the probe writes to."""

    @abc.abstractmethod
    def script_source(self) -> str:
        """Return the source code of the training script."""

    def prepare(self, duration_s: float) -> None:
        """Write the script and its probe, which stretches the training to at least `duration_s`."""
        folder = self.site.folder
        (folder / "train.py").write_text(self.script_source())
        shutil.copy(HERE / "probe.py", folder)
        settings = {"duration_s": duration_s, "checkpoint_s": CHECKPOINT_S}
        (folder / "probe.json").write_text(json.dumps(settings | {"folder": str(self.observed)}))

    def step_reports(self, rank: int = 0) -> list[dict[str, Any]]:
        """Return the probe's report of each step that a rank has made, in all attempts."""
        path = self.observed / f"rank-{rank}.jsonl"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [json.loads(line) for line in lines]

    def last_step(self) -> int:
        reports = self.step_reports()
        return reports[-1]["step"] if reports else 0

    def progress(self) -> float:
        """Return the fraction of the training that is done."""
        reports = self.step_reports()
        return reports[-1]["step"] / reports[-1]["steps"] if reports else 0.0

    def is_complete(self) -> bool:
        return (self.observed / "weights.json").exists()

    def weights(self) -> list[float]:
        """Return all parameters of the trained model as one flat list."""
        return json.loads((self.observed / "weights.json").read_text())

    def choose_node(self) -> str:
        """Return the node of rank 1, so that a fault hits every system in the same place."""
        return self.step_reports(1)[-1]["node"]

    def kill_ranks(self) -> None:
        self.signal("KILL", rank=1)

    def signal(self, name: str, rank: int, *, worker: bool = False) -> None:
        """Send a signal to a rank, or to its DataLoader worker."""
        report = self.step_reports(rank)[-1]
        pid = report["workers"][0] if worker else report["pid"]
        self.cluster.on(report["node"], ["sh", "-c", f"kill -{name} {pid}"])

    def read_logs(self) -> str:
        folder = self.site.folder
        logs = sorted([*folder.glob("job-*.log"), *folder.glob("runs/train.job/*.log")])
        return "\n".join(f"== {log.name}\n{log.read_text(errors='replace')}" for log in logs)


@dataclass(kw_only=True)
class ReadmeTrial(ScriptTrial):
    """The README's script, submitted with `hpctrain submit --ddp`."""

    options: tuple[str, ...] = ()
    edits: tuple[Edit, ...] = ()

    def script_source(self) -> str:
        return edited_example(*self.edits)

    def submit(self, duration_s: float, minutes: int) -> None:
        """Submit a training of at least `duration_s`, with a time limit of `minutes`."""
        self.prepare(duration_s)
        options = (f"--nodes={self.ranks}", f"--time={minutes}m", *self.options)
        self.job = self.site.submit(*options, "--ddp", "--", "train.py")

    def submit_again(self) -> str:
        script = next(self.site.folder.glob("runs/train.job/*.sh"))
        return self.slurm.sbatch(str(script), cwd=self.site.folder)


@dataclass(kw_only=True)
class BaselineTrial(ScriptTrial):
    """The README's training under Lightning or torchrun, submitted with `JOB_SCRIPT`."""

    system: str

    def script_source(self) -> str:
        return (HERE / f"{self.system}_train.py").read_text()

    def submit(self, duration_s: float, minutes: int) -> None:
        """Submit the job; as with hpctrain, SIGUSR1 comes a sixth of the time limit early."""
        self.prepare(duration_s)
        text = JOB_SCRIPT.format(
            ranks=self.ranks, minutes=minutes, lead_s=minutes * 10, launch=LAUNCH[self.system]
        )
        (self.site.folder / "job.sh").write_text(text)
        self.job = self.submit_again()

    def submit_again(self) -> str:
        return self.slurm.sbatch("job.sh", cwd=self.site.folder)
