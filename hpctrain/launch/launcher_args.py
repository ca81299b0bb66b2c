"""Words that start the ranks, as far as the scripts of both schedulers share them. Text only."""

from __future__ import annotations

from collections.abc import Iterable

from hpctrain.launch.job_spec import Job, quoted
from hpctrain.launch.site_profile import Site

MPIRUN = (
    "# By its path: only so does Open MPI find its own daemon on nodes that it reaches by ssh.",
    'launch=("$(command -v mpirun)" -n "$ranks")',
)
"""Lines that begin the array `launch`."""


def flags(job: Job, site: Site, default: str) -> list[str]:
    """Lines that add the flags which place the ranks, and the site's own. Local, pure.

    Args:
        job: For the numbers in the site's flags.
        site: Its `placement` takes the place of `default`.
        default: Flags as bash.
    """
    placing = default if site.placement is None else words(site.placement)
    for name, value in (
        ("{nodes}", job.nodes),
        ("{ranks}", job.nodes * job.ranks_per_node),
        ("{ranks_per_node}", job.ranks_per_node),
        ("{cpus_per_rank}", job.cpus_per_rank),
    ):
        placing = placing.replace(name, str(value))
    return [f"launch+=({some})" for some in (placing, words(site.launcher_flags)) if some]


def words(texts: Iterable[str]) -> str:
    """Words of bash, quoted. Local, pure."""
    return " ".join(quoted(text) for text in texts)


def setup(job: Job, site: Site) -> list[str]:
    """Lines of the site's own set-up, which note what it exports for Open MPI's mpirun. Pure."""
    lines = _of_the_site(job, site)
    if not lines or not by_open_mpi(site):
        return lines
    new = 'mapfile -t new < <(compgen -e | grep -vxF "$known")  # variables; mpirun passes them on'
    return ["known=$(compgen -e)", *lines, new]


def _of_the_site(job: Job, site: Site) -> list[str]:
    modules = [f"module load {words(site.modules)}"] if site.modules else []
    return [*modules, *site.setup, *(site.container_setup if job.container else ())]


def by_open_mpi(site: Site) -> bool:
    """Whether Open MPI's mpirun starts the ranks. Local, pure."""
    return site.launcher == "mpirun" and site.mpi == "openmpi"


def forward_by_open_mpi(job: Job, site: Site, of_the_job: tuple[str, ...]) -> list[str]:
    """Lines that make Open MPI's mpirun pass the environment on to other nodes. Local, pure.

    Args:
        job: For its own variables.
        site: The same.
        of_the_job: The scheduler's, which rank 0 reads, also on another node than the script's.
    """
    own = [*exported(job, site), "OMP_NUM_THREADS", "PYTHONUNBUFFERED"]
    names = ["PATH", "LD_LIBRARY_PATH", "PYTHONPATH", *dict.fromkeys(own)]
    names += of_the_job
    by_setup = ' "${new[@]}"' if _of_the_site(job, site) else ""
    return [
        f'for name in {words(names)} "${{!HPCTRAIN_@}}"{by_setup}; do',
        '    [ -z "${!name+set}" ] || launch+=(-x "$name")',
        "done",
    ]


def exported(job: Job, site: Site) -> dict[str, str]:
    """Variables that site and person set for all ranks. Local, pure."""
    reach = dict.fromkeys(("OMPI_MCA_plm_rsh_agent", "PRTE_MCA_plm_ssh_agent"), site.agent)
    agent = {"OMPI_MCA_plm": "rsh", "PRTE_MCA_plm": "ssh", **reach} if site.agent else {}
    return {**agent, **site.environment, **job.environment}
