"""Keeping a script for the scheduler. What is submitted is always a file that stays.

Nothing that is there is ever overwritten: a script that differs from the newest one in the job's
folder becomes the next number.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from hpctrain.errors import WriteError
from hpctrain.launch import pbs_script, slurm_script
from hpctrain.launch.container_image import check_family
from hpctrain.launch.job_spec import Job
from hpctrain.launch.site_profile import Site
from hpctrain.runs.checkpoint.atomic_io import OWNER_ONLY
from hpctrain.runs.node_hours import used
from hpctrain.runs.schedulers.registry import SCHEDULERS
from hpctrain.units import node_hours_text, node_seconds, time_text

_RENDER: dict[str, Callable[[Job, Site], str]] = {
    "slurm": slurm_script.render,
    "pbs": pbs_script.render,
}


def render(job: Job, site: Site) -> str:
    """The job script for the site's scheduler. Local, pure.

    Raises:
        UsageError: the job asks for what this scheduler has no word for.
    """
    return _RENDER[site.scheduler](job, site)


def kept_path(folder: str, name: str, number: int) -> str:
    """Path of the file of that number in a job's folder: job.sh as job-001.sh. Local, pure."""
    stem, _, ending = name.partition(".")
    return f"{folder}/{stem}-{number:03}.{ending}"


def keep(folder: str, name: str, text_for: Callable[[str], str], *, private: bool = False) -> Path:
    """Write a numbered file, unless the newest one there is the same; its path. Local.

    Args:
        folder: Of the job's own files; made if need be.
        name: Without a number, such as job.sh.
        text_for: Its text, given the path under which it is kept.
        private: Nobody else may read it: it may hold passwords.

    Raises:
        WriteError: the folder cannot be written.
    """
    try:
        Path(folder).mkdir(parents=True, exist_ok=True)
        pattern = kept_path(folder, name, 0).rpartition("/")[2].replace("000", "*")
        names = (path.stem.partition("-")[2] for path in Path(folder).glob(pattern))
        newest = max((int(name) for name in names if name.isdigit()), default=0)
        path = Path(kept_path(folder, name, newest))
        if newest and _text_of(path) == text_for(str(path)).encode():
            if private:
                with suppress(PermissionError):  # a colleague's own
                    path.chmod(OWNER_ONLY)
            return path
        path = Path(kept_path(folder, name, newest + 1))
        mode = OWNER_ONLY if private else 0o666
        number = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with open(number, "w", encoding="utf-8", newline="\n") as file:
            file.write(text_for(str(path)))
        return path
    except OSError as error:
        raise WriteError(
            f"cannot write {error.filename or folder}: {error.strerror}. Free space, correct the "
            "permissions, or submit from another folder"
        ) from None


def _text_of(path: Path) -> bytes | None:
    """None where it is a colleague's, who may have put passwords into it."""
    try:
        return path.read_bytes()
    except PermissionError:
        return None


def keep_job(job: Job, site: Site) -> Path:
    """Write a job's configuration, as it is now, and its script; the script's path. Local.

    Raises:
        WriteError: the folder cannot be written.
    """
    if job.tables:
        job = replace(job, config=str(keep(job.folder, "config.toml", lambda _: job.tables)))
    private = bool(job.environment or job.words)
    return keep(
        job.folder,
        "job.sh",
        lambda path: render(replace(job, script=path), site),
        private=private,
    )


def same_name(job: Job, site: Site) -> str | None:
    """A remark where a job of this name is in the queue, as after submitting twice. Local."""
    scheduler = SCHEDULERS[site.scheduler]
    cluster = scheduler.cluster("\n".join([*site.directives, *job.directives]))
    queued = scheduler.queued(name=job.name, cluster=cluster)
    return queued and (
        f"a job called {job.name} was in the queue already: {queued}. If it trains {job.out} too, "
        "one of the two will and the other ends by itself"
    )


def budget_left(job: Job) -> str | None:
    """What is left of the budget of the job's runs, as a remark; None where they have none. Local.

    Raises:
        NewerFormat: a newer hpctrain wrote in a run folder.
    """
    if not job.budgets:
        return None
    whole_s = sum(map(node_seconds, job.budgets.values()))
    used_s = sum(used(Path(folder)) for folder in job.budgets)
    left_s, nodes = max(whole_s - used_s, 0.0), job.nodes + job.spare
    whose = f"{len(job.budgets)} runs" if len(job.budgets) > 1 else next(iter(job.budgets))
    return (
        f"{whose}: {node_hours_text(used_s)} are used and {node_hours_text(left_s)} left, "
        f"{time_text(left_s / nodes)} on {nodes} node{'s' if nodes > 1 else ''}"
    )


def few_cores(job: Job) -> str | None:
    """A remark where a rank has a GPU and only the one core that nobody asked to change. Local."""
    if not job.gpus_per_node or job.cpus_per_rank > 1:
        return None
    return (
        "each rank gets one core beside its GPU, which has to read the data too; "
        "--cpus-per-rank 8 asks for more"
    )


def check_image(job: Job, site: Site) -> str | None:
    """Refuse an image whose MPI is not the site's, where it can be looked at from here. Local.

    Returns:
        A remark: the image does not say, or it could not be looked at. None if it fits.

    Raises:
        BackendError: it holds the other family.
    """
    image = Path(job.container)
    if not image.exists() or not shutil.which(site.container):
        why = f"no {site.container} here" if image.exists() else "no such file here"
        return f"{job.container} is not checked: {why}. hpctrain checks its MPI when it starts."
    return check_family(image, site.mpi, site.container)
