"""Job scripts for SLURM.

Why a script looks as it does (measured on SLURM 22.05 and 24.11):

- `--signal=USR1@N` reaches the ranks of srun; with mpirun only the batch shell (`B:`) may get it,
  which passes it on, since SLURM's own signal would go to all processes at once.
- With a container, too, only the batch shell gets it, and asks the ranks by a STOP file: of
  SIGUSR1 Apptainer's own processes between srun and a rank (--sharens) die, and the rank with them.
- The same with the mpirun of MPICH's family: Intel MPI's is a shell script, which would die alone.
- A preemption sends SIGTERM to all processes of the job's steps, and after the grace time to those
  of the batch shell too. So the ranks always hear of it; container_lines.py and mpirun_files.py
  keep the processes around them alive while they save. Those of MPICH survive by themselves.
- `scontrol requeue` ends the running job at once, so it is the last thing a script does.
- From 24.05 on SLURM starts a job that was preempted once more after its end. It may: the run is
  complete, and ends with 0. Forbidden to (Requeue=0), SLURM calls the job PREEMPTED for ever.
- srun takes the cores of a rank from its command line: whether it inherits them changed twice.
- Without `--open-mode=append` a requeued job truncates its own log.
- Of a node that is gone, srun's steps end only when SLURM gives it up (SlurmdTimeout, 5 minutes);
  `--overlap` lets the next step begin on the others.

By its source:

- One task of an array has the array's own id, by which squeue shows all of them: tasks are asked
  for as ARRAY_TASK.
- With `--no-kill` SLURM requeues no job that loses a node, not even that of the batch shell.
"""

from __future__ import annotations

from hpctrain.errors import EXIT_STOPPED, UsageError
from hpctrain.launch.job_script import Parts, assemble
from hpctrain.launch.job_spec import Job, quoted
from hpctrain.launch.launcher_args import MPIRUN, flags, forward_by_open_mpi
from hpctrain.launch.mpirun_session_dir import script_lines
from hpctrain.launch.site_profile import Site
from hpctrain.units import clock_text

_OF_THE_JOB = ("SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_JOB_END_TIME")
_ON = (
    'mapfile -t all < <(scontrol show hostnames "$SLURM_JOB_NODELIST")',
    'read -ra well <<<"${HPCTRAIN_WELL:-${all[*]}}"',
    "unset HPCTRAIN_WELL",
    'on=("${well[@]:0:nodes}")  # the nodes that train',
    "ranks=$((${#on[@]} * ranks_per_node))",
    "# Without memory and GPUs: before SLURM 22.05 steps do not share them.",
    "one=(env -u SLURM_GPUS_PER_NODE srun --mpi=none --overlap --mem=0 --gres=none)",
    "one+=(--nodes=1 --ntasks=1 --ntasks-per-node=1)",
    "# If this node dies, SLURM takes it out of the job, which then stands idle. Another node asks",
    "# for the requeue.",
    "guard='while sleep 120; do",
    '    nodes=$(squeue -h -j "$0" -o %N)',
    '    [ -z "$nodes" ] || scontrol show hostnames "$nodes" | grep -qxF "$1" ||',
    '        scontrol requeue Incomplete "$0"',
    "done'",
    '"${one[@]}" --nodelist="${well[-1]}" bash -c "$guard" "$job" "$SLURMD_NODENAME" &>/dev/null &',
)
_NODES = ('launch+=(--overlap --nodes="${#on[@]}" --nodelist="$(IFS=,; echo "${on[*]}")")',)
_AGAIN = (
    "# Once more in this allocation, if enough of its nodes answer.",
    "steps=$(squeue -h -s -j \"$job\" -o %i | grep -E '\\.[0-9]+$')",
    "timeout 5 scancel --signal=KILL $steps 2>/dev/null  # what the launcher left",
    "mapfile -t well < <({",
    '    for node in "${all[@]}"; do',
    '        timeout -k 1 10 "${one[@]}" --nodelist="$node" true 2>/dev/null && echo "$node" &',
    "    done",
    "    wait",
    "} | sort -V)",
    'echo "job $job: of ${all[*]} these answer: ${well[*]}"',
    'if [ "${#well[@]}" -ge "$at_least" ] && [ -z "$told" ]; then',
    "    export HPCTRAIN_ATTEMPT=$((attempt + 1 - ${SLURM_RESTART_COUNT:-0}))",
    '    export HPCTRAIN_SPENT_S="$SECONDS" HPCTRAIN_WELL="${well[*]}"',
    '    exec bash "$0"',
    "fi",
)


