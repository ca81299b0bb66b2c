"""Generates SLURM job scripts.

The design follows from behavior measured on SLURM 22.05 and 24.11:

- `--signal=USR1@N` reaches the ranks of srun. With mpirun only the batch shell (`B:`) may get it
  and forwards it, since SLURM's own signal would go to all processes at once.
- With a container, too, only the batch shell gets it, and stops the ranks through a STOP file:
  SIGUSR1 kills Apptainer's processes between srun and a rank (--sharens), and the rank with them.
- The same holds for MPICH-family mpirun: Intel MPI's is a shell script, which would die alone.
- In both cases, a user's program still gets the signal, from a job step of its own. Hydra would
  send it to a rank's whole process group, in which data-loading workers inherit the handler.
- Preemption sends SIGTERM to all processes of the job's steps, and after the grace time to those
  of the batch shell too, so the ranks always receive it. container_job_script.py and
  mpirun_session_dir.py keep the processes around them alive while they write a checkpoint, and
  hydra_script.py does so for the MPICH family.
- `scontrol requeue` sends the script SIGTERM at once and SIGKILL after KillWait, so it comes last.
  Only the excluded nodes are set after it, because SLURM changes them only for a pending job.
- From 24.05 on, SLURM restarts a preempted job once more after it ends. That is harmless: the run
  is complete and exits with 0. With Requeue=0, SLURM would show the job as PREEMPTED for ever.
- srun gets the cores per rank on its command line, because whether it inherits them changed twice.
- Without `--open-mode=append` a requeued job truncates its own log.
- Job steps on a failed node end only when SLURM gives the node up (SlurmdTimeout, 5 minutes).
  `--overlap` lets the next step start on the other nodes.

From SLURM's source code:

- One task of an array has the array's own id, for which squeue shows all tasks. So tasks are
  queried as ARRAY_TASK.
- With `--no-kill` SLURM does not requeue a job that loses a node, not even the batch node.
"""

from __future__ import annotations

from hpctrain.errors import UsageError
from hpctrain.launch.attempt_loop import split_bash
from hpctrain.launch.hydra_script import UNBIND_PROXIES
from hpctrain.launch.job_script import SchedulerBashSnippets, assemble_job_script
from hpctrain.launch.job_spec import BatchJob, shell_quote
from hpctrain.launch.launcher_args import (
    env_vars_for_ranks,
    render_build_launch,
    render_launcher_flags,
    render_mpirun_command,
    uses_hydra,
)
from hpctrain.launch.site_profile import Site
from hpctrain.units import format_hms

