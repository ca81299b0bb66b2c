"""Generates SLURM job scripts.

The design follows from behavior measured on SLURM 22.05 and 24.11:

- `--signal=USR1@N` reaches the ranks of srun. With mpirun only the batch shell (`B:`) may get it
  and forwards it, since SLURM's own signal would go to all processes at once.
- With a container, too, only the batch shell gets it, and stops the ranks through a STOP file:
  SIGUSR1 kills Apptainer's processes between srun and a rank (--sharens), and the rank with them.
- The same holds for MPICH-family mpirun: Intel MPI's is a shell script, which would die alone.
- Preemption sends SIGTERM to all processes of the job's steps, and after the grace time to those
  of the batch shell too, so the ranks always receive it. container_job_script.py and
  mpirun_session_dir.py keep the processes around them alive while they write a checkpoint. Those
  of MPICH survive by themselves.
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

from hpctrain.errors import EXIT_STOPPED, UsageError
from hpctrain.launch.job_script import SchedulerBashSnippets, assemble_job_script
from hpctrain.launch.job_spec import BatchJob, shell_quote
from hpctrain.launch.launcher_args import render_launcher_flags, render_mpirun_command
from hpctrain.launch.site_profile import Site
from hpctrain.transport.failure_detection.failed_nodes import FAILED_NODES_ENV
from hpctrain.units import format_hms

_FORWARDED_JOB_VARS = ("SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_JOB_END_TIME")
_COUNT_RANKS = "ranks=$((SLURM_JOB_NUM_NODES * ranks_per_node))"
_SELECT_NODES_LINES = (
    'mapfile -t all_nodes < <(scontrol show hostnames "$SLURM_JOB_NODELIST")',
    'read -ra healthy <<<"${HPCTRAIN_WELL:-${all_nodes[*]}}"',
    "unset HPCTRAIN_WELL",
    'active=("${healthy[@]:0:nodes}")  # the nodes that train; the rest are spares',
    "ranks=$((${#active[@]} * ranks_per_node))",
    "# Runs one helper task, without memory and GPUs: before SLURM 22.05 steps do not share them.",
    "helper=(env -u SLURM_GPUS_PER_NODE srun --mpi=none --overlap --mem=0 --gres=none)",
    "helper+=(--nodes=1 --ntasks=1 --ntasks-per-node=1)",
    "# If the batch node dies, SLURM drops it and the job idles. So a monitor on another node",
    "# requeues the job.",
    "monitor='while sleep 120; do",
    '    nodes=$(squeue -h -j "$0" -o %N)',
    '    [ -z "$nodes" ] || scontrol show hostnames "$nodes" | grep -qxF "$1" ||',
    '        scontrol requeue Incomplete "$0"',
    "done'",
    '"${helper[@]}" --nodelist="${healthy[-1]}" bash -c "$monitor" "$job" "$SLURMD_NODENAME" '
    "&>/dev/null &",
)
_ACTIVE_NODES_FLAGS = (
    'launch+=(--overlap --nodes="${#active[@]}" --nodelist="$(IFS=,; echo "${active[*]}")")'
)
_RESTART_IN_PLACE_LINES = (
    "# Restart in this allocation if enough of its nodes respond.",
    "steps=$(squeue -h -s -j \"$job\" -o %i | grep -E '\\.[0-9]+$')",
    "timeout 5 scancel --signal=KILL $steps 2>/dev/null  # leftover job steps",
    "mapfile -t healthy < <({",
    '    for node in "${all_nodes[@]}"; do',
    '        [ "$(jobs -pr | wc -l)" -lt "$max_probes" ] || wait -n',
    '        timeout -k 1 "$probe_s" "${helper[@]}" --nodelist="$node" true 2>/dev/null &&',
    '            echo "$node" &',
    "    done",
    "    wait",
    "} | sort -V)",
    'echo "job $job: allocated nodes: ${all_nodes[*]}; responding: ${healthy[*]}"',
    "mapfile -t others < <(printf '%s\\n' \"${healthy[@]}\" |",
    f'    grep -vxFf <(cat "${FAILED_NODES_ENV}" 2>/dev/null))',
    '[ "${#others[@]}" -lt "$nodes" ] || healthy=("${others[@]}")  # a hung node may still respond',
    'if [ "${#healthy[@]}" -ge "$min_nodes" ] && [ -z "$cancelled" ]; then',
    "    export HPCTRAIN_ATTEMPT=$((attempt + 1 - ${SLURM_RESTART_COUNT:-0}))",
    '    export HPCTRAIN_SPENT_S="$SECONDS" HPCTRAIN_WELL="${healthy[*]}"',
    '    exec bash "$0"',
    "fi",
)
_TRACK_FAILED_NODES_LINES = (
    f'export {FAILED_NODES_ENV}=$(realpath -m "$failure_file.nodes")  # the ranks list them here',
    f'rm -f "${FAILED_NODES_ENV}"',
)
_CHOOSE_EXCLUDED_NODES_LINES = (
    "# Avoid the nodes that made this attempt fail, if the job can run without them.",
    "excluded=$(squeue -h -j \"$job\" -o %x | grep -vxF '(null)')",
    f'failed=$([ ! -s "${FAILED_NODES_ENV}" ] || scontrol show hostnames "$SLURM_JOB_NODELIST" |',
    f'    grep -xFf "${FAILED_NODES_ENV}" | paste -sd,)',
    'if [ -n "$failed" ]; then',
    '    if reply=$(sbatch --test-only --exclude="${excluded:+$excluded,}$failed" "$0" 2>&1); then',
    "        excluded=${excluded:+$excluded,}$failed",
    '        echo "job $job: the next attempt avoids $excluded"',
    "    else",
    '        echo "job $job: the next attempt cannot do without $failed: $reply"',
    "        failed=",
    "    fi",
    "fi",
)
_REQUEUE_LINES = (
    *_CHOOSE_EXCLUDED_NODES_LINES,
    "requeue() { # SLURM then kills this script, and accepts excluded nodes only afterwards",
    "    (",
    "        trap '' TERM",
    '        scontrol requeue "$job" || exit',
    '        [ -z "$failed" ] || scontrol update JobId="$job" ExcNodeList="$excluded" || :',
    "    )",
    "}",
    "retry requeue",
)


def render_slurm_script(job: BatchJob, site: Site) -> str:
    """Generate the SLURM batch script for a job. Local, pure.

    Raises:
        UsageError: The job has spare nodes or --min-nodes, but the launcher is not srun or restarts
            are disabled.
    """
    elastic = job.survives_node_failure
    if elastic and site.launcher != "srun":
        raise UsageError(f"--spare and --min-nodes: need --launcher srun, not {site.launcher}")
    if elastic and job.after_stop == "exit":
        raise UsageError("--spare and --min-nodes: nothing restarts with --after-stop exit")
    node_counts = (
        f"nodes={job.nodes}  # nodes that train; the others are spares",
        f"min_nodes={job.min_nodes or job.nodes}  # fewest nodes to continue on after failures",
        "probe_s=10  # time for a node to answer after a failure; raise it if SLURM is busy",
        "max_probes=32  # nodes that are asked at a time",
    )
    task = '--array="$SLURM_ARRAY_TASK_ID" ' if job.is_job_array else ""
    job_ref = "${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID" if job.is_job_array else "$SLURM_JOB_ID"
    count_ranks = _SELECT_NODES_LINES if elastic else [_COUNT_RANKS]
    launcher = _render_srun_command if site.launcher == "srun" else _render_mpirun_command
    stops_via_file = _must_stop_ranks_via_file(job, site)
    snippets = SchedulerBashSnippets(
        submit_command="sbatch",
        directives=[f"#SBATCH {text}" for text in _sbatch_options(job, site)],
        array_index_var="SLURM_ARRAY_TASK_ID",
        editable_settings=node_counts if elastic else (),
        signal_traps=(
            "# Both signals make the ranks checkpoint and exit. TERM: scancel or the time limit.",
            *_render_usr1_trap(job, site),
            "trap 'cancelled=yes; kill -USR1 $$' TERM",
        ),
        identify_attempt=(
            f'job="{job_ref}"',
            "attempt=$((${HPCTRAIN_ATTEMPT:-1} + ${SLURM_RESTART_COUNT:-0}))",
            *(("SECONDS=$((SECONDS + ${HPCTRAIN_SPENT_S:-0}))",) if elastic else ()),
            "unset HPCTRAIN_ATTEMPT" + (" HPCTRAIN_SPENT_S" if elastic else ""),
            "export SLURM_EXPORT_ENV=ALL  # else srun inherits sbatch --export=NONE",
            'unset "${!SLURM_CPU_BIND@}"  # inherited if submitted from inside a job',
            *(_TRACK_FAILED_NODES_LINES if job.after_stop != "exit" else ()),
        ),
        job_id='"$SLURM_JOB_ID"',
        node_count="$SLURM_JOB_NUM_NODES",
        threads='"$SLURM_CPUS_PER_TASK"',
        launch=[*count_ranks, *launcher(job, site)],
        walltime=(
            "# hpctrain reads SLURM_JOB_END_TIME, which SLURM sets from 23.02 on.",
            "left_s=$((limit_s - SECONDS))  # negative if the limit was extended",
            '[ -n "${SLURM_JOB_END_TIME:-}" ] || [ "$left_s" -le 0 ] || '
            'train+=(--walltime="$left_s")',
        ),
        queue_command="squeue -j",
        detect_time_limit=(
            "# SIGTERM at the time limit is no cancellation: requeue even without a checkpoint.",
            '[ "${cancelled:+$(squeue -h -o %r -j "$job")}" != TimeLimit ] || cancelled=',
            "# Ranks preempted during startup die of SIGTERM, which does not count as a failure.",
            f'[ "$rc" -eq 0 ] || [ "$rc" -eq {EXIT_STOPPED} ] ||',
            '    [[ $(squeue -h -O PreemptTime -j "$job") != *[0-9]T[0-9]* ]] || '
            f"rc={EXIT_STOPPED}",
        ),
        stop_file_condition=' && [ -z "$made_stop_file" ]' if stops_via_file else "",
        restart_in_place=_RESTART_IN_PLACE_LINES if elastic else (),
        requeue=_REQUEUE_LINES,
        chain=(
            *_CHOOSE_EXCLUDED_NODES_LINES,
            "unset SLURM_RESTART_COUNT  # the next job would inherit it",
            'next_env="HPCTRAIN_ATTEMPT=$((attempt + 1)),HPCTRAIN_SUCCEEDS=$SLURM_JOB_ID"',
            f'retry sbatch --export=ALL,"$next_env" {task}'
            '${excluded:+--exclude="$excluded"} "$script"',
        ),
        find_preemptible=(
            'preempt_mode=$(sinfo -h -p "${SLURM_JOB_PARTITION-}" -o %M)',
            '[ -n "$preempt_mode" ] ||',
            '    echo "job $job: sinfo shows no PreemptMode: no checkpoint on preemption"',
            'preemptible=$(grep -vx OFF <<<"$preempt_mode")',
        ),
    )
    return assemble_job_script(job, site, snippets)


def _must_stop_ranks_via_file(job: BatchJob, site: Site) -> bool:
    """Return True if the job script must stop training by creating a file instead of by SIGUSR1.

    Training watches for this STOP file in its output folder.

    The signal would kill Apptainer's helper processes or an MPICH-family mpirun.
    """
    return bool(job.container) or (site.launcher == "mpirun" and site.mpi == "mpich")


def _render_usr1_trap(job: BatchJob, site: Site) -> list[str]:
    """Return the bash trap that relays SLURM's time-limit warning (SIGUSR1) to the ranks.

    It forwards the signal, or creates the STOP file that training watches for.
    """
    if not _must_stop_ranks_via_file(job, site):
        return ["""trap '[ -z "$launcher_pid" ] || kill -USR1 "$launcher_pid" 2>/dev/null' USR1"""]
    return [
        "made_stop_file=  # set if this script, not a user, created the STOP file",
        """trap '[ -n "$launcher_pid" ] && touch "$(current)/STOP" && """
        """made_stop_file=yes || :' USR1""",
    ]