def render(job: Job, site: Site) -> str:
    """The job script. Local, pure.

    Raises:
        UsageError: spare nodes, and a launcher that cannot leave one out, or no second start.
    """
    if job.outlives_nodes and site.launcher != "srun":
        raise UsageError(f"--spare and --at-least: need --launcher srun, not {site.launcher}")
    if job.outlives_nodes and job.after_stop == "exit":
        raise UsageError("--spare and --at-least: nothing starts again with --after-stop exit")
    return assemble(
        job,
        site,
        Parts(
            submit="sbatch",
            directives=[f"#SBATCH {text}" for text in _directives(job, site)],
            index="SLURM_ARRAY_TASK_ID",
            numbers=(
                f"nodes={job.nodes}  # that train; the others are spare",
                f"at_least={job.at_least or job.nodes}  # of them, where no more are left",
            )
            if job.outlives_nodes
            else (),
            start=(
                "# Both ask the ranks to save and stop; TERM (scancel, the time limit) for good.",
                *_on_usr1(job, site),
                "trap 'told=yes; kill -USR1 $$' TERM",
            ),
            begin=(
                'job="${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID"'
                if job.array
                else 'job="$SLURM_JOB_ID"',
                "attempt=$((${HPCTRAIN_ATTEMPT:-1} + ${SLURM_RESTART_COUNT:-0}))",
                *(("SECONDS=$((SECONDS + ${HPCTRAIN_SPENT_S:-0}))",) if job.outlives_nodes else ()),
                "unset HPCTRAIN_ATTEMPT" + (" HPCTRAIN_SPENT_S" if job.outlives_nodes else ""),
                "export SLURM_EXPORT_ENV=ALL  # else srun inherits sbatch --export=NONE",
                'unset "${!SLURM_CPU_BIND@}"  # of a job in which this one was submitted',
            ),
            job_id='"$SLURM_JOB_ID"',
            nodes="$SLURM_JOB_NUM_NODES",
            threads='"$SLURM_CPUS_PER_TASK"',
            launch=[
                *(
                    _ON
                    if job.outlives_nodes
                    else ("ranks=$((SLURM_JOB_NUM_NODES * ranks_per_node))",)
                ),
                *(_srun(job, site) if site.launcher == "srun" else _mpirun(job, site)),
            ],
            walltime=(
                "# hpctrain reads SLURM_JOB_END_TIME, which SLURM sets from 23.02 on.",
                "left_s=$((limit_s - SECONDS))  # less than 0 where it was given more time since",
                '[ -n "${SLURM_JOB_END_TIME:-}" ] || [ "$left_s" -le 0 ] || '
                'train+=(--walltime="$left_s")',
            ),
            look="squeue -j",
            at_limit=(
                "# At the time limit the run goes on, saved in time or not: only people end it.",
                '[ "${told:+$(squeue -h -o %r -j "$job")}" != TimeLimit ] || told=',
                "# Ranks that are preempted while they start die of SIGTERM. That is no failure.",
                f'[ "$rc" -eq 0 ] || [ "$rc" -eq {EXIT_STOPPED} ] ||',
                '    [[ $(squeue -h -O PreemptTime -j "$job") != *[0-9]T[0-9]* ]] || '
                f"rc={EXIT_STOPPED}",
            ),
            unless_asked=' && [ -z "$asked" ]' if _asks_by_file(job, site) else "",
            again=_AGAIN if job.outlives_nodes else (),
            requeue=(
                'insist scontrol requeue "$job"  # the last action: SLURM now ends this script',
            ),
            chain=(
                "unset SLURM_RESTART_COUNT  # it would reach the next job",
                'next="HPCTRAIN_ATTEMPT=$((attempt + 1)),HPCTRAIN_SUCCEEDS=$SLURM_JOB_ID"',
                'insist sbatch --export=ALL,"$next" '
                + ('--array="$SLURM_ARRAY_TASK_ID" ' if job.array else "")
                + '"$script"',
            ),
            find_preemptible=(
                'mode=$(sinfo -h -p "${SLURM_JOB_PARTITION-}" -o %M)',
                '[ -n "$mode" ] ||',
                '    echo "job $job: sinfo named no PreemptMode: a preemption will not save first"',
                'preemptible=$(grep -vx OFF <<<"$mode")',
            ),
        ),
    )