_FORWARDED_JOB_VARS = ("SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_JOB_END_TIME")
_IDENTIFY_JOB = r"""
attempt=$((${HPCTRAIN_ATTEMPT:-1} + ${SLURM_RESTART_COUNT:-0}))
mapfile -t allocated < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
export SLURM_EXPORT_ENV=ALL  # else srun inherits sbatch --export=NONE
"""
_SHARE_ALL_CORES = r"""
share_all_cores() { # divide the physical cores of the smallest node among its ranks
    node_cpus=$(tr , '\n' <<<"$SLURM_JOB_CPUS_PER_NODE" | cut -d'(' -f1 | sort -n | head -n 1)
    cpus_per_core=$(sinfo -ahN -n "$SLURM_JOB_NODELIST" -o '%c %X %Y' |
        awk '{ print int($1 / ($2 * $3)) }' | sort -n | tail -n 1)
    if ((${cpus_per_core:-0} < 1)); then
        echo "job $job: sinfo does not describe the nodes, so each CPU counts as a physical core"
        cpus_per_core=1
    fi
    threads=$((node_cpus / cpus_per_core / ranks_per_node))
    ((threads > 0)) || threads=1 cpus_per_core=1
    if compgen -f -- "$out/checkpoints/step-" >/dev/null; then  # threads affect the rounding
        earlier=$(sed -nE 's/.*"OMP_NUM_THREADS": "([1-9][0-9]*)".*/\1/p' "$out/env.json")
        if ((${earlier:=1} <= threads)); then
            threads=$earlier
        else
            echo "job $job: too few cores for the run's $earlier threads, so rounding may differ"
        fi
    fi
    SLURM_CPUS_PER_TASK=$((threads * cpus_per_core))  # not exported: a follow-up job counts again
}
# A job that is submitted from inside another job inherits this variable, and SLURM sets it to 1.
[ "${SLURM_CPUS_PER_TASK-}" != 1 ] || unset SLURM_CPUS_PER_TASK
threads=${SLURM_CPUS_PER_TASK:-1}
[ -n "${SLURM_CPUS_PER_TASK-}${SLURM_HINT-}${SLURM_THREADS_PER_CORE-}" ] || share_all_cores
: "${SLURM_CPUS_PER_TASK:=1}"
"""
_SIGNAL_PROGRAMS = r"""
# Only what `hpctrain run` has started gets the signal, and only if it catches or blocks it.
send_usr1='for pid in $(grep -lsxzF "$0" /proc/[0-9]*/environ | cut -d/ -f3); do
    grep -qsxz HPCTRAIN_REPORT_START=1 "/proc/$pid/environ" || continue
    read -r parent blocked caught < <(grep -E "^(PPid|SigBlk|SigCgt)" "/proc/$pid/status" |
        cut -f2 | paste -s)
    [ "$(cksum <"/proc/$pid/cmdline")" != "$(cksum <"/proc/$parent/cmdline")" ] || continue  # fork
    (((0x$blocked | 0x$caught) >> ($(kill -l USR1) - 1) & 1)) && pids+=("$pid")
done
kill -USR1 "${pids[@]}" || echo "$HOSTNAME: found no program that takes SIGUSR1"'
signal_programs() { # on the nodes that are its arguments
    env -u SLURM_GPUS_PER_NODE srun --mpi=none --overlap --mem=0 --gres=none --nodes=$# \
        --ntasks=$# --ntasks-per-node=1 --nodelist="$(IFS=,; echo "$*")" \
        bash -c "$send_usr1" "HPCTRAIN_REPORTS=$reports" 2>/dev/null ||
        echo "job $job: srun has failed to pass SIGUSR1 on to the program"
}
warn_programs() { # only a tracked program reads and removes the STOP file
    [ -n "$(read_run_code)" ] && touch "$(current)/STOP" && made_stop_file=yes
    [ -n "$terminated" ] || (signal_programs "${active[@]}" &)  # SIGTERM reaches all processes
}
"""
_READ_JOB_STATE = r"""
read_job_state() { # SIGTERM is a cancellation, unless the time limit has caused it
    left_s=$((limit_s - SECONDS)) interruption=${warned:+time-limit}
    [ -z "${SLURM_JOB_END_TIME-}" ] || left_s=$((SLURM_JOB_END_TIME - $(date +%s)))
    if [ -n "$terminated" ]; then
        [ "$(squeue -h -o %r -j "$job")" = TimeLimit ] || interruption=canceled
    elif [[ ${rc:-0} != 0 && $(squeue -h -O PreemptTime -j "$job") = *[0-9]T[0-9]* ]]; then
        interruption=preempted
    fi
}
"""
_SET_WALLTIME = r"""
walltime=()  # hpctrain reads SLURM_JOB_END_TIME (from 23.02 on); a limit may have been extended
[[ -n ${SLURM_JOB_END_TIME-} || $SECONDS -ge $limit_s ]] ||
    walltime=(--walltime="$((limit_s - SECONDS))")
"""
_MONITOR_BATCH_NODE = r"""
# If the batch node dies, SLURM drops it and the job idles, so another node requeues the job.
# That step has no memory and no GPUs: before SLURM 22.05 steps do not share them.
monitor='while sleep 120; do
    nodes=$(squeue -h -j "$0" -o %N)
    [ -z "$nodes" ] || scontrol show hostnames "$nodes" | grep -qxF "$1" ||
        scontrol requeue Incomplete "$0"OR_SUBMIT
done'
read -ra others <<<"${healthy:-${allocated[*]}}"
env -u SLURM_GPUS_PER_NODE srun --mpi=none --overlap --mem=0 --gres=none --nodes=1 --ntasks=1 \
    --ntasks-per-node=1 --nodelist="${others[-1]}" \
    bash -c "$monitor" "$job" "$SLURMD_NODENAME"FOLLOW_UP &>/dev/null &
"""
_OR_SUBMIT = r""" || {  # the site may forbid that
        unset $(compgen -e SLURM_ | grep -v ^SLURM_CONF)  # the next job would inherit this step
        sbatch "${@:2}" && exec scancel "$0"
    }"""
