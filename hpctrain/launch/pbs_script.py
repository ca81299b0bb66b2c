"""Generates job scripts for PBS Pro and OpenPBS.

The design follows from behavior measured on OpenPBS 23.06:

- No warning signal: `qsig -s USR1` kills the login shell around the script and with it the job. So
  the ranks are given the deadline (--walltime), and a user stops a run with `hpctrain stop`.
- A user may not requeue a job. After exit 75 the script submits a follow-up job, which depends on
  this one with afternotok, so none is left over when a run completes.
- qdel, qrerun and preemption send SIGTERM to every process on the job's first node, and SIGKILL
  after the queue's kill_delay (10 s). The ranks checkpoint in between if mpirun stays alive.
- A user cannot exclude a node. A job avoids a node with a failed GPU only if it can do without it.
- Directives cannot have comments between them. A job starts in $HOME, with a bare environment.
"""

from __future__ import annotations

from hpctrain.errors import UsageError
from hpctrain.host.launcher_env import PALS_SIZE_ENV, WHOLE_NODES_ENV
from hpctrain.launch.attempt_loop import split_bash
from hpctrain.launch.hydra_script import IGNORE_SIGTERM
from hpctrain.launch.job_script import SchedulerBashSnippets, assemble_job_script
from hpctrain.launch.job_spec import BatchJob
from hpctrain.launch.launcher_args import (
    render_build_launch,
    render_launcher_flags,
    render_mpirun_command,
)
from hpctrain.launch.site_profile import Site
from hpctrain.units import format_hms

_SIGTERM_TRAP = """
at_time_limit() { [ "$SECONDS" -ge "$((limit_s - 5))" ]; }
on_term() { # qdel, a preemption, or the time limit
    terminated=yes
    # At the limit the ranks get 3 s to checkpoint: the next job must be submitted before SIGKILL.
    if at_time_limit; then (sleep 3 && signal_launcher KILL) &>/dev/null & fi
}
trap on_term TERM
cd "$PBS_O_WORKDIR" || exit 73
"""
_IDENTIFY_JOB = r"""
job=$PBS_JOBID job_id=$PBS_JOBID
attempt=${HPCTRAIN_ATTEMPT:-1}
mapfile -t allocated < <(sort -u "$PBS_NODEFILE")
hostfiles=$(mktemp -d) || exit 73
temporary+=("$hostfiles")
"""
_READ_JOB_STATE = r"""
read_job_state() { # SIGTERM is a cancellation, unless the time limit has caused it
    left_s=$((limit_s - SECONDS)) interruption=${terminated:+canceled}
    ! at_time_limit || interruption='time-limit'
}
"""
_PROBE_ON = r"""
probe_on() {
    ranks_per_node=1 build_launch "$@"
    timeout -k 1 "$probe_s" "${launch[@]}" "${probe[@]}" </dev/null
}
"""


def render_pbs_script(job: BatchJob, site: Site) -> str:
    """Generate the PBS batch script for a job. Pure.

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
    launcher = _render_cray_mpiexec if site.launcher == "mpiexec" else _render_mpirun_with_hostfile
    identify_job = split_bash(_IDENTIFY_JOB)
    if job.exclusive or "excl" in site.place:
        identify_job.append(f"export {WHOLE_NODES_ENV}=1  # for the warning about idle cores")
    snippets = SchedulerBashSnippets(
        submit_command="qsub",
        directives=[f"#PBS {text}" for text in _qsub_options(job, site)],
        array_index_var="PBS_ARRAY_INDEX",
        editable_settings=(f"cpus_per_rank={job.cpus_per_rank}",),
        signal_traps=split_bash(_SIGTERM_TRAP),
        identify_job=identify_job,
        threads='"$cpus_per_rank"',
        launch=launcher(job, site),
        read_job_state=split_bash(_READ_JOB_STATE),
        before_attempt=['walltime=(--walltime="$((limit_s - SECONDS))")'],
        run_on_nodes=split_bash(_PROBE_ON),
        requeue=_render_follow_up_qsub(job),
    )
    return assemble_job_script(job, site, snippets)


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


def _render_follow_up_qsub(job: BatchJob) -> list[str]:
    """Return the lines that define `requeue`, which submits a job that resumes the run."""
    lines = [
        "requeue() {",
        '    [ -z "${chosen[*]}" ] || echo "job $job: PBS cannot exclude the failed ${chosen[*]}"',
        '    next_env="HPCTRAIN_ATTEMPT=$((attempt + 1)),HPCTRAIN_SUCCEEDS=$job_id"',
    ]
    option = '-W depend=afternotok:"$job_id"'
    if job.is_job_array:
        lines.append("    # Only this task: PBS needs a range, and has no dependency on one task.")
        option = '-J "$PBS_ARRAY_INDEX-$((PBS_ARRAY_INDEX + 1)):2"'
    return [*lines, f'    qsub {option} -v "$next_env" "$script"', "}"]


def _render_cray_mpiexec(job: BatchJob, site: Site) -> list[str]:
    """Return the job script lines that define `build_launch` for Cray's PALS mpiexec."""
    default = '--ppn "$ranks_per_node" --depth "$cpus_per_rank" --cpu-bind depth'
    hosts = _render_hostfile("--hostfile", "", always=False)
    flags = render_launcher_flags(job, site, default)
    lines = [f"export {PALS_SIZE_ENV}=$ranks", 'launch=(mpiexec -n "$ranks")', *hosts, *flags]
    return render_build_launch([*lines, *split_bash(IGNORE_SIGTERM)])


def _render_mpirun_with_hostfile(job: BatchJob, site: Site) -> list[str]:
    """Return the PBS job script lines that define `build_launch` for mpirun."""
    is_open_mpi = site.mpi == "openmpi"
    flag = "--hostfile" if is_open_mpi else "-f"
    slots = " slots=" if is_open_mpi else ":"
    hosts = _render_hostfile(flag, f"{slots}$ranks_per_node", always=site.hosts == "nodefile")
    return render_mpirun_command(job, site, ("PBS_JOBID",), hosts, remote_shell=True)


def _render_hostfile(flag: str, suffix: str, *, always: bool) -> list[str]:
    """Return lines that write a host file and pass it to the launcher.

    Unless `always`, the file is passed only when launching on a subset of the allocated nodes.
    """
    condition = "" if always else "(($# == ${#allocated[@]})) || "
    return [
        f'printf "%s{suffix}\\n" "$@" >"$hostfiles/$1"',
        f'{condition}launch+=({flag} "$hostfiles/$1")',
    ]