def _asks_by_file(job: Job, site: Site) -> bool:
    """Whether the signal would not reach the ranks, or kill what stands before them."""
    return bool(job.container) or (site.launcher == "mpirun" and site.mpi == "mpich")


def _on_usr1(job: Job, site: Site) -> list[str]:
    if not _asks_by_file(job, site):
        return ["""trap '[ -z "$launcher" ] || kill -USR1 "$launcher" 2>/dev/null' USR1"""]
    return [
        "asked=  # not empty: by the file STOP",
        """trap 'if [ -n "$launcher" ] && touch "$out/STOP"; then asked=yes; fi' USR1""",
    ]


def log_name(job: Job) -> str:
    """File name of the log in the job's folder, with SLURM's own place-holders. Local, pure."""
    return "slurm-%A_%a.log" if job.array else "slurm-%j.log"


def _directives(job: Job, site: Site) -> list[str]:
    batch_only = "" if site.launcher == "srun" and not job.container else "B:"
    found = [
        f"--job-name={job.name}",
        f"--output={job.folder}/{log_name(job)}",
        "--open-mode=append",
        "--no-requeue" if job.after_stop == "exit" else "--requeue",
        f"--signal={batch_only}USR1@{job.lead}",
        f"--nodes={job.nodes + job.spare}",
        *(["--no-kill"] if job.outlives_nodes else ()),
        f"--ntasks-per-node={job.ranks_per_node}",
        f"--cpus-per-task={job.cpus_per_rank}",
        f"--time={clock_text(job.limit_s, days=True)}",
    ]
    if job.gpus_per_node:
        option = "gres=gpu:" if site.gpu_request == "gres" else "gpus-per-node="
        kind = f"{job.gpu_kind}:" if job.gpu_kind else ""
        found.append(f"--{option}{kind}{job.gpus_per_node}")
    if job.array:
        found.append(f"--array={job.tasks}")
    if job.queue:
        found.append(f"--partition={job.queue}")
    for name, value in (
        ("account", job.account),
        ("mem", job.memory),
        ("qos", job.qos),
        ("constraint", job.constraint),
    ):
        if value:
            found.append(f"--{name}={value}")
    if job.exclusive:
        found.append("--exclusive")
    return [*found, *site.directives, *job.directives]


def _srun(job: Job, site: Site) -> list[str]:
    mpi = f" --mpi={quoted(site.srun_mpi)}" if site.srun_mpi else ""
    return [
        "# Every start gets a step of another number: a node that crashed may still hold the PMIx",
        "# socket of the old step, and a requeued job counts its steps from 0 again.",
        'for ((step = 0; step < "${SLURM_RESTART_COUNT:-0}"; step++)); do',
        "    srun --mpi=none --nodes=1 --ntasks=1 --ntasks-per-node=1 true",
        "done",
        f'launch=(srun{mpi} --ntasks="$ranks" --ntasks-per-node="$ranks_per_node")',
        'launch+=(--cpus-per-task="$SLURM_CPUS_PER_TASK")',
        "# Ranks leave one by one: killed with the first, they would hide its code (75). What is",
        "# left half a minute later hangs, and is killed.",
        "launch+=(--kill-on-bad-exit=0 --wait=30)",
        *(_NODES if job.outlives_nodes else ()),
        *flags(job, site, ""),
    ]


def _mpirun(job: Job, site: Site) -> list[str]:
    if site.mpi == "mpich":
        return [*MPIRUN, *flags(job, site, '-ppn "$ranks_per_node"')]
    default = '--map-by "ppr:$ranks_per_node:node" --bind-to none'
    return [
        *MPIRUN,
        *flags(job, site, default),
        *forward_by_open_mpi(job, site, _OF_THE_JOB),
        *script_lines(job, remote_shell=bool(site.agent)),
    ]