_END_FAILED_STEP = r"""
# srun's --wait also counts from a rank that succeeds, and --kill-on-bad-exit from one that stops.
# So the script looks for srun's report of a failed rank, if no other job writes to the same log.
log=$(readlink /proc/$$/fd/2) srun_wait_s=0
if ! [[ -f $log && ${log##*/} =~ $job|$job_id ]]; then
    echo "job $job: no log file is named after it, so all ranks end 30 s after the first"
    srun_wait_s=30
fi
end_failed_step() {
    ((srun_wait_s == 0)) || return
    ending=$(grep -aoEm 1 'srun: error: \S+: tasks? [0-9,-]+: .*' \
        <(tail -f -s 0.5 -c +"$((log_size + 1))" --pid="$launcher_pid" "$log")) || return
    # Ranks that call sys.exit or meet a permanent error get time: a kill would hide their code.
    case $ending in
        *'code 75') sleep 90 ;;  # the other ranks may still be saving
        *'code '[2-9] | *'code '6[59] | *'code '7[38]) sleep 30 ;;
        *Terminated | *'code 143' | *'signal 1') sleep 30 ;;  # the others may handle the signal
        *Killed | *'Out Of Memory')  # tracked ranks then abort at once, unless they hang in NCCL
            touch "$reports/killed"
            [ -z "$(read_run_code)" ] && sleep 1 || sleep 10 ;;
        *'code 1') ! grep -qs '"kind": "exit"' "$reports"/*.json || sleep 30 ;;&
        *) [ -z "$(read_run_code)" ] && sleep 1 || sleep 30 ;;  # tracked ranks end themselves
    esac
    signal_launcher TERM
}
"""
_PROBE_ON = r"""
probe_on() {
    timeout -k 1 "$probe_s" srun --mpi=none --overlap --mem=0 --nodes=$# --ntasks=$# \
        --ntasks-per-node=1 --nodelist="$(IFS=,; echo "$*")" "${probe[@]}"
}
"""
_CANCEL_STEPS = r"""
squeue -h -s -j "$job" -o %i | grep -E '\.[0-9]+$' | xargs -r timeout 5 scancel --signal=KILL >&2
"""
_CHOOSE_EXCLUDED_NODES = r"""
requeue() { # without the failed nodes, if the job can run without them
    excluded=$(squeue -h -j "$job" -o %x | grep -vxF '(null)') failed=$(IFS=,; echo "${chosen[*]}")
    if [ -n "$failed" ] && sbatch --test-only --exclude="${excluded:+$excluded,}$failed" "$0"; then
        excluded=${excluded:+$excluded,}$failed
        echo "job $job: the next attempt avoids $excluded"
    elif [ -n "$failed" ]; then
        echo "job $job: the next attempt cannot do without $failed"
        failed=''
    fi"""
