# shellcheck shell=bash
# The restart logic for SLURM. It follows from behavior measured on SLURM 22.05 and 24.11:
#
# - Preemption sends SIGTERM to all processes of the job's steps, and after the grace time to those
#   of this script too, so the ranks always receive it.
# - From 24.05 on, SLURM restarts a preempted job once more after it ends. That is harmless, since
#   the run is complete and exits with 0. With Requeue=0, SLURM would show it as PREEMPTED forever.
# - Job steps on a failed node end only when SLURM gives the node up (SlurmdTimeout, 5 minutes).
#   `--overlap` lets the next step start on the other nodes.

# srun's report of a rank that has failed.
_FAILED_RANK='srun: error: \S+: tasks? [0-9,-]+: .*'

# ---- The job

# Runs a command of SLURM without the variables that would filter or reformat its answer, or send it
# to another cluster. The ranks and a follow-up job keep them.
call_slurm() (
    unset SLURM_CLUSTERS SLURM_TIME_FORMAT
    unset "${!SQUEUE_@}" "${!SINFO_@}" "${!SCONTROL_@}" "${!SCANCEL_@}"
    exec "$@"
)

# Sets `job` as SLURM's commands take it, `job_id` as hpctrain records it, `attempt` and `allocated`.
identify_job() {
    job_id=$SLURM_JOB_ID
    job=$job_id
    # One task of an array has the array's own id, for which squeue would show all tasks.
    [ -z "${array_index-}" ] || job=${SLURM_ARRAY_JOB_ID}_$array_index
    attempt=$((${HPCTRAIN_ATTEMPT:-1} + ${SLURM_RESTART_COUNT:-0}))
    mapfile -t allocated < <(call_slurm scontrol show hostnames "$SLURM_JOB_NODELIST")
    scheduler_variables=(SLURM_JOB_ID SLURM_RESTART_COUNT SLURM_JOB_END_TIME)
    export SLURM_EXPORT_ENV=ALL  # or srun would inherit sbatch's --export=NONE
    copy_options_from_variables
    job_record=''
    [ "${after_stop-}" != chain ] || copy_options_from_record
    [ "${all_cores-}" != yes ] || share_all_cores
}

