"""The README's training as a job: under hpctrain, under Lightning and under torchrun."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass

from benchmarks.faults.harness.readme_script import OBJECTIVE, edited_example
from benchmarks.faults.harness.trial import HERE, STALL_TIMEOUT_S, Fault, SlurmTrial, Trial
from tests.cluster.cluster import ClusterError
from tests.cluster.openpbs import OpenPbs
from tests.cluster.site import job_id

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


def _submit_example(trial: Trial, fault: Fault, scheduler: str) -> str:
    """Write the README's script, run `hpctrain submit --ddp`, and return the job's id."""
    site = trial.site
    (site.folder / "train.py").write_text(edited_example(*fault.edits))
    (site.folder / "objective.py").write_text(OBJECTIVE)
    options = (f"--nodes={trial.ranks}", f"--time={fault.minutes}m", *fault.options)
    argv = site.submit_argv(*options, "--ddp", "--", "train.py", scheduler=scheduler)
    return job_id(trial.scheduler.call(*argv, cwd=site.folder))


class ReadmeTrial(SlurmTrial):
    """The README's script, submitted to SLURM."""

    def submit(self, fault: Fault) -> None:
        self.job = _submit_example(self, fault, "slurm")

    def submit_again(self) -> str:
        script = next(self.site.folder.glob("runs/train.job/job-???.sh"))
        return self.slurm.sbatch(str(script), cwd=self.site.folder)


class PbsTrial(Trial):
    """The README's script, submitted to OpenPBS. It meets only faults inside a rank."""

    scheduler: OpenPbs

    def submit(self, fault: Fault) -> None:
        self.job = _submit_example(self, fault, "pbs")

    def wait_for_end(self) -> tuple[str, int]:
        """Use SLURM's names for the states. A follow-up job counts as a requeue."""
        with contextlib.suppress(ClusterError):
            self.scheduler.drain(STALL_TIMEOUT_S)
        jobs = list(self.scheduler.jobs().values())
        requeues = sum(job.get("run_count", 1) for job in jobs) - 1
        states = {None: "RUNNING", 0: "COMPLETED"}
        return states.get(jobs[-1].get("Exit_status"), "FAILED"), requeues


@dataclass(kw_only=True)
class BaselineTrial(SlurmTrial):
    """The README's training under Lightning or torchrun, submitted with `JOB_SCRIPT`."""

    system: str

    def submit(self, fault: Fault) -> None:
        """Submit the job; as with hpctrain, SIGUSR1 comes a sixth of the time limit early."""
        source = (HERE / f"{self.system}_train.py").read_text()
        (self.site.folder / "train.py").write_text(source)
        minutes = fault.minutes
        text = JOB_SCRIPT.format(
            ranks=self.ranks, minutes=minutes, lead_s=minutes * 10, launch=LAUNCH[self.system]
        )
        (self.site.folder / "job.sh").write_text(text)
        self.job = self.submit_again()

    def submit_again(self) -> str:
        return self.slurm.sbatch("job.sh", cwd=self.site.folder)