_REQUEUE = r"""
    (   # SLURM then kills this script, and accepts excluded nodes only afterwards.
        trap '' TERM
        scontrol requeue "$job" || exit
        [ -z "$failed" ] || scontrol update JobId="$job" ExcNodeList="$excluded" || :
    )
}
"""
_SUBMIT_FOLLOW_UP = r"""
    unset SLURM_RESTART_COUNT  # the next job would inherit it
    sbatch OPTIONS \
        ${excluded:+--exclude="$excluded"} "$script"
}
"""


def render_slurm_script(job: BatchJob, site: Site) -> str:
    """Generate the SLURM batch script for a job. Pure.

    Raises:
        UsageError: The job has spare nodes or --min-nodes, but the launcher is not srun.
    """
    before_attempt = split_bash(_SET_WALLTIME)
    if job.survives_node_failure:
        if site.launcher != "srun":  # mpirun starts its daemons on all nodes of the job
            raise UsageError(f"--spare and --min-nodes: need --launcher srun, not {site.launcher}")
        before_attempt += _render_batch_node_monitor(job)
    job_ref = "${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID" if job.is_job_array else "$SLURM_JOB_ID"
    launcher = _render_srun_command if site.launcher == "srun" else _render_mpirun_command
    requeue = _REQUEUE
    if job.after_stop == "chain":
        requeue = _SUBMIT_FOLLOW_UP.replace("OPTIONS", _render_follow_up_options(job))
    identify_job = [f"job={job_ref} job_id=$SLURM_JOB_ID", *split_bash(_IDENTIFY_JOB)]
    if job.shares_all_cores:
        identify_job += split_bash(_SHARE_ALL_CORES)
    snippets = SchedulerBashSnippets(
        submit_command="sbatch",
        directives=[f"#SBATCH {text}" for text in _sbatch_options(job, site)],
        array_index_var="SLURM_ARRAY_TASK_ID",
        signal_traps=(
            "# Both signals make the ranks checkpoint and exit. TERM: scancel or the time limit.",
            *_render_usr1_trap(job, site),
            "trap 'terminated=yes warned=yes; kill -USR1 $$' TERM",
            'unset "${!SLURM_CPU_BIND@}"  # inherited if submitted from inside a job',
        ),
        identify_job=identify_job,
        threads='"$threads"' if job.shares_all_cores else '"$SLURM_CPUS_PER_TASK"',
        launch=launcher(job, site),
        read_job_state=split_bash(_READ_JOB_STATE),
        before_attempt=before_attempt,
        run_on_nodes=split_bash(_PROBE_ON),
        before_probe=split_bash(_CANCEL_STEPS),
        requeue=split_bash(_CHOOSE_EXCLUDED_NODES + requeue),
        find_preemptible=(
            'preempt_mode=$(sinfo -h -p "${SLURM_JOB_PARTITION-}" -o %M)',
            '[ -n "$preempt_mode" ] ||',
            '    echo "job $job: sinfo shows no PreemptMode: no checkpoint on preemption"',
            'preemptible=$(grep -vx OFF <<<"$preempt_mode")',
        ),
        watchdogs=["end_failed_step"] if site.launcher == "srun" else [],
    )
    return assemble_job_script(job, site, snippets)


def _render_follow_up_options(job: BatchJob) -> str:
    """Return the options of sbatch for a job that continues this one."""
    task = ' --array="$SLURM_ARRAY_TASK_ID"' if job.is_job_array else ""
    return '--export="ALL,HPCTRAIN_ATTEMPT=$((attempt + 1)),HPCTRAIN_SUCCEEDS=$job_id"' + task


def _render_batch_node_monitor(job: BatchJob) -> list[str]:
    """Return the lines with which another node continues a job that has lost its script's node."""
    or_submit = follow_up = ""
    if job.after_stop == "chain":
        or_submit = _OR_SUBMIT
        follow_up = f' {_render_follow_up_options(job)} "$script"'
    text = _MONITOR_BATCH_NODE.replace("OR_SUBMIT", or_submit)
    return split_bash(text.replace("FOLLOW_UP", follow_up))


