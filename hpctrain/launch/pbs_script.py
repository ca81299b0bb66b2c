"""Generates job scripts for PBS Pro and OpenPBS.

The design follows from behavior measured on OpenPBS 23.06:

- No warning signal: `qsig -s USR1` kills the login shell around the script and with it the job. So
  the ranks are given the deadline (--walltime), and a user stops a run with `hpctrain stop`.
- A user may not requeue a job. After exit 75 the script submits a follow-up job, which depends on
  this one with afternotok, so none is left over when a run completes.
- qdel, qrerun and preemption send SIGTERM to every process on the job's first node, and SIGKILL
  after the queue's kill_delay (10 s). The ranks checkpoint in between if mpirun stays alive.
- Directives cannot have comments between them. A job starts in $HOME, with a bare environment.
"""

from __future__ import annotations

from hpctrain.errors import UsageError
from hpctrain.launch.job_script import SchedulerBashSnippets, assemble_job_script
from hpctrain.launch.job_spec import BatchJob
from hpctrain.launch.launcher_args import render_launcher_flags, render_mpirun_command
from hpctrain.launch.site_profile import Site
from hpctrain.units import format_hms

_SIGTERM_TRAP = """
at_time_limit() { [ "$SECONDS" -ge "$((limit_s - 5))" ]; }
on_term() { # qdel, a preemption, or the time limit
    cancelled=yes
    # At the limit the ranks get 3 s to checkpoint: the next job must be submitted before SIGKILL.
    if at_time_limit; then (sleep 3 && kill -KILL "$launcher_pid") &>/dev/null & fi
}
trap on_term TERM
"""


def render_pbs_script(job: BatchJob, site: Site) -> str:
    """Generate the PBS batch script for a job. Local, pure.

    Raises:
        UsageError: The job uses an option that PBS does not support.
    """
    gpu_type_option = job.gpu_kind and f"--gpus-per-node {job.gpu_kind}:{job.gpus_per_node}"
    if unsupported := job.find_unsupported_option("pbs") or gpu_type_option:
        raise UsageError(
            f"{unsupported}: PBS has no such request. Sites use --queue, or a resource that "
            "the profile names in `chunk`"
        )
    if job.survives_node_failure:
        raise UsageError("--spare and --min-nodes: only SLURM lets a job survive a node failure")
    launcher = _render_cray_mpiexec if site.launcher == "mpiexec" else _render_mpirun_with_hostfile
    snippets = SchedulerBashSnippets(
        submit_command="qsub",
        directives=[f"#PBS {text}" for text in _qsub_options(job, site)],
        array_index_var="PBS_ARRAY_INDEX",
        editable_settings=(f"cpus_per_rank={job.cpus_per_rank}",),
        signal_traps=(*_SIGTERM_TRAP.strip().splitlines(), 'cd "$PBS_O_WORKDIR" || exit 73'),
        identify_attempt=(
            'job="$PBS_JOBID"',
            "attempt=${HPCTRAIN_ATTEMPT:-1}",
            "unset HPCTRAIN_ATTEMPT",
        ),
        job_id='"$PBS_JOBID"',
        node_count='$(sort -u "$PBS_NODEFILE" | wc -l)',
        threads='"$cpus_per_rank"',
        launch=[
            'nodes=$(sort -u "$PBS_NODEFILE" | wc -l)',
            "ranks=$((nodes * ranks_per_node))",
            *launcher(job, site),
        ],
        walltime=('train+=(--walltime="$((limit_s - SECONDS))")',),
        queue_command="qstat",
        detect_time_limit=(
            "# SIGTERM at the time limit is no cancellation: resubmit even without a checkpoint.",
            "! at_time_limit || cancelled=",
        ),
        stop_file_condition="",
        restart_in_place=(),
        requeue=(),
        chain=_render_follow_up_qsub(job),
    )
    return assemble_job_script(job, site, snippets)


def _qsub_options(job: BatchJob, site: Site) -> list[str]:
    """Return the options for the script's #PBS lines."""
    chunk = [
        f"{job.nodes}:ncpus={job.ranks_per_node * job.cpus_per_rank}",
        f"mpiprocs={job.ranks_per_node}",
        *([f"ngpus={job.gpus_per_node}"] if job.gpus_per_node else ()),
        *([f"mem={_to_pbs_memory(job.memory)}"] if job.memory else ()),
        *site.chunk,
    ]
    options = [
        f"-N {job.name}",
        f"-o {job.folder}/",
        "-j oe",
        *(["-k doe"] if site.direct_output else ()),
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
    """Return PBS job script lines that submit another job, which resumes interrupted training."""
    set_next_env = 'next_env="HPCTRAIN_ATTEMPT=$((attempt + 1)),HPCTRAIN_SUCCEEDS=$PBS_JOBID"'
    if job.is_job_array:
        return [
            set_next_env,
            "# Resubmit only this task: PBS needs a range, and has no dependency on a single task.",
            'retry qsub -J "$PBS_ARRAY_INDEX-$((PBS_ARRAY_INDEX + 1)):2" -v "$next_env" "$script"',
        ]
    return [set_next_env, 'retry qsub -W depend=afternotok:"$PBS_JOBID" -v "$next_env" "$script"']


def _render_cray_mpiexec(job: BatchJob, site: Site) -> list[str]:
    """Return job script lines that build the command of Cray's MPI launcher (PALS mpiexec).

    The command is stored in the bash array `launch`.
    """
    default = '--ppn "$ranks_per_node" --depth "$cpus_per_rank" --cpu-bind depth'
    return ['launch=(mpiexec -n "$ranks")', *render_launcher_flags(job, site, default)]


def _render_mpirun_with_hostfile(job: BatchJob, site: Site) -> list[str]:
    """Return PBS job script lines that build the mpirun command.

    If the cluster's settings ask for it, they also write a host file from $PBS_NODEFILE.
    """
    slots, flag = (" slots=", "--hostfile") if site.mpi == "openmpi" else (":", "-f")
    hostfile_lines = [
        "hostfile=$(mktemp) || exit 73",
        f'sort -u "$PBS_NODEFILE" | sed "s/\\$/{slots}$ranks_per_node/" >"$hostfile"',
        f'launch+=({flag} "$hostfile")',
    ]
    host_lines = hostfile_lines if site.hosts == "nodefile" else []
    return render_mpirun_command(job, site, ("PBS_JOBID",), host_lines, remote_shell=True)
