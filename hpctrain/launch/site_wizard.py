"""A site profile from what a login node says of its scheduler and its MPI. No torch, no MPI.

A job of one minute that says what a site gives its ranks: `hpctrain site new --try`.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Mapping
from dataclasses import replace
from datetime import date
from pathlib import Path

from hpctrain.config.toml_write import toml_value
from hpctrain.errors import BackendError, printable
from hpctrain.launch.hybrid_container_mpi import family_of
from hpctrain.launch.job_request import job_for
from hpctrain.launch.job_spec import this_program
from hpctrain.launch.python_api import Submitted
from hpctrain.launch.submit import keep_job
from hpctrain.launch.submit_options import Request
from hpctrain.runs.schedulers.base import Family
from hpctrain.runs.schedulers.commands import call
from hpctrain.runs.schedulers.registry import SCHEDULERS, here

_RANKS_PER_NODE = 2
"""Without GPUs: so that ranks also meet inside a node."""


def submit_trial(profile: Path, wanted: Request) -> Submitted:
    """Submit `hpctrain doctor` as a run would be. Local.

    Args:
        profile: The site's.
        wanted: Nodes, GPUs, queue, account.

    Raises:
        UsageError, ConfigError: an option or the profile does not fit.
        BackendError: the scheduler refuses; with its words.
    """
    alone = wanted.gpus_per_node == "0"
    site, job = job_for(
        replace(
            wanted,
            site=str(profile),
            program=(*this_program().words, "doctor", "--limit", "45s"),
            name=f"try-{profile.stem}"[:64],
            ranks_per_node=_RANKS_PER_NODE if alone else None,
            time="1m",
            after_stop="exit",
        )
    )
    script = keep_job(job, site)
    job_id, cluster = SCHEDULERS[site.scheduler].submit(script)
    return Submitted(job_id, script, Path(job.out), job.name, site.scheduler, cluster=cluster)


def said_by(job: Submitted) -> str:
    """What the job has printed; its log has its number in its name. Local."""
    number = re.sub(r"\D.*", "", job.id)
    logs = [path for path in job.script.parent.iterdir() if path.suffix not in (".sh", ".toml")]
    own = [path for path in logs if re.search(rf"\D{number}\b", path.name)]
    return "\n".join(path.read_text(errors="replace") for path in own)


def exit_code(log: str) -> int | None:
    """That of the job, as its script wrote it last; None where it wrote none. Local, pure."""
    found = re.findall(r"^job \S+: attempt 1 ended with (\d+)", log, re.MULTILINE)
    return int(found[-1]) if found else None


def draft(name: str, environment: Mapping[str, str] = os.environ) -> str:
    """The profile as TOML text, with queues, accounts and nodes as comments. Local.

    Args:
        name: Of the site.
        environment: Where the loaded modules are looked up.

    Raises:
        BackendError: no scheduler is here, or it does not answer.
    """
    scheduler = here()
    if scheduler is None:
        commands = (one.commands[-1] for one in SCHEDULERS.values())
        raise BackendError(
            f"neither {' nor '.join(commands)} is on PATH: call this on a login node of the "
            "cluster, or copy one of the profiles that hpctrain site list shows"
        )
    modules = [one for one in environment.get("LOADEDMODULES", "").split(":") if one]
    family, intel = _library(modules)
    word = next(word for word, one in SCHEDULERS.items() if one is scheduler)
    keys: dict[str, object] = {"title": name, "scheduler": word}
    if intel:  # srun starts it only with I_MPI_PMI_LIBRARY, whose place differs by site
        keys |= {"launcher": "mpirun", "mpi": "mpich"}
    else:
        keys |= scheduler.launcher(family, environment)
    more, told = scheduler.profile(environment)
    keys |= more
    if modules:
        keys["modules"] = modules
    lines = [
        f"# Written by hpctrain site new on {date.today()}, from what this login node says.",
        "# Correct it and keep it; its keys are explained in docs/jobs.md.",
        *(f"{key} = {toml_value(value)}" for key, value in keys.items()),
    ]
    if family is None and keys.get("mpi") != "mpich":
        lines.append(
            "# No mpirun was on PATH, or it does not say whose it is: load the MPI module."
        )
    if not modules:
        lines.append(
            "# No module was loaded. Load those that your environment needs and call again."
        )
    if intel:
        lines += ["", "[environment]", 'MPI4PY_MPIABI = "mpich"  # Intel MPI is of this family']
    return "\n".join([*lines, "", *(f"# {printable(row)}".rstrip() for row in told)]) + "\n"


def _library(modules: list[str]) -> tuple[Family | None, bool]:
    """Family of the MPI that is loaded, as far as it says so, and whether it is Intel's."""
    launcher = next((one for one in ("mpirun", "mpiexec") if shutil.which(one)), None)
    family = family_of(launcher) if launcher else None
    if family is None and re.search("psmpi|parastationmpi", str(modules), re.IGNORECASE):
        family = "mpich"
    said = "".join(call(launcher, "--version")[1:]) if launcher else ""
    return family, "intel(r) mpi" in said.lower()