def _must_stop_ranks_via_file(job: BatchJob, site: Site) -> bool:
    """Return True if the job script must stop training by creating a file instead of by SIGUSR1.

    Training watches for this STOP file in its output folder.

    The signal would kill Apptainer's helper processes or an MPICH-family mpirun.
    """
    return bool(job.container) or uses_hydra(site)


def _render_usr1_trap(job: BatchJob, site: Site) -> list[str]:
    """Return the bash trap that relays SLURM's time-limit warning (SIGUSR1) to the ranks.

    It forwards the signal, or creates the STOP file that training watches for.
    """
    relay = "signal_launcher USR1"
    functions = []
    if job.own_checkpoints:
        # The content "job" distinguishes this STOP file from that of `hpctrain stop`.
        relay = '[ ! -e "$out/STOP" ] && echo job >"$out/STOP" && made_stop_file=yes'
    elif _must_stop_ranks_via_file(job, site) and job.user_argv:
        relay = "warn_programs"
        functions = split_bash(_SIGNAL_PROGRAMS)
    elif _must_stop_ranks_via_file(job, site):
        relay = 'touch "$(current)/STOP" && made_stop_file=yes'
    return [*functions, f"""trap 'warned=yes; [ -n "$launcher_pid" ] && {relay}' USR1"""]


def _sbatch_options(job: BatchJob, site: Site) -> list[str]:
    """Return the options for the script's #SBATCH lines."""
    signals_ranks = site.launcher == "srun" and not job.container and not job.own_checkpoints
    batch_only = "" if signals_ranks else "B:"
    requeue_options = {"requeue": ["--requeue"], "chain": [], "exit": ["--no-requeue"]}
    node_failure_options = ["--no-kill"] if job.survives_node_failure else []
    core_options = [] if job.shares_all_cores else [f"--cpus-per-task={job.cpus_per_rank}"]
    options = [
        f"--job-name={job.name}",
        f"--output={job.folder}/slurm-{'%A_%a' if job.is_job_array else '%j'}.log",
        "--open-mode=append",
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


def _render_srun_command(job: BatchJob, site: Site) -> list[str]:
    """Return the job script lines that define `build_launch` for srun."""
    mpi = f" --mpi={shell_quote(site.srun_mpi)}" if site.srun_mpi else ""
    lines = [
        f'launch=(srun{mpi} --ntasks="$ranks" --ntasks-per-node="$ranks_per_node")',
        'launch+=(--cpus-per-task="$SLURM_CPUS_PER_TASK")',
        'launch+=(--kill-on-bad-exit=0 --wait="$srun_wait_s")',
        "log_size=$(stat -Lc %s /proc/$$/fd/2)  # where this attempt's output begins",
    ]
    if job.survives_node_failure:
        lines.append('launch+=(--overlap --nodes=$# --nodelist="$(IFS=,; echo "$*")")')
    return [
        "# Skip step ids after a requeue: a crashed node may still hold an old step's PMIx socket.",
        'for ((step = 0; step < "${SLURM_RESTART_COUNT:-0}"; step++)); do',
        "    srun --mpi=none --nodes=1 --ntasks=1 --ntasks-per-node=1 true",
        "done",
        *split_bash(_END_FAILED_STEP),
        *render_build_launch([*lines, *render_launcher_flags(job, site, "")]),
    ]


def _render_mpirun_command(job: BatchJob, site: Site) -> list[str]:
    """Return SLURM job script lines that define `build_launch` for mpirun."""
    lines = render_mpirun_command(job, site, _FORWARDED_JOB_VARS, [], remote_shell=bool(site.agent))
    if uses_hydra(site) and "SLURM_CPU_BIND" not in env_vars_for_ranks(job, site):
        lines += split_bash(UNBIND_PROXIES)
    return lines
