"""Writes the lines of a job script that are PBS's own. pbs.sh has its restart logic.

Directives cannot have comments between them. A job starts in $HOME, with a bare environment.
"""

from __future__ import annotations

from hpctrain.errors import EXIT_CANNOT_WRITE, UsageError
from hpctrain.host.launcher_env import WHOLE_NODES_ENV
from hpctrain.launch.job_script.render import SchedulerLines, render_script
from hpctrain.launch.job_spec import BatchJob
from hpctrain.launch.site_profile import Site
from hpctrain.units import format_hms

_BEFORE_SETUP = (
    "SECONDS=0 warned='' terminated=''  # the job's clock, and signals that come during the setup",
    "trap 'terminated=yes' TERM",
    f'cd "$PBS_O_WORKDIR" || exit {EXIT_CANNOT_WRITE}',
)


def render_pbs_script(job: BatchJob, site: Site) -> str:
    """Generate the PBS batch script for a job.

    Raises:
        UsageError: The job uses an option that PBS does not support.
    """
    unsupported = job.find_unsupported_option("pbs")
    if not unsupported and job.gpu_kind:
        unsupported = f"--gpus-per-node {job.gpu_kind}:{job.gpus_per_node}"
    if unsupported:
        raise UsageError(
            f"{unsupported}: PBS has no such request. Select the nodes with --queue, or add "
            "a resource to the site profile's `chunk`"
        )
    settings = [f"cpus_per_rank={job.cpus_per_rank}"]
    if site.hosts == "scheduler":
        settings.append("host_source=scheduler  # mpirun asks PBS for the nodes")
    after_setup = []
    if job.exclusive or "excl" in site.place:
        after_setup.append(f"export {WHOLE_NODES_ENV}=1  # for the warning about idle cores")
    lines = SchedulerLines(
        submit_command="qsub",
        directives=[f"#PBS {text}" for text in _qsub_options(job, site)],
        array_index_var="PBS_ARRAY_INDEX",
        settings=settings,
        before_setup=_BEFORE_SETUP,
        threads='"$cpus_per_rank"',
        after_setup=after_setup,
    )
    return render_script(job, site, lines)


def _qsub_options(job: BatchJob, site: Site) -> list[str]:
    """Return the options for the script's #PBS lines."""
    chunk = [
        f"{job.nodes + job.spare}:ncpus={job.ranks_per_node * job.cpus_per_rank}",
        f"mpiprocs={job.ranks_per_node}",
    ]
    if job.gpus_per_node:
        chunk.append(f"ngpus={job.gpus_per_node}")
    if job.memory:
        chunk.append(f"mem={_to_pbs_memory(job.memory)}")
    chunk += site.chunk
    output_options = ["-k doe"] if site.direct_output else []
    options = [
        f"-N {job.name}",
        f"-o {job.folder}/",
        "-j oe",
        *output_options,
        # -r says whether PBS may rerun the job, which it requires of an array.
        "-r n" if job.after_stop == "exit" and not job.is_job_array else "-r y",
        f"-l select={':'.join(chunk)}",
        f"-l place={site.place}{':excl' if job.exclusive else ''}",
        f"-l walltime={format_hms(job.limit_s)}",
    ]
    if job.is_job_array:
        options.append(f"-J {job.job_array_index_range}")
    optional = {"-q": job.queue, "-A": job.account}
    options += [f"{flag} {value}" for flag, value in optional.items() if value]
    return [*options, *site.directives, *job.directives]


def _to_pbs_memory(text: str) -> str:
    """Convert a memory size from SLURM's notation (64G) to that of PBS (64gb)."""
    if text == "0":
        raise UsageError("--mem 0: PBS cannot request all memory; --exclusive requests whole nodes")
    return f"{text.lower()}b"
