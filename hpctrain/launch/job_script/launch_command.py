"""Writes a job script's launch command: the launcher, the container and the program."""

from __future__ import annotations

import shlex

from hpctrain.launch.container import apptainer_exec_argv
from hpctrain.launch.job_spec import BatchJob, disambiguate_path_arg, shell_join, shell_quote
from hpctrain.launch.site_profile import Site


def render_launch_command(job: BatchJob, site: Site) -> list[str]:
    """Return the lines that define `set_command`, which the restart logic calls for each launch.

    Raises:
        UsageError: A bind would hide the installation in the job's image.
    """
    arrays = {"launcher": _render_launcher(job, site)}
    if job.container:
        arrays["container"] = _render_container(job, site)
    arrays["program"] = _render_program(job)
    return [
        "set_command() { # each attempt adds its number of ranks, its nodes and its remaining time",
        *(f"    {name}=({' '.join(filter(None, words))})" for name, words in arrays.items()),
        "}",
    ]


def find_launcher_kind(site: Site) -> str:
    """Return "srun", or the restart logic's name for an MPI's launcher: openmpi, mpich or pals."""
    return {"srun": "srun", "mpiexec": "pals", "mpirun": site.mpi}[site.launcher]


def env_vars_for_ranks(job: BatchJob, site: Site) -> dict[str, str]:
    """Return the environment variables that the site profile and --env set for all ranks."""
    remote_shell = dict.fromkeys(("OMPI_MCA_plm_rsh_agent", "PRTE_MCA_plm_ssh_agent"), site.agent)
    agent = {"OMPI_MCA_plm": "rsh", "PRTE_MCA_plm": "ssh", **remote_shell} if site.agent else {}
    return {**agent, **site.environment, **job.environment}


def _render_launcher(job: BatchJob, site: Site) -> list[str]:
    kind = find_launcher_kind(site)
    words: list[str] = [site.launcher]
    if kind == "srun" and site.srun_mpi:
        words.append(f"--mpi={shell_quote(site.srun_mpi)}")
    words += [_render_placement(job, site), shell_join(site.launcher_flags)]
    if kind == "openmpi":
        # The restart logic forwards hpctrain's own variables, and those that the setup has added.
        # It cannot see that the script has set a variable that the job has also inherited.
        names = dict.fromkeys([*env_vars_for_ranks(job, site), *dict(job.download_dirs)])
        words += [f"-x {name}" for name in names if not name.startswith("HPCTRAIN_")]
    return words


def _render_placement(job: BatchJob, site: Site) -> str:
    """Return the launcher's flags that place and bind the ranks, as bash text."""
    if site.placement is None:
        return {
            "srun": "",
            "openmpi": '--map-by "ppr:$ranks_per_node:node" --bind-to none',
            "mpich": '-ppn "$ranks_per_node"',
            "pals": '--ppn "$ranks_per_node" --depth "$cpus_per_rank" --cpu-bind depth',
        }[find_launcher_kind(site)]
    placement = shell_join(site.placement).replace("{cpus_per_rank}", str(job.cpus_per_rank))
    for name in ("nodes", "ranks", "ranks_per_node"):
        # `shell_join` single-quotes a word with braces. Close the quotes around the variable, so
        # that bash expands it.
        placement = placement.replace(f"{{{name}}}", f"'\"${name}\"'")
    return placement


def _render_container(job: BatchJob, site: Site) -> list[str]:
    *command, _image = apptainer_exec_argv(
        job.container,
        program=site.container,
        binds=[*site.binds, *job.binds],
        flags=site.container_flags,
        sharens=False,  # the job tests whether it works
    )
    staging_folder = '--bind "${TMPDIR:-/tmp}"' if job.stages_data else ""
    return [shell_join(command), staging_folder, shell_quote(disambiguate_path_arg(job.container))]


def _render_program(job: BatchJob) -> list[str]:
    hpctrain = "hpctrain" if job.container else shell_join(job.executable.argv)
    words = [hpctrain, "run" if job.user_argv else "train"]
    if job.ddp:
        words.append("--ddp")
    if own := job.own_checkpoints:
        words.append('--checkpoints="$own_checkpoints"')
        words.append(f"--resume-args={shell_quote(shlex.join(own.resume_args))}")
        words.append(f'--stop-signal={own.stop_signal} --signal-lead="$signal_lead_s"')
    if job.user_argv:
        return [*words, '--out="$out" --', shell_join(job.user_argv)]
    if job.config:
        words.append(shell_quote(disambiguate_path_arg(job.config)))
    words += [f"--set={shell_quote(text)}" for text in job.overrides]
    if job.seeds:
        words.append('--set=seed="$seed"')
    if job.grid:
        words.append('"${overrides[@]/#/--set=}"')
    return [*words, '--out="$out" --resume=auto']