# Sets `limit_s` to the job's time limit, which squeue prints as [[DAYS-]HOURS:]MINUTES:SECONDS.
read_time_limit() {
    local pattern='^((([0-9]+)-)?([0-9]+):)?([0-9]+):([0-9]+)$'
    [[ $(call_slurm squeue -h -o %l -j "$job") =~ $pattern ]] || return
    local hours=$((10#0${BASH_REMATCH[3]} * 24 + 10#0${BASH_REMATCH[4]}))
    limit_s=$((hours * 3600 + 10#${BASH_REMATCH[5]} * 60 + 10#${BASH_REMATCH[6]}))
}

# Sets `left_s`, and sets `interruption` to canceled, time-limit, preempted or an empty string.
read_job_state() {
    left_s=$((limit_s - SECONDS))
    [ -z "${SLURM_JOB_END_TIME-}" ] || left_s=$((SLURM_JOB_END_TIME - $(date +%s)))
    interruption=${warned:+time-limit}
    if [ -n "$terminated" ]; then
        # SIGTERM is a cancellation, unless the time limit has caused it.
        [ "$(call_slurm squeue -h -o %r -j "$job")" = TimeLimit ] || interruption=canceled
    elif [ "${rc:-0}" != 0 ]; then
        [[ $(call_slurm squeue -h -O PreemptTime -j "$job") != *[0-9]T[0-9]* ]] ||
            interruption=preempted
    fi
}

# Succeeds if jobs of this partition can be preempted.
is_preemptible() {
    local modes
    # With -p, sinfo also shows a hidden partition, and refuses -a.
    modes=$(call_slurm sinfo -h -p "${SLURM_JOB_PARTITION-}" -o %M)
    if [ -z "$modes" ]; then
        say "sinfo shows no PreemptMode: no checkpoint on preemption"
        return 1
    fi
    grep -qvx OFF <<<"$modes"
}

# Sets the cores and threads of a rank to its share of the node, unless sbatch was given a number.
share_all_cores() {
    # A job that is submitted from inside another job inherits this variable, and SLURM sets it to 1.
    [ "${SLURM_CPUS_PER_TASK-}" != 1 ] || unset SLURM_CPUS_PER_TASK
    if [ -n "${SLURM_CPUS_PER_TASK-}${SLURM_HINT-}${SLURM_THREADS_PER_CORE-}" ]; then
        export OMP_NUM_THREADS=${SLURM_CPUS_PER_TASK:=1}
        return
    fi

    # The node with the fewest physical cores counts.
    local node_cpus cpus_per_core
    node_cpus=$(tr , '\n' <<<"$SLURM_JOB_CPUS_PER_NODE" | cut -d'(' -f1 | sort -n | head -n 1)
    cpus_per_core=$(call_slurm sinfo -ahN -n "$SLURM_JOB_NODELIST" -o '%c %X %Y' |
        awk '{ print int($1 / ($2 * $3)) }' | sort -n | tail -n 1)
    if ((${cpus_per_core:-0} < 1)); then
        say "sinfo does not describe the nodes, so each CPU counts as a physical core"
        cpus_per_core=1
    fi
    local threads=$((node_cpus / cpus_per_core / ranks_per_node))
    if ((threads == 0)); then
        threads=1
        cpus_per_core=1
    fi

    # The number of threads affects rounding, so a run that has a checkpoint keeps its number.
    if compgen -f -- "$out/checkpoints/step-" >/dev/null; then
        local earlier
        earlier=$(sed -nE 's/.*"OMP_NUM_THREADS": "([1-9][0-9]*)".*/\1/p' "$out/env.json")
        if ((${earlier:=1} <= threads)); then
            threads=$earlier
        else
            say "too few cores for the run's $earlier threads, so rounding may differ"
        fi
    fi
    export OMP_NUM_THREADS=$threads
    SLURM_CPUS_PER_TASK=$((threads * cpus_per_core))  # not exported: a follow-up job counts again
}

# ---- Signals

# Lets both signals make the ranks checkpoint and exit.
# SIGUSR1 announces the time limit. SIGTERM comes from scancel, a preemption or the limit itself.
catch_signals() {
    trap 'warned=yes; stop_ranks' USR1
    trap 'terminated=yes warned=yes; kill -USR1 $$' TERM
}

# Asks the ranks to checkpoint and exit, by a signal or by a STOP file in the run folder.
stop_ranks() {
    [ -n "$launcher_pid" ] || return 0
    if [ -n "$own_checkpoints" ]; then
        # Its content distinguishes this file from that of `hpctrain stop`.
        [ ! -e "$out/STOP" ] && echo job >"$out/STOP" && made_stop_file=yes
    elif [[ $uses_container = no && $launcher_kind != mpich ]]; then
        signal_launcher USR1
    elif [ ${#arguments[@]} = 0 ]; then
        # The signal would kill Intel's mpirun, which is a shell script, and Apptainer's processes
        # between srun and a rank.
        make_stop_file
    else
        # Only a tracked program reads and removes the file.
        [ -z "$(print_run_code)" ] || make_stop_file
        # SIGTERM has reached all processes already.
        [ -n "$terminated" ] || (signal_programs &)
    fi
}

# Creates the file that a training watches for.
make_stop_file() {
    touch "$(print_training_folder)/STOP" && made_stop_file=yes
}

# Sends SIGUSR1 to a user's program on all nodes that train, from a job step of its own.
# Hydra would send it to a rank's process group, in which data loaders inherit the handler.
signal_programs() {
    pack_function send_usr1
    run_side_step "$(join_with_commas "${active[@]}")" ${#active[@]} \
        "${packed[@]}" "HPCTRAIN_REPORTS=$reports" 2>/dev/null ||
        say "srun has failed to pass SIGUSR1 on to the program"
}

# On a node: sends SIGUSR1 to the programs that have the variable $1, and catch or block the signal.
send_usr1() {
    local bit=$(($(kill -l USR1) - 1)) pid parent blocked caught pids=()
    while read -r pid; do
        # Only `hpctrain run` sets this variable.
        grep -qsxz HPCTRAIN_REPORT_START=1 "/proc/$pid/environ" || continue
        read -r parent blocked caught < <(
            grep -E "^(PPid|SigBlk|SigCgt)" "/proc/$pid/status" | cut -f2 | paste -s
        )
        # A fork, such as a data loader's worker, has its parent's command line.
        [ "$(cksum <"/proc/$pid/cmdline")" != "$(cksum <"/proc/$parent/cmdline")" ] || continue
        if (((0x$blocked | 0x$caught) >> bit & 1)); then
            pids+=("$pid")
        fi
    done < <(grep -lsxzF "$1" /proc/[0-9]*/environ | cut -d/ -f3)
    kill -USR1 "${pids[@]}" || echo "$HOSTNAME: found no program that takes SIGUSR1"
}

# ---- The launch

# Sets `launcher_kind`, and prepares srun or mpirun.
prepare_launcher() {
    if [ "${launcher[0]##*/}" != srun ]; then
        # mpirun starts its daemons on all nodes of the job, also on a failed one.
        [ -z "${train_nodes-}" ] || fail "$EXIT_USAGE" "train_nodes needs srun as the launcher"
        local uses_ssh=no
        [ "${PRTE_MCA_plm-}" != ssh ] || uses_ssh=yes
        prepare_mpirun "$uses_ssh"
        return
    fi
    launcher_kind=srun
    [[ ${launcher[*]} != *" --mpi=pmix"* ]] || launcher_keeps_code=yes

    # Skip step ids after a requeue: a crashed node may still hold an old step's PMIx socket.
    local step
    for ((step = 0; step < ${SLURM_RESTART_COUNT:-0}; step++)); do
        srun --mpi=none --nodes=1 --ntasks=1 --ntasks-per-node=1 true
    done

    # srun's --wait also counts from a rank that succeeds, and --kill-on-bad-exit from one that
    # stops. So a watchdog looks for srun's report of a failed rank, if the log is this job's own.
    log=$(readlink /proc/$$/fd/2)
    [ ! -f "$log" ] || watchdogs+=(end_aborted_step)
    if [[ -f $log && ${log##*/} =~ $job|$job_id ]]; then
        srun_wait_s=0
        watchdogs+=(end_failed_step)
    else
        say "no log file is named after it, so all ranks end 30 s after the first"
        srun_wait_s=30
    fi
}

# Sets the array `launch` to the command that starts ranks on the nodes in its arguments.
build_launch() {
    read_command $#
    if [ "$launcher_kind" != srun ]; then
        host_flags=()  # mpirun asks SLURM
        build_mpirun
        return
    fi
    local flags=(--ntasks="$ranks" --ntasks-per-node="$ranks_per_node")
    # Whether srun inherits this from sbatch has changed twice between versions.
    flags+=(--cpus-per-task="${SLURM_CPUS_PER_TASK:-1}")
    flags+=(--kill-on-bad-exit=0 --wait="$srun_wait_s")
    [ -z "${train_nodes-}" ] || flags+=(--overlap --nodes=$# --nodelist="$(join_with_commas "$@")")

    # The job script's own flags come last and win, except for the MPI plugin, which opens the list.
    local start=1
    [[ ${launcher[1]-} != --mpi=* ]] || start=2
    launch=("${launcher[@]:0:start}" "${flags[@]}" "${launcher[@]:start}")
    log_size=$(stat -Lc %s /proc/$$/fd/2)  # where this attempt's output begins
}

# Sets the array `walltime`, and lets another node watch this one if the job can survive its loss.
before_attempt() {
    # From 23.02 on, hpctrain reads SLURM_JOB_END_TIME. A job past its limit has been extended.
    if [[ -z ${SLURM_JOB_END_TIME-} && $SECONDS -lt $limit_s ]]; then
        walltime=(--walltime="$((limit_s - SECONDS))")
    fi
    [ -n "${train_nodes-}" ] || return

    local others follow_up=()
    read -ra others <<<"${healthy:-${allocated[*]}}"
    if [ "$after_stop" = chain ]; then
        set_follow_up_options
        follow_up=("${copied[@]}" -- "${follow_up[@]}" "$job_script")
    fi
    pack_function watch_batch_node call_slurm submit_follow_up run_sbatch \
        run_with_inherited_variables say
    run_side_step "${others[-1]}" 1 \
        "${packed[@]}" "$job" "$SLURMD_NODENAME" "${follow_up[@]}" &>/dev/null &
}

# On another node: continues the job $1 if it loses the node $2, on which this script runs.
# With --no-kill, SLURM would only drop that node. Further arguments are for `submit_follow_up`.
watch_batch_node() {
    # With +x, a follow-up job still inherits variables of these names.
    local +x remaining name job=$1 shadowed=()
    while sleep 120; do
        remaining=$(call_slurm squeue -h -j "$1" -o %N)
        [ -n "$remaining" ] || continue
        call_slurm scontrol show hostnames "$remaining" | grep -qxF "$2" && continue
        call_slurm scontrol requeue Incomplete "$1" && continue
        # The site forbids a requeue.
        (($# > 2)) || continue
        for name in "${!SLURM_@}"; do
            # The next job would inherit this step.
            [[ $name = SLURM_CONF* ]] || unset "$name"
        done
        submit_follow_up "${@:3}" || continue
        call_slurm scancel "$1"
        return
    done
}

# A watchdog: ends the launch some time after srun has reported a failed rank in the log.
end_failed_step() {
    local ending
    ending=$(await_log_line "$_FAILED_RANK") || return
    case $ending in
        *"code $EXIT_STOPPED")
            sleep 90  # the other ranks may still be saving
            ;;
        *"code "[2-9] | *"code $EXIT_DATA" | *"code $EXIT_BACKEND" | \
            *"code $EXIT_CANNOT_WRITE" | *"code $EXIT_CONFIG")
            sleep 30  # a kill would hide the code of a sys.exit or of a permanent error
            ;;
        *Terminated | *"code $EXIT_TERMINATED" | *"signal 1")
            sleep 30  # the other ranks may handle the signal
            ;;
        *Killed | *"Out Of Memory")
            touch "$reports/killed"
            wait_for_tracked_ranks 10  # they then abort at once, unless they hang in NCCL
            ;;
        *)
            if [[ $ending = *"code 1" ]] && grep -qs '"kind": "exit"' "$reports"/*.json; then
                sleep 30  # this is a sys.exit too
            fi
            wait_for_tracked_ranks 30
            ;;
    esac
    signal_launcher TERM
}

# A watchdog: kills srun after an MPI_Abort. From SLURM 26.05 on, an abort sends SIGTERM, and then
# no other signal for KillWait. Ranks that wait in a collective catch it and stay, until the probe.
end_aborted_step() {
    await_log_line "STEP $job_id\.[0-9]+ ON .* DUE TO TASK FAILURE" || return
    await_log_line "$_FAILED_RANK" || return
    sleep 2  # srun ends by itself if no rank stays

    # A program that hpctrain does not checkpoint may save in its own handler of SIGTERM.
    [ -z "$own_checkpoints" ] || return
    [ -n "$(print_run_code)" ] || compgen -f -- "$reports/" >/dev/null || return
    # With a user's --kill-on-bad-exit, a rank that stops counts as a failure while others save.
    local endings
    endings=$(tail -c +"$((log_size + 1))" "$log" | grep -aoE "$_FAILED_RANK")
    [[ $endings != *"code $EXIT_STOPPED"* && $(print_run_code) != "$EXIT_STOPPED" ]] || return

    # srun's own code would tell of a killed rank, so record that of the rank that has aborted.
    grep -v 'Terminated$' <<<"$endings" |
        sed -nE '1s/.*exit code ([0-9]+).*/\1/p' >"$reports.aborted"
    signal_launcher KILL
}

# Prints this attempt's first match of the pattern $1 in the log, or fails once srun has ended.
await_log_line() {
    grep -aoEm 1 "$1" <(tail -f -s 0.5 -c +"$((log_size + 1))" --pid="$launcher_pid" "$log")
}

# Sleeps for $1 seconds if the ranks are tracked, and so end themselves, and otherwise for one.
wait_for_tracked_ranks() {
    if [ -n "$(print_run_code)" ]; then
        sleep "$1"
    else
        sleep 1
    fi
}

# Runs a command once on each node of the list $1, which has $2 nodes, beside the ranks.
# The step takes no memory and no GPUs, because steps do not share them before SLURM 22.05.
run_side_step() {
    run_with_inherited_variables \
        env -u SLURM_GPUS_PER_NODE srun --mpi=none --overlap --mem=0 --gres=none --nodes="$2" \
        --ntasks="$2" --ntasks-per-node=1 --nodelist="$1" "${@:3}"
}

# Prints its arguments as one list.
join_with_commas() {
    local IFS=,
    echo "$*"
}

# ---- After an attempt

# Makes SLURM kill the steps of the failed attempt.
before_probe() {
    call_slurm squeue -h -s -j "$job" -o %i | grep -E '\.[0-9]+$' |
        call_slurm xargs -r timeout 5 scancel --signal=KILL >&2
}

# Runs the array `probe` once on each of the nodes in its arguments.
probe_on() {
    timeout -k 1 "$probe_s" srun --mpi=none --overlap --mem=0 --nodes=$# --ntasks=$# \
        --ntasks-per-node=1 --nodelist="$(join_with_commas "$@")" "${probe[@]}"
}

# Queues the next attempt, without the nodes in `chosen` if the job can run without them.
requeue() {
    local excluded failed
    excluded=$(call_slurm squeue -h -j "$job" -o %x | grep -vxF '(null)')
    failed=$(join_with_commas "${chosen[@]}")
    if [ -n "$failed" ]; then
        copy_options_from_record
        if run_sbatch --test-only "${copied[@]}" --exclude="${excluded:+$excluded,}$failed" "$0"
        then
            excluded=${excluded:+$excluded,}$failed
            say "the next attempt avoids $excluded"
        else
            say "the next attempt cannot do without $failed"
            failed=''
        fi
    fi

    if [ "$after_stop" = chain ]; then
        unset SLURM_RESTART_COUNT  # the next job would inherit it
        copy_options_from_record ||
            say "scontrol does not answer, so the next job lacks any --time, --gres, --constraint \
and --exclusive that the job script does not state"
        set_follow_up_options
        submit_follow_up "${copied[@]}" -- \
            "${follow_up[@]}" ${excluded:+--exclude="$excluded"} "$job_script"
        return
    fi
    (
        # SLURM sends this script SIGTERM at once, and excludes nodes only for a pending job.
        trap '' TERM
        call_slurm scontrol requeue "$job" || exit
        [ -z "$failed" ] || call_slurm scontrol update JobId="$job" ExcNodeList="$excluded" || true
    )
}

# ---- A follow-up job

# Sets the array `copied` to the options of sbatch that this job's variables show, the most
# important first. They may come from a command line, and so differ from the script's directives.
copy_options_from_variables() {
    copied=()
    copy_option account "${SLURM_JOB_ACCOUNT-}"
    # SLURM shows only its choice from a list or a range, which the next job should have again.
    directive_offers '-p|--partition' "${SLURM_JOB_PARTITION-}" ||
        copy_option partition "${SLURM_JOB_PARTITION-}"
    directive_offers '-q|--qos' "${SLURM_JOB_QOS-}" || copy_option qos "${SLURM_JOB_QOS-}"
    directive_offers --reservation "${SLURM_JOB_RESERVATION-}" ||
        copy_option reservation "${SLURM_JOB_RESERVATION-}"
    if ! directive_offers '-N|--nodes' "${SLURM_JOB_NUM_NODES-}"; then
        copy_option nodes "${SLURM_JOB_NUM_NODES-}"  # as at the start, whichever nodes fail later
        [ -n "${SLURM_NTASKS_PER_NODE-}" ] || copy_option ntasks "${SLURM_NTASKS-}"
    fi
    copy_option ntasks-per-node "${SLURM_NTASKS_PER_NODE-}"
    copy_option gpus-per-node "${SLURM_GPUS_PER_NODE-}"
    # From 23.11 on, only a list such as cpu=8,gres/gpu:a100=1 shows these GPUs.
    copy_option gpus-per-task "${SLURM_GPUS_PER_TASK:-$(tr ,= '\n:' <<<"${SLURM_TRES_PER_TASK-}" |
        sed -nE 's,^(gres[:/])?gpu:,,p' | paste -sd,)}"
    copy_option gpus "${SLURM_GPUS-}"
    if [ -n "${SLURM_CPUS_PER_GPU-}" ]; then
        copy_option cpus-per-gpu "$SLURM_CPUS_PER_GPU"
    else
        copy_option cpus-per-task "${SLURM_CPUS_PER_TASK-}"
    fi
    if [ -n "${SLURM_MEM_PER_GPU-}" ]; then
        copy_option mem-per-gpu "$SLURM_MEM_PER_GPU"
    elif [ -n "${SLURM_MEM_PER_CPU-}" ]; then
        copy_option mem-per-cpu "$SLURM_MEM_PER_CPU"
    else
        copy_option mem "${SLURM_MEM_PER_NODE-}"
    fi
}

# Adds the options that only the controller knows to `copied`, once. Fails if it does not answer.
copy_options_from_record() {
    [ -z "$job_record" ] || return 0
    job_record=$(call_slurm timeout 10 scontrol show job "$job") || job_record=''
    [ -n "$job_record" ] || return

    # With --time-min, the limit is what SLURM has granted, and not what was requested.
    [ -n "$(print_job_field TimeMin)" ] || copy_option time "$(print_job_field TimeLimit)"
    # The field reads gres:gpu:4 or gres/gpu:4, and also shows the GPUs of --gpus-per-node.
    local gres
    gres=$(print_job_field TresPerNode | tr ,= '\n:' | sed -E 's,^gres[:/],,')
    [ -z "${SLURM_GPUS_PER_NODE-}" ] || gres=$(grep -vE '^gpu(:|$)' <<<"$gres")
    copy_option gres "${gres//$'\n'/,}"
    copy_option constraint "$(print_job_field Features)"
    case $(print_job_field OverSubscribe)/$(print_job_field Exclusive) in
        NO/ | */NODE) copied+=(--exclusive) ;;
    esac
}

# Adds the option $1 to `copied`, if it has a value $2.
copy_option() {
    [ -z "$2" ] || copied+=("--$1=$2")
}

# Prints the field $1 of `job_record`, if it has a value.
print_job_field() {
    tr ' ' '\n' <<<"$job_record" | sed -n "s/^$1=//p" | head -n 1 | grep -vxE 'N/A|\(null\)'
}

# Succeeds if the script's directive for the option $1 is a list or a range that includes $2.
directive_offers() {
    local value
    value=$(sed -nE "s/^#SBATCH(\s[^#]*)?\s($1)[= ]*([^ #]+).*/\3/p" "$0" | tail -n 1 | tr -d "\"'")
    if [[ $2 =~ ^[0-9]+$ && $value =~ ^([0-9]+)-([0-9]+)$ ]]; then
        ((10#${BASH_REMATCH[1]} <= $2 && $2 <= 10#${BASH_REMATCH[2]}))
    else
        [[ $value = *,* && ,$value, = *,"$2",* ]]
    fi
}

# Submits a job with the copied options before `--`, and the arguments of sbatch after it.
# It leaves out the copied options that SLURM rejects, and fails if the controller does not answer.
submit_follow_up() {
    local +x wanted=() kept=() answer option count
    while [ "$1" != -- ]; do
        wanted+=("$1")
        shift
    done
    shift
    answer=$(run_sbatch "${wanted[@]}" "$@" 2>&1) && echo "$answer" && return
    echo "$answer"
    local +x silence='contact slurm controller|timed out|zero bytes|connection (refused|failure)'
    silence+='|temporarily unable|standby mode'
    ! grep -qiE "$silence" <<<"$answer" || return

    # An option may need an earlier one, so start from the longest beginning that SLURM accepts.
    for ((count = ${#wanted[@]}; count > 0; count--)); do
        run_sbatch --test-only "${wanted[@]:0:count}" "$@" &>/dev/null && break
    done
    kept=("${wanted[@]:0:count}")
    for option in "${wanted[@]:count}"; do
        run_sbatch --test-only "${kept[@]}" "$option" "$@" &>/dev/null && kept+=("$option")
    done
    if ! answer=$(run_sbatch "${kept[@]}" "$@" 2>&1); then
        # A site's filter may reject what the test has accepted.
        ! grep -qiE "$silence" <<<"$answer" || return
        kept=()
        answer=$(run_sbatch "$@" 2>&1) || return
    fi
    echo "$answer"
    for option in "${wanted[@]}"; do
        [[ " ${kept[*]} " = *" $option "* ]] || say "the next job lacks $option: SLURM rejects it"
    done
}

# Runs sbatch, which must not wait for the job that it submits.
run_sbatch() {
    run_with_inherited_variables env -u SBATCH_WAIT sbatch "$@"
}

# Sets the array `follow_up` to the options of sbatch that make a job continue this one.
# With ALL, it inherits this job's variables, whose values thus appear on no command line.
set_follow_up_options() {
    follow_up=(--export="ALL,HPCTRAIN_ATTEMPT=$((attempt + 1)),HPCTRAIN_SUCCEEDS=$job_id")
    [ -z "${array_index-}" ] || follow_up+=(--array="$array_index")
}
