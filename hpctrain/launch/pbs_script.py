"""Job scripts for PBS Pro and OpenPBS.

Why a script looks as it does (measured on OpenPBS 23.06):

- No signals: `qsig -s USR1` kills the login shell around the script and with it the job. The ranks
  know the deadline (--walltime), and a person uses `hpctrain stop`.
- A user may not requeue a job. After exit 75 the script submits its continuation, which waits for
  the end of this job with afternotok; so none is left over when a run completes.
- qdel, qrerun and a preemption send SIGTERM to every process of the job on its first node, and
  SIGKILL after the queue's kill_delay (10 s). The ranks save in between if mpirun stays alive.
- No comments among the directives; a job starts in $HOME, with a bare environment.
"""

from __future__ import annotations

from hpctrain.errors import UsageError
from hpctrain.launch.job_script import Parts, assemble
from hpctrain.launch.job_spec import Job
from hpctrain.launch.launcher_args import MPIRUN, flags, forward_by_open_mpi
from hpctrain.launch.mpirun_session_dir import script_lines
from hpctrain.launch.site_profile import Site
from hpctrain.units import clock_text

_ON_SIGTERM = """
at_limit() { [ "$SECONDS" -ge "$((limit_s - 5))" ]; }
on_term() { # qdel, a preemption, or the time limit
    told=yes
    # Ranks that have not saved by the limit get 3 s: the next job must be submitted before SIGKILL.
    if at_limit; then (sleep 3 && kill -KILL "$launcher") &>/dev/null & fi
}
trap on_term TERM
"""


def render(job: Job, site: Site) -> str:
    """The job script. Local, pure.

    Raises:
        UsageError: the job asks for what PBS has no word for.
    """
    kind = job.gpu_kind and f"--gpus-per-node {job.gpu_kind}:{job.gpus_per_node}"
    if given := job.unknown_to("pbs") or kind:
        raise UsageError(
            f"{given}: PBS has no such request. Sites use --queue, or a resource that the profile "
            "names in `chunk`"
        )
    if job.outlives_nodes:
        raise UsageError("--spare and --at-least: only SLURM lets a job go on without a lost node")
    return assemble(
        job,
        site,
        Parts(
            submit="qsub",
            directives=[f"#PBS {text}" for text in _directives(job, site)],
            index="PBS_ARRAY_INDEX",
            numbers=(f"cpus_per_rank={job.cpus_per_rank}",),
            start=(
                *_ON_SIGTERM.strip().splitlines(),
                'cd "$PBS_O_WORKDIR" || exit 73',
            ),
            begin=('job="$PBS_JOBID"', "attempt=${HPCTRAIN_ATTEMPT:-1}", "unset HPCTRAIN_ATTEMPT"),
            job_id='"$PBS_JOBID"',
            nodes='$(sort -u "$PBS_NODEFILE" | wc -l)',
            threads='"$cpus_per_rank"',
            launch=[
                'nodes=$(sort -u "$PBS_NODEFILE" | wc -l)',
                "ranks=$((nodes * ranks_per_node))",
                *(_pals(job, site) if site.launcher == "mpiexec" else _mpirun(job, site)),
            ],
            walltime=('train+=(--walltime="$((limit_s - SECONDS))")',),
            look="qstat",
            at_limit=(
                "# At the time limit the run goes on, saved in time or not: only people end it.",
                "! at_limit || told=",
            ),
            unless_asked="",
            again=(),
            requeue=(),
            chain=_chain(job),
        ),
    )


def _directives(job: Job, site: Site) -> list[str]:
    chunk = [
        f"{job.nodes}:ncpus={job.ranks_per_node * job.cpus_per_rank}",
        f"mpiprocs={job.ranks_per_node}",
        *([f"ngpus={job.gpus_per_node}"] if job.gpus_per_node else ()),
        *([f"mem={_memory(job.memory)}"] if job.memory else ()),
        *site.chunk,
    ]
    found = [
        f"-N {job.name}",
        f"-o {job.folder}/",
        "-j oe",
        *(["-k doe"] if site.direct_output else ()),
        "-r n" if job.after_stop == "exit" and not job.array else "-r y",
        f"-l select={':'.join(chunk)}",
        f"-l place={site.place}{':excl' if job.exclusive else ''}",
        f"-l walltime={clock_text(job.limit_s)}",
    ]
    if job.array:
        found.append(f"-J {job.tasks}")
    if job.queue:
        found.append(f"-q {job.queue}")
    if job.account:
        found.append(f"-A {job.account}")
    return [*found, *site.directives, *job.directives]


def _memory(text: str) -> str:
    """SLURM's way to write memory in that of PBS."""
    if text == "0":
        raise UsageError(
            "--mem 0: PBS has no word for all memory; --exclusive asks for whole nodes"
        )
    return f"{text.lower()}b"


def _chain(job: Job) -> list[str]:
    following = 'next="HPCTRAIN_ATTEMPT=$((attempt + 1)),HPCTRAIN_SUCCEEDS=$PBS_JOBID"'
    if job.array:
        return [
            following,
            "# An array of this task alone: PBS knows ranges only, and no dependency on one task.",
            'insist qsub -J "$PBS_ARRAY_INDEX-$((PBS_ARRAY_INDEX + 1)):2" -v "$next" "$script"',
        ]
    return [following, 'insist qsub -W depend=afternotok:"$PBS_JOBID" -v "$next" "$script"']


def _pals(job: Job, site: Site) -> list[str]:
    default = '--ppn "$ranks_per_node" --depth "$cpus_per_rank" --cpu-bind depth'
    return [
        'launch=(mpiexec -n "$ranks")',
        *flags(job, site, default),
    ]


def _mpirun(job: Job, site: Site) -> list[str]:
    open_mpi = site.mpi == "openmpi"
    default = (
        '--map-by "ppr:$ranks_per_node:node" --bind-to none'
        if open_mpi
        else '-ppn "$ranks_per_node"'
    )
    slots, flag = (" slots=", "--hostfile") if open_mpi else (":", "-f")
    by_file = [
        "hostfile=$(mktemp) || exit 73",
        f'sort -u "$PBS_NODEFILE" | sed "s/\\$/{slots}$ranks_per_node/" >"$hostfile"',
        f'launch+=({flag} "$hostfile")',
    ]
    return [
        *MPIRUN,
        *(by_file if site.hosts == "nodefile" else ()),
        *flags(job, site, default),
        *(_open_mpi(job, site) if open_mpi else ()),
    ]


def _open_mpi(job: Job, site: Site) -> list[str]:
    return [
        *forward_by_open_mpi(job, site, ("PBS_JOBID",)),
        *script_lines(job, remote_shell=True),
    ]
