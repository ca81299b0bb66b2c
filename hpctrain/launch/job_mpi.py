"""Fits a job's launcher to the MPI library that its ranks will load, without initializing MPI."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from hpctrain.errors import BackendError
from hpctrain.launch.container_image import LABEL_MPI, read_image_labels, run_command
from hpctrain.launch.hybrid_container_mpi import detect_mpi_family, parse_mpi_family
from hpctrain.launch.install.mpi_detection import parse_library_version
from hpctrain.launch.job_spec import BatchJob, shell_quote
from hpctrain.launch.program_python import find_program_python, is_this_python
from hpctrain.launch.site_profile import Site
from hpctrain.launch.track_detection import calls_track
from hpctrain.runs.schedulers.base import MpiFamily
from hpctrain.runs.schedulers.slurm import detect_pmi_plugin

_PRINT_LIBRARY = """import mpi4py
mpi4py.rc.initialize = False
from mpi4py import MPI
print(MPI.Get_library_version())"""
_REMEDY = "load the MPI module that the job needs, or give a profile with `mpi` (hpctrain site new)"
_KEEP_EXISTING_ENTRIES = '"${NAME:+:$NAME}"'
"""Bash for a colon and the present value of the variable NAME, or nothing if it is empty."""
_LAUNCHER_VARS = ("LD_LIBRARY_PATH", "I_MPI_ROOT", "FI_PROVIDER_PATH")
_PYTHON_VARS = ("PYTHONPATH", "MPI4PY_LIBMPI", "MPI4PY_MPIABI")
_RELOCATION_VARS = re.compile(
    r"(OPAL|PMIX|PRTE)_(\w*PREFIX|[A-Z]+DIR)|\w+_MCA_mca_(base_)?component_path|UCX_MODULE_DIR"
)
"""Matches the variables by which a relocated Open MPI, such as HPC-X, finds its own files."""
_EXTERNAL_PMI = re.compile(r"--with-pmix(?!=(no|embedded)\b)|--with-pmi(lib)?=slurm")
"""Matches the build options that link MPICH to a PMI library which cannot talk to Hydra."""


def query_mpi_library(env: Mapping[str, str], python: str = sys.executable) -> str:
    """Return the version text of the MPI that mpi4py loads in `env`, or "" if none."""
    env = {**env, "MPI4PY_RC_INITIALIZE": "0"}  # the user's value would override mpi4py.rc
    try:
        # Unbuffered, the text arrives even if the library crashes while Python exits.
        return run_command([python, "-u", "-c", _PRINT_LIBRARY], _REMEDY, env).stdout
    except BackendError:
        return ""


def fit_job_to_mpi(site: Site, job: BatchJob, *, keep_launcher: bool) -> tuple[Site, BatchJob]:
    """Return the profile for the MPI of the job's Python or image, and the job.

    Args:
        site: A profile that leaves the MPI open.
        job: It gets a warning if the MPI is unknown, or if its launcher may not work.
        keep_launcher: True if the user has chosen the profile's launcher.

    Raises:
        BackendError: The launcher cannot start this MPI, and the ranks need it.
    """
    env = {**os.environ, **site.environment, **job.environment}
    search_path = os.pathsep.join(filter(None, (job.executable.path, env.get("PATH"))))
    if job.container:
        library = _read_image_mpi(site, job)
    else:
        library, job = _query_program_mpi(job, env | {"PATH": search_path})
    family = parse_mpi_family(library)
    if family is None:
        return site, _warn(job, f"the job's MPI is unknown, so it assumes Open MPI: {_REMEDY}")

    name = parse_library_version(library)
    launcher = site.launcher
    plugin = _choose_srun_plugin(library, family, env) if launcher == "srun" else ""
    if not keep_launcher:
        mpiexec = shutil.which("mpiexec", path=search_path) or ""
        if site.scheduler == "pbs" and family == "mpich" and "/pals/" in mpiexec:
            launcher = "mpiexec"
        elif plugin is None and not job.survives_node_failure:  # spare nodes need srun
            launcher = "mpirun"

    program = shutil.which(launcher, path=search_path)
    if launcher == "srun":
        if plugin is None:
            job = _refuse_or_warn(
                job,
                f"srun cannot start {name}. Open MPI needs pmix in `srun --mpi=list`, MPICH needs "
                "pmi2, and Intel MPI also needs SLURM's libpmi2.so in I_MPI_PMI_LIBRARY. "
                "Otherwise use --launcher mpirun, without --spare and --min-nodes",
            )
    elif program is None:  # the compute nodes may have it
        job = _warn(job, f"no {launcher} for {name} is on PATH here: {_REMEDY}")
    elif (launcher_family := detect_mpi_family(program)) not in (family, None):
        job = _refuse_or_warn(job, f"{program} ({launcher_family}) cannot start {name}: {_REMEDY}")
        family = launcher_family  # the launcher's MPI family determines its flags
    elif "/pals/" not in program and (option := _EXTERNAL_PMI.search(library)):
        job = _refuse_or_warn(
            job,
            f"{program} cannot start {name}, which was built {option[0]}: each rank would run "
            f"alone. Use an srun that has its plugin, or {_REMEDY}",
        )

    keys = {"title": name, "mpi": family, "launcher": launcher, "srun_mpi": plugin or ""}
    setup = _render_search_paths(job, program) if site.scheduler == "pbs" else []
    return site.model_copy(update={**keys, "setup": setup}), job


def _query_program_mpi(job: BatchJob, env: Mapping[str, str]) -> tuple[str, BatchJob]:
    """Return the version text of the MPI that the ranks will load, and the job.

    If their Python cannot be asked, this one stands in, and a job that needs MPI gets a warning.
    """
    python, program_env = find_program_python(job.user_argv, env)
    if python and is_this_python(python):
        return query_mpi_library(program_env), job
    if python and (library := query_mpi_library(program_env, python)):
        return library, job
    library = query_mpi_library(env)
    if library and _needs_mpi(job):
        job = _warn(
            job,
            f"the MPI of {python or job.user_argv[0]} is unknown, so the job is written for that "
            f"of {sys.executable}. If they differ, submit from the program's environment",
        )
    return library, job


def _read_image_mpi(site: Site, job: BatchJob) -> str:
    """Return the MPI family in the label of the job's image, or "" if it cannot be read here."""
    image = Path(job.container)
    if not image.exists():  # `container build` will use the host's MPI family for the image
        return parse_mpi_family(query_mpi_library(os.environ)) or ""
    if not shutil.which(site.container):
        return ""
    return read_image_labels(image, site.container).get(LABEL_MPI, "")