def _sbatch_options(job: BatchJob, site: Site) -> list[str]:
    """Return the options for the script's #SBATCH lines."""
    batch_only = "" if site.launcher == "srun" and not job.container else "B:"
    options = [
        f"--job-name={job.name}",
        f"--output={job.folder}/slurm-{'%A_%a' if job.is_job_array else '%j'}.log",
        "--open-mode=append",
        "--no-requeue" if job.after_stop == "exit" else "--requeue",
        f"--signal={batch_only}USR1@{job.signal_before_limit_s}",
        f"--nodes={job.nodes + job.spare}",
        *(["--no-kill"] if job.survives_node_failure else ()),
        f"--ntasks-per-node={job.ranks_per_node}",
        f"--cpus-per-task={job.cpus_per_rank}",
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
    """Return the job script lines that build the srun command line in the bash array `launch`."""
    mpi = f" --mpi={shell_quote(site.srun_mpi)}" if site.srun_mpi else ""
    return [
        "# Use a new step id for every attempt: a crashed node may still hold the old step's PMIx",
        "# socket, and a requeued job numbers its steps from 0 again.",
        'for ((step = 0; step < "${SLURM_RESTART_COUNT:-0}"; step++)); do',
        "    srun --mpi=none --nodes=1 --ntasks=1 --ntasks-per-node=1 true",
        "done",
        f'launch=(srun{mpi} --ntasks="$ranks" --ntasks-per-node="$ranks_per_node")',
        'launch+=(--cpus-per-task="$SLURM_CPUS_PER_TASK")',
        "# Do not kill the other ranks when the first exits: that would hide its exit code (75).",
        "# Ranks that are still running 30 s later are hung, and are killed.",
        "launch+=(--kill-on-bad-exit=0 --wait=30)",
        *([_ACTIVE_NODES_FLAGS] if job.survives_node_failure else ()),
        *render_launcher_flags(job, site, ""),
    ]


def _render_mpirun_command(job: BatchJob, site: Site) -> list[str]:
    """Return SLURM job script lines that build the mpirun command in the bash array `launch`."""
    return render_mpirun_command(job, site, _FORWARDED_JOB_VARS, [], remote_shell=bool(site.agent))
