"""Jobs in a container, submitted by an ordinary user as on a real cluster.

For root, Apptainer mounts an image through the kernel. For everybody else it starts a FUSE process,
which a preemption kills, so tests as root would miss what users meet.
"""

from __future__ import annotations

import shlex
import shutil
import stat
from pathlib import Path

from tests.cluster.images.account import builder
from tests.cluster.site import Site, last_step, status
from tests.cluster.slurm import ENDED, Slurm
from tests.cluster.slurm_requeue import at_once
from tests.support.recorded import lines


def hand_to_user(site: Site) -> None:
    """Give the site's folder to the ordinary user, and let `sbatch` submit as that user.

    `hpctrain submit` itself runs as root, because the user may not be able to read this Python.
    """
    user = builder()
    for parent in site.folder.parents:  # pytest's folders are private
        if parent.name.startswith("pytest") and not parent.stat().st_mode & stat.S_IXOTH:
            parent.chmod(parent.stat().st_mode | stat.S_IXOTH)
    wrapper = site.folder / "bin" / "sbatch"
    wrapper.parent.mkdir()
    become = f"setpriv --reuid {user.pw_uid} --regid {user.pw_gid} --init-groups"
    wrapper.write_text(
        f"#!/bin/sh\ncd {shlex.quote(str(site.folder))}\n"
        f"chown -R {user.pw_uid}:{user.pw_gid} {shlex.quote(str(site.folder))}\n"
        f"exec {become} env HOME={user.pw_dir} USER={user.pw_name} "
        f'{shutil.which("sbatch")} --hold "$@"\n'
    )
    wrapper.chmod(0o755)
    # `submit` writes a private file after sbatch, so the job is held until the user owns that too.
    commands = (
        f'PATH={shlex.quote(str(wrapper.parent))}:$PATH "$@"',
        f"chown -R {user.pw_uid}:{user.pw_gid} {shlex.quote(str(site.folder))}",
        f"squeue -h -t PENDING -u {user.pw_name} -o %i | xargs -r scontrol release",
    )
    site.prefix = ["sh", "-c", " && ".join(commands), "sh"]
    # Images are unpacked in memory: all virtual nodes share one slow disk.
    site.environment = {"PYTHONPATH": str(site.folder), "TMPDIR": "/dev/shm"}


def preempt(slurm: Slurm, site: Site, job: str, run: Path) -> int:
    """Preempt a job, check that it saved its last step, and let it start again; that step."""
    before = last_step(run)
    urgent = slurm.sbatch(
        "-N4", "--exclusive", "--partition=urgent", "--wrap=true", cwd=site.folder
    )
    slurm.until(job, lambda table: table["Restarts"] != "0", "requeued")
    assert slurm.wait(urgent)["JobState"] == "COMPLETED"
    stopped, log = status(run), site.log(f"runs/{run.name}", job)
    assert (stopped["state"], stopped["exit_code"]) == ("stopped", 75), log
    saved = max(run.glob("checkpoints/step-*"))
    assert before <= last_step(run) <= stopped["step"] == int(saved.name[5:]), log
    at_once(slurm, job)
    return stopped["step"]


def finish(slurm: Slurm, site: Site, job: str, run: Path, timeout_s: float = 300) -> str:
    """Wait until a job that was preempted once is complete; its log."""
    table = slurm.until(
        job, lambda now: now["JobState"] in ENDED or now["Restarts"] == "2", "ended", timeout_s
    )
    if table["JobState"] not in ENDED:
        at_once(slurm, job)  # from 24.05 on SLURM starts such a job once more
    table, log = slurm.wait(job), site.log(f"runs/{run.name}", job)
    assert table["JobState"] == "COMPLETED", log
    assert status(run)["state"] == "complete"
    steps = [line["step"] for line in lines(run)]
    assert steps == sorted(set(steps)), "a step was taken twice"
    return log
