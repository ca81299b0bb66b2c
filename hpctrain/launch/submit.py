"""Writes a job's script and configuration to its folder, and runs the checks before submission.

The submitted script is always a file that stays on disk. No existing file is overwritten: a script
that differs from the newest one in the job's folder gets the next number.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from hpctrain.config.secrets import redact_config_text
from hpctrain.errors import EXIT_CONFIG, WriteError
from hpctrain.launch.container_image import MPI_FAMILY_NAMES, check_image_mpi_matches
from hpctrain.launch.frozen_code import freeze_code, record_submission
from hpctrain.launch.job_script.pbs import render_pbs_script
from hpctrain.launch.job_script.restart_logic import cut_user_part
from hpctrain.launch.job_script.slurm import render_slurm_script
from hpctrain.launch.job_spec import BatchJob
from hpctrain.launch.site_profile import Site
from hpctrain.redaction import (
    MASK,
    redact_arguments,
    redact_output,
    redact_settings,
    remember_secrets,
)
from hpctrain.runs.account.job_records import record_submission_time
from hpctrain.runs.checkpoint.atomic_io import PRIVATE_MODE
from hpctrain.runs.node_hours import read_used_node_seconds
from hpctrain.runs.schedulers.registry import SCHEDULERS
from hpctrain.transport.topology import format_count_with_noun
from hpctrain.units import format_duration, format_hms, format_node_hours, parse_node_hour_budget

_SCRIPT_RENDERERS = {"slurm": render_slurm_script, "pbs": render_pbs_script}


def render_job_script(job: BatchJob, site: Site) -> str:
    """Generate the text of the batch job script for the cluster's scheduler, SLURM or PBS.

    Raises:
        UsageError: The job uses an option that this scheduler does not support.
    """
    # Quoting for the shell may hide what these are, so they are recognized beforehand.
    for words in (job.user_argv, job.overrides, job.submit_argv):
        remember_secrets(words, redact_arguments(words))
    variables = site.environment | dict(job.environment)
    remember_secrets(variables, redact_settings(variables))
    return _SCRIPT_RENDERERS[site.scheduler](job, site)


def versioned_file_path(folder: str, name: str, number: int) -> str:
    """Return the path of a numbered version of a file, such as job-001.sh for job.sh.

    Pure.
    """
    stem, _, suffix = name.partition(".")
    return f"{folder}/{stem}-{number:03}.{suffix}"


def write_versioned_file(
    folder: str, name: str, text_for: Callable[[str], str], *, private: bool = False
) -> Path:
    """Write the next numbered version of a file unless the newest is identical; return its path.

    Args:
        folder: The job's folder; created if necessary.
        name: The file name without a number, such as job.sh.
        text_for: Returns the file's text, given the path at which it will be stored.
        private: Make the file readable only by its owner, because it may hold passwords. A
            file in which a secret is recognized is private anyway.

    Raises:
        WriteError: The folder cannot be written.
    """
    try:
        Path(folder).mkdir(parents=True, exist_ok=True)
        stem, _, suffix = name.partition(".")
        pattern = f"{stem}-*.{suffix}"
        names = (path.stem.partition("-")[2] for path in Path(folder).glob(pattern))
        newest = max((int(name) for name in names if name.isdigit()), default=0)
        path = Path(versioned_file_path(folder, name, newest))
        private = private or _holds_secret(name, text_for(str(path)))
        if newest and _read_if_permitted(path) == text_for(str(path)).encode():
            if private:
                with suppress(PermissionError):  # owned by another user
                    path.chmod(PRIVATE_MODE)
            return path
        path = Path(versioned_file_path(folder, name, newest + 1))
        mode = PRIVATE_MODE if private else 0o666
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with open(descriptor, "w", encoding="utf-8", newline="\n") as file:
            file.write(text_for(str(path)))
        return path
    except OSError as error:
        raise WriteError(
            f"cannot write {error.filename or folder}: {error.strerror}. Free space, correct the "
            "permissions, or submit from another folder"
        ) from None


def _holds_secret(name: str, text: str) -> bool:
    """Return True if the text of a configuration or a job script has a secret."""
    if name.endswith(".toml"):
        return redact_config_text(text) != text
    return redact_job_script(text) != text


def redact_job_script(text: str) -> str:
    """Mask the secrets of a job script, and if it has any, make it refuse to run without them."""
    user_part = cut_user_part(text)
    redacted = redact_output(user_part)
    if redacted == user_part:
        return text
    advice = f"this script has {MASK} for its secrets; submit without --dry-run"
    return f"{redacted}\necho '{advice}' >&2; exit {EXIT_CONFIG}{text.removeprefix(user_part)}"


def _read_if_permitted(path: Path) -> bytes | None:
    """Return a file's contents, or None if it is another user's private file."""
    try:
        return path.read_bytes()
    except PermissionError:
        return None


def write_job_files(job: BatchJob, site: Site) -> Path:
    """Write the job's configuration, frozen code and script; return the script's path.

    Raises:
        WriteError: the folder cannot be written.
    """
    return Path(store_job(job, site).script)


def store_job(job: BatchJob, site: Site) -> BatchJob:
    """Write the job's files, and return the job with their final paths.

    Raises:
        WriteError: the folder cannot be written.
    """
    if job.config_text:
        config = write_versioned_file(job.folder, "config.toml", lambda _: job.config_text)
        job = replace(job, config=str(config))
    if job.code:
        job = replace(job, code=str(freeze_code(Path(job.folder), job.user_argv)))
    private = bool(job.environment or job.user_argv)  # variables and arguments may hold passwords

    def script_for(path: str) -> str:
        return render_job_script(replace(job, script=path), site)

    script = write_versioned_file(job.folder, "job.sh", script_for, private=private)
    return replace(job, script=str(script))


def submit_stored_job(job: BatchJob, site: Site) -> tuple[str, str]:
    """Submit the result of `store_job`, and return the job's id and cluster.

    Raises:
        BackendError: The scheduler is missing or rejects the job.
    """
    job_id, cluster = SCHEDULERS[site.scheduler].submit(Path(job.script))
    record_submission_time(Path(job.folder), job_id)
    if job.code:
        record_submission(Path(job.code), job_id)
    return job_id, cluster


def duplicate_job_warning(job: BatchJob, site: Site) -> str | None:
    """Return a warning if a job of the same name is already in the queue, else nothing."""
    scheduler = SCHEDULERS[site.scheduler]
    cluster = scheduler.parse_cluster_name("\n".join([*site.directives, *job.directives]))
    queued = scheduler.describe_job(name=job.name, cluster=cluster)
    if not queued:
        return queued
    return (
        f"a job called {job.name} was in the queue already: {queued}. If it trains {job.out} too, "
        "only one of the two jobs will train, and the other will exit"
    )


def format_remaining_budget(job: BatchJob) -> str | None:
    """Describe the used and remaining node-hour budget of a job's runs; None without a budget.

    Raises:
        NewerFormatError: a newer hpctrain wrote in a run folder.
    """
    if not job.budgets:
        return None
    budget_s = sum(map(parse_node_hour_budget, job.budgets.values()))
    used_s = sum(read_used_node_seconds(Path(folder)) for folder in job.budgets)
    left_s = max(budget_s - used_s, 0.0)
    nodes = job.nodes + job.spare
    subject = f"{len(job.budgets)} runs" if len(job.budgets) > 1 else next(iter(job.budgets))
    return (
        f"{subject}: {format_node_hours(used_s)} are used and {format_node_hours(left_s)} left, "
        f"{format_duration(left_s / nodes)} on {nodes} node{'s' if nodes > 1 else ''}"
    )


def format_requested_resources(job: BatchJob, site: Site) -> str:
    """Describe the nodes, time, cores, memory and GPUs that a job asks for. Pure."""
    nodes = format_count_with_noun(job.nodes + job.spare, "node")
    if job.spare:
        nodes += f" ({job.spare} spare)"
    if job.is_job_array:
        nodes = f"{job.n_runs} times {nodes}"
    cores = format_count_with_noun(job.ranks_per_node * job.cpus_per_rank, "core")
    per_node = [
        format_count_with_noun(job.ranks_per_node, "rank"),
        "all its cores" if job.shares_all_cores else cores,
    ]
    if job.memory == "0":
        per_node.append("all its memory")
    elif job.memory:
        per_node.append(f"{job.memory} of memory")
    limit = format_hms(job.limit_s, days=True)
    return f"{nodes} for {limit}, each with {', '.join(per_node)} and {_format_gpus(job, site)}"


def format_job_mpi(site: Site) -> str:
    """Name the MPI family and the launcher for which a job is written. Pure."""
    text = f"the {MPI_FAMILY_NAMES[site.mpi]} family, started by {site.launcher}"
    if site.launcher == "srun" and site.srun_mpi:
        text += f" --mpi={site.srun_mpi}"
    return f"{text} ({site.title})" if site.title else text


def _format_gpus(job: BatchJob, site: Site) -> str:
    if job.gpus_per_node:
        return format_count_with_noun(job.gpus_per_node, f"{job.gpu_kind} GPU".strip())
    # Directives reach the scheduler unparsed, and may ask for GPUs in its own syntax.
    for text in (*job.directives, *site.directives, *site.chunk):
        if "gpu" in text.lower() or text.startswith("-G"):
            return f"no GPU unless {text} grants one"
    return "no GPU (see --gpus-per-node)"


def one_core_per_gpu_warning(job: BatchJob) -> str | None:
    """Return a warning if GPU ranks get only one CPU core each, the default, else None."""
    if not job.gpus_per_node or job.cpus_per_rank > 1:
        return None
    return (
        "each rank gets one core for its GPU, and that core has to load the data too; "
        "--cpus-per-rank 8 asks for more"
    )


def check_job_container_mpi(job: BatchJob, site: Site) -> str | None:
    """Check that a batch job's container image has the cluster's kind of MPI: Open MPI or MPICH.

    The check is skipped if the image cannot be read on this node.

    Returns:
        A warning if the image has no MPI label or cannot be inspected from this node, else None.

    Raises:
        BackendError: The image has the other MPI family.
    """
    image = Path(job.container)
    if not image.exists() or not shutil.which(site.container):
        reason = f"no {site.container} here" if image.exists() else "no such file here"
        return f"{job.container} is not checked: {reason}. hpctrain checks its MPI when it starts."
    return check_image_mpi_matches(image, site.mpi, site.container)
