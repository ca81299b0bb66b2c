"""Implements `hpctrain site new`: drafts a site profile from a login node's scheduler and MPI.

With --try it tests the profile with a one-minute `hpctrain doctor` job. No torch, no MPI.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Mapping
from dataclasses import replace
from datetime import date
from pathlib import Path

from hpctrain.config.toml_write import format_toml_value
from hpctrain.errors import BackendError, escape_control_chars
from hpctrain.launch.hybrid_container_mpi import detect_mpi_family
from hpctrain.launch.job_request import build_job_from_request
from hpctrain.launch.job_spec import find_hpctrain_executable
from hpctrain.launch.submit import write_job_files
from hpctrain.launch.submit_api import SubmittedJob
from hpctrain.launch.submit_options import SubmitRequest
from hpctrain.runs.schedulers.base import MpiFamily
from hpctrain.runs.schedulers.commands import run_command
from hpctrain.runs.schedulers.registry import SCHEDULERS, detect_scheduler

_TRIAL_RANKS_PER_NODE = 2
"""Ranks per node of a test job without GPUs: two, to test intra-node communication as well."""


def submit_test_job(profile: Path, resources: SubmitRequest) -> SubmittedJob:
    """Submit a one-minute diagnostic job (`hpctrain doctor`) to test a cluster's job settings.

    Args:
        profile: Path of the site profile.
        resources: The nodes, GPUs, queue and account to request.

    Raises:
        UsageError, ConfigError: An option or the profile is invalid.
        BackendError: The scheduler rejects the job; includes its message.
    """
    cpu_only = resources.gpus_per_node == "0"
    request = replace(
        resources,
        site=str(profile),
        program=(*find_hpctrain_executable().argv, "doctor", "--limit", "45s"),
        name=f"try-{profile.stem}"[:64],  # the longest name of a job
        ranks_per_node=_TRIAL_RANKS_PER_NODE if cpu_only else None,
        time="1m",
        after_stop="exit",
        freeze=False,
    )
    site, job = build_job_from_request(request)
    script = write_job_files(job, site)
    job_id, cluster = SCHEDULERS[site.scheduler].submit(script)
    return SubmittedJob(job_id, script, Path(job.out), job.name, site.scheduler, cluster=cluster)


def read_job_output(job: SubmittedJob) -> str:
    """Read the log files of one batch job, identified by the job number in their names."""
    number = re.sub(r"\D.*", "", job.id)  # PBS appends its server's name
    logs = [path for path in job.script.parent.iterdir() if path.suffix not in (".sh", ".toml")]
    job_logs = [path for path in logs if re.search(rf"\D{number}\b", path.name)]
    return "\n".join(path.read_text(errors="replace") for path in job_logs)


def parse_job_log_exit_code(log: str) -> int | None:
    """Return the exit code that the job script wrote into its log, or None if it wrote none."""
    codes = re.findall(r"^job \S+: attempt 1 ended with (\d+)", log, re.MULTILINE)
    return int(codes[-1]) if codes else None


def autodetect_site_profile(name: str, environment: Mapping[str, str] = os.environ) -> str:
    """Detect this cluster's scheduler, MPI and modules, and return them as a TOML settings file.

    The user can then edit this site profile; its comments list the queues and accounts.

    Args:
        name: Name of the site.
        environment: The environment from which the loaded modules are read.

    Raises:
        BackendError: No scheduler is installed here, or it does not respond.
    """
    scheduler = detect_scheduler()
    if scheduler is None:
        commands = (known.commands[-1] for known in SCHEDULERS.values())
        raise BackendError(
            f"neither {' nor '.join(commands)} is on PATH: call this on a login node of the "
            "cluster, or copy one of the profiles that hpctrain site list shows"
        )
    modules = list(filter(None, environment.get("LOADEDMODULES", "").split(":")))
    family, is_intel = _detect_loaded_mpi(modules)
    scheduler_name = next(key for key, known in SCHEDULERS.items() if known is scheduler)
    keys: dict[str, object] = {"title": name, "scheduler": scheduler_name}
    if is_intel:
        # srun starts Intel MPI only with I_MPI_PMI_LIBRARY, whose path differs by site.
        keys |= {"launcher": "mpirun", "mpi": "mpich"}
    else:
        keys |= scheduler.detect_mpi_launcher(family, environment)
    scheduler_keys, comments = scheduler.inspect_cluster(environment)
    keys |= scheduler_keys
    if modules:
        keys["modules"] = modules
    lines = [
        f"# Written by hpctrain site new on {date.today()}, from the settings of this login node.",
        "# Correct it and keep it; its keys are explained in docs/guides/site-profiles.md.",
        *(f"{key} = {format_toml_value(value)}" for key, value in keys.items()),
    ]
    if family is None and keys.get("mpi") != "mpich":
        lines.append("# No mpirun was on PATH, or its MPI family is unknown: load the MPI module.")
    if not modules:
        lines.append("# No module was loaded. Load those that you need and run the command again.")
    lines += ["", *(f"# {escape_control_chars(row)}".rstrip() for row in comments)]
    return "\n".join(lines) + "\n"


def _detect_loaded_mpi(modules: list[str]) -> tuple[MpiFamily | None, bool]:
    """Return the loaded MPI library's family (None if unknown) and whether it is Intel MPI."""
    launcher = next((name for name in ("mpirun", "mpiexec") if shutil.which(name)), None)
    family = detect_mpi_family(launcher) if launcher else None
    if family is None and re.search("psmpi|parastationmpi", str(modules), re.IGNORECASE):
        family = "mpich"
    if not launcher:
        return family, False
    _, stdout, stderr = run_command(launcher, "--version")
    return family, "intel(r) mpi" in (stdout + stderr).lower()
