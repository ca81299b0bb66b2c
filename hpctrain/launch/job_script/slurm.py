"""Writes the lines of a job script that are SLURM's own. slurm.sh has its restart logic."""

from __future__ import annotations

from hpctrain.errors import UsageError
from hpctrain.launch.job_script.launch_command import env_vars_for_ranks, find_launcher_kind
from hpctrain.launch.job_script.render import SchedulerLines, render_script
from hpctrain.launch.job_spec import BatchJob
from hpctrain.launch.site_profile import Site
from hpctrain.units import format_hms

_BEFORE_SETUP = (
    "SECONDS=0 warned='' terminated=''  # the job's clock, and signals that come during the setup",
    "trap 'warned=yes' USR1; trap 'terminated=yes warned=yes' TERM",
    'unset "${!SLURM_CPU_BIND@}"  # inherited if submitted from inside a job',
)


def render_slurm_script(job: BatchJob, site: Site) -> str:
    """Generate the SLURM batch script for a job.

    Raises:
        UsageError: The job has spare nodes or --min-nodes, but the launcher is not srun.
    """
    # mpirun starts its daemons on all nodes of the job, also on a failed one.
    if job.survives_node_failure and site.launcher != "srun":
        raise UsageError(f"--spare and --min-nodes: need --launcher srun, not {site.launcher}")
    settings = []
    if job.shares_all_cores:
        settings.append("all_cores=yes  # the ranks of a node share its physical cores equally")
    after_setup = []
    is_bound_by_user = "SLURM_CPU_BIND" in env_vars_for_ranks(job, site)
    if find_launcher_kind(site) == "mpich" and not is_bound_by_user:
        after_setup.append("export SLURM_CPU_BIND=none  # one task starts all ranks of a node")
    lines = SchedulerLines(
        submit_command="sbatch",
        directives=[f"#SBATCH {text}" for text in _sbatch_options(job, site)],
        array_index_var="SLURM_ARRAY_TASK_ID",
        settings=settings,
        before_setup=_BEFORE_SETUP,
        threads="" if job.shares_all_cores else '"$SLURM_CPUS_PER_TASK"',
        after_setup=after_setup,
    )
    return render_script(job, site, lines)


def _sbatch_options(job: BatchJob, site: Site) -> list[str]:
    """Return the options for the script's #SBATCH lines."""
    # Without "B:", the signal goes to all processes of a step at once. That would kill mpirun's
    # daemons and Apptainer's helpers, so only the script gets it then, and stops the ranks.
    signals_ranks = site.launcher == "srun" and not job.container and not job.own_checkpoints
    batch_only = "" if signals_ranks else "B:"
    requeue_options = {"requeue": ["--requeue"], "chain": [], "exit": ["--no-requeue"]}
    node_failure_options = ["--no-kill"] if job.survives_node_failure else []
    core_options = [] if job.shares_all_cores else [f"--cpus-per-task={job.cpus_per_rank}"]
    options = [
        f"--job-name={job.name}",
        f"--output={job.folder}/slurm-{'%A_%a' if job.is_job_array else '%j'}.log",
        "--open-mode=append",  # or a requeued job would truncate its own log
        *requeue_options[job.after_stop],
        f"--signal={batch_only}USR1@{job.signal_before_limit_s}",
        f"--nodes={job.nodes + job.spare}",
        *node_failure_options,
        f"--ntasks-per-node={job.ranks_per_node}",
        *core_options,
        f"--time={format_hms(job.limit_s, days=True)}",
    ]
    if job.gpus_per_node:
        option = "gres=gpu:" if site.gpu_request == "gres" else "gpus-per-node="
        kind = f"{job.gpu_kind}:" if job.gpu_kind else ""
        options.append(f"--{option}{kind}{job.gpus_per_node}")
    if job.is_job_array:
        options.append(f"--array={job.job_array_index_range}")
    optional = {"partition": job.queue, "account": job.account, "mem": job.memory}
    optional |= {"qos": job.qos, "constraint": job.constraint}
    options += [f"--{name}={value}" for name, value in optional.items() if value]
    if job.exclusive:
        options.append("--exclusive")
    return [*options, *site.directives, *job.directives]
