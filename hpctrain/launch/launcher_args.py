"""Job script lines that SLURM and PBS share: site setup, launcher flags and exported variables."""

from __future__ import annotations

from collections.abc import Iterable

from hpctrain.launch.attempt_loop import split_bash
from hpctrain.launch.hydra_script import IGNORE_SIGTERM
from hpctrain.launch.job_spec import BatchJob, shell_quote
from hpctrain.launch.mpirun_session_dir import render_mpirun_sigterm_guard
from hpctrain.launch.site_profile import Site


def render_build_launch(lines: Iterable[str]) -> list[str]:
    """Wrap lines that fill the bash array `launch` in the function `build_launch`. Pure."""
    return [
        "build_launch() { # for the nodes that are its arguments",
        "    ranks=$(($# * ranks_per_node))",
        *(f"    {line}" for line in lines),
        "}",
    ]


def render_mpirun_command(
    job: BatchJob,
    site: Site,
    job_vars: tuple[str, ...],
    host_lines: list[str],
    *,
    remote_shell: bool,
) -> list[str]:
    """Return the job script lines that define the bash function `build_launch` for mpirun.

    Pure.

    Args:
        job: The job to launch.
        site: Decides between the flags of Open MPI and those of MPICH.
        job_vars: The scheduler's environment variables to forward to the ranks.
        host_lines: Lines that add a host file, if mpirun cannot get the nodes from the scheduler.
        remote_shell: True if mpirun may reach other nodes by ssh.
    """
    lines = [
        "# Open MPI derives its daemon's path on other nodes from this absolute path.",
        'launch=("$(command -v mpirun)" -n "$ranks")',
        *host_lines,
    ]
    if site.mpi == "mpich":
        lines += render_launcher_flags(job, site, '-ppn "$ranks_per_node"')
        if site.placement is None:  # Intel MPI would prefer the scheduler's counts to -ppn
            lines.append("export I_MPI_JOB_RESPECT_PROCESS_PLACEMENT=0")
        return render_build_launch([*lines, *split_bash(IGNORE_SIGTERM)])
    lines += render_launcher_flags(job, site, '--map-by "ppr:$ranks_per_node:node" --bind-to none')
    lines += render_env_forwarding(job, site, job_vars)
    lines.append('launch=("${mpi_env[@]}" "${block_term[@]}" "${launch[@]}")')
    flags = shell_join([*(site.placement or ()), *site.launcher_flags])
    guard = render_mpirun_sigterm_guard(job, flags, remote_shell=remote_shell)
    return [*guard, *render_build_launch(lines)]


def render_launcher_flags(job: BatchJob, site: Site, default: str) -> list[str]:
    """Return job script lines that add rank placement and cluster-specific flags to the launcher.

    Args:
        job: Provides the value of {cpus_per_rank} in the site's `placement`.
        site: Its `placement`, if set, replaces `default`.
        default: Default placement flags, as bash text.
    """
    placement = default if site.placement is None else shell_join(site.placement)
    placement = placement.replace("{cpus_per_rank}", str(job.cpus_per_rank))
    variables = {"{nodes}": "$#", "{ranks}": "$ranks", "{ranks_per_node}": "$ranks_per_node"}
    for name, variable in variables.items():
        # `shell_join` single-quotes a word with braces. Close the quotes around the variable, so
        # that bash expands it.
        placement = placement.replace(name, f"'\"{variable}\"'")
    return [f"launch+=({text})" for text in (placement, shell_join(site.launcher_flags)) if text]


def shell_join(texts: Iterable[str]) -> str:
    """Quote each argument for bash and join them with spaces. Pure."""
    return " ".join(shell_quote(text) for text in texts)


def render_modules_and_setup(job: BatchJob, site: Site) -> list[str]:
    """Return job script lines that run `module load` and the cluster's other setup commands.

    Pure.

    For Open MPI's mpirun they also collect the names of newly exported variables, to forward them.
    """
    lines = _module_and_setup_commands(job, site)
    if not lines or not uses_open_mpi_mpirun(site):
        return lines
    collect = 'mapfile -t setup_exports < <(compgen -e | grep -vxF "$old_exports")  # for mpirun -x'
    return ["old_exports=$(compgen -e)", *lines, collect]


def _module_and_setup_commands(job: BatchJob, site: Site) -> list[str]:
    modules = [f"module load {shell_join(site.modules)}"] if site.modules else []
    return [*modules, *site.setup, *(site.container_setup if job.container else ())]


def uses_open_mpi_mpirun(site: Site) -> bool:
    """Return True if the cluster is configured to start ranks with Open MPI's mpirun.

    Pure.
    """
    return site.launcher == "mpirun" and site.mpi == "openmpi"


def uses_hydra(site: Site) -> bool:
    """Return True if the mpirun of MPICH or Intel MPI starts the ranks. Pure."""
    return site.launcher == "mpirun" and site.mpi == "mpich"


def render_env_forwarding(job: BatchJob, site: Site, scheduler_vars: tuple[str, ...]) -> list[str]:
    """Return script lines that forward environment variables to other nodes with `mpirun -x`.

    Args:
        job: Provides the variables of --env.
        site: Provides the variables of the site profile.
        scheduler_vars: The scheduler's variables that rank 0 reads; it may run on another node than
            the script.
    """
    job_vars = [*env_vars_for_ranks(job, site), "OMP_NUM_THREADS", "PYTHONUNBUFFERED"]
    job_vars += [name for name, _ in job.download_dirs]
    names = ["PATH", "LD_LIBRARY_PATH", "PYTHONPATH", *dict.fromkeys(job_vars), *scheduler_vars]
    setup_exports = ' "${setup_exports[@]}"' if _module_and_setup_commands(job, site) else ""
    return [
        f'for name in {shell_join(names)} "${{!HPCTRAIN_@}}"{setup_exports}; do',
        '    [ -z "${!name+set}" ] || launch+=(-x "$name")',
        "done",
    ]


def env_vars_for_ranks(job: BatchJob, site: Site) -> dict[str, str]:
    """Return the environment variables to export to all ranks of a batch job.

    They come from the cluster's settings file (site profile) and from --env.
    """
    remote_shell = dict.fromkeys(("OMPI_MCA_plm_rsh_agent", "PRTE_MCA_plm_ssh_agent"), site.agent)
    agent = {"OMPI_MCA_plm": "rsh", "PRTE_MCA_plm": "ssh", **remote_shell} if site.agent else {}
    return {**agent, **site.environment, **job.environment}