def _choose_srun_plugin(library: str, family: MpiFamily, env: Mapping[str, str]) -> str | None:
    """Return the value of `srun --mpi`: "" for the site's default, and None if none fits."""
    if "CRAY" in library:
        return ""
    uses_pmix = family == "openmpi" or bool(re.search(r"--with-(pmi=)?pmix(?!=no)", library))
    if library.startswith("Intel"):
        pmi_library = env.get("I_MPI_PMI_LIBRARY")
        if not pmi_library:
            return None
        uses_pmix = "libpmix" in pmi_library
    if shutil.which("srun"):
        listing = run_command(["srun", "--mpi=list"], _REMEDY)
        if "none" in listing.stdout + listing.stderr:
            # A valid listing always includes the plugin "none".
            # The lookup goes by family: Open MPI stands for PMIx, and MPICH for PMI-2. So an MPICH
            # that was built for PMIx asks for Open MPI's plugin.
            return detect_pmi_plugin("openmpi" if uses_pmix else "mpich")
    # srun cannot be asked here, so assume that it has the plugin.
    return "pmix" if uses_pmix else "pmi2"


def _render_search_paths(job: BatchJob, launcher: str | None) -> list[str]:
    """Return the lines with which a PBS job, whose environment is bare, finds this shell's MPI."""
    names = [*_LAUNCHER_VARS, *filter(_RELOCATION_VARS.fullmatch, sorted(os.environ))]
    if not job.container:
        names += _PYTHON_VARS
    values = {name: os.environ.get(name) for name in names}
    folder = os.path.dirname(launcher or "")
    if folder not in (job.executable.path, "/usr/bin", "/bin"):
        values["PATH"] = folder
    lines = []
    for name, value in values.items():
        if value:
            is_search_path = name.endswith("PATH")
            rest = _KEEP_EXISTING_ENTRIES.replace("NAME", name) if is_search_path else ""
            lines.append(f"export {name}={shell_quote(value)}{rest}  # from the submitting shell")
    return lines


def _refuse_or_warn(job: BatchJob, problem: str) -> BatchJob:
    """Raise the problem, or only warn of it if the job may work without MPI between its ranks."""
    if _needs_mpi(job):
        raise BackendError(problem)
    return _warn(job, problem)


def _needs_mpi(job: BatchJob) -> bool:
    is_plain_program = (job.ddp or job.own_checkpoints) and not calls_track(job.user_argv)
    return not is_plain_program and job.nodes * job.ranks_per_node > 1


def _warn(job: BatchJob, text: str) -> BatchJob:
    return replace(job, warnings=(*job.warnings, text))
