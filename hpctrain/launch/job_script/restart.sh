# shellcheck shell=bash
# The restart logic that all schedulers share. It starts at `run_job`.
#
# An attempt is one launch of the ranks. This file starts attempts, watches them, and carries out
# what `hpctrain job-script` decides after each one. It has no `set -e`, because it acts on every
# exit code, and it must run with bash 4.2.
#
# A scheduler's file defines the functions catch_signals, identify_job, read_time_limit,
# is_preemptible, prepare_launcher, build_launch, read_job_state, before_attempt, before_probe,
# probe_on and requeue.

EXIT_COMPLETE=0
EXIT_USAGE=2
EXIT_DATA=65
EXIT_BACKEND=69
EXIT_INTERNAL=70
EXIT_PROCESS_LOST=71
EXIT_CANNOT_WRITE=73
EXIT_STOPPED=75
EXIT_CONFIG=78
EXIT_SIGNAL=128  # plus the number of the signal
EXIT_TERMINATED=143

# The variables that the user's part of a job script assigns.
_SETTINGS=(out state code ranks_per_node cpus_per_rank signal_lead_s after_stop max_attempts
    count_all max_failures retry_errors seeds seed variant overrides restart_logic)
_OPTIONAL_SETTINGS=(train_nodes min_nodes gpus_used own_checkpoints watch_output max_probes probe_s
    job_script mpi_family hpctrain_command sharens may_be_preempted limit_s array_index all_cores
    host_source program_variables warned terminated)

# ---- The whole job

# Runs attempts until the job is over, and returns the exit code of the last one.
run_job() {
    set_aside_inherited_variables < <(env -0)
    terminated=${terminated-}  # "yes" once SIGTERM has arrived
    warned=${warned-}  # "yes" once the scheduler has announced the job's end
    made_stop_file=''
    user_stop=''
    launcher_pid=''
    healthy=''  # the nodes that have passed the latest probe
    probed_network=''  # the network that the latest probe has chosen
    probes_network=no  # hpctrain says when a probe is needed
    rc=''  # the exit code of the latest attempt
    chosen=()  # the nodes of a restart, or those to avoid after a requeue
    temporary=()  # the files to remove at the end
    watchdogs=(kill_hung_launcher)
    catch_signals
    # Older versions of bash take an empty array for an unset variable.
    [[ $BASH_VERSION = 4.[0-3].* ]] || set -u

    find_setup_exports
    identify_job
    read_settings
    # A job that this job submits must not inherit these.
    unset HPCTRAIN_ATTEMPT HPCTRAIN_CODE
    # The ranks count node-hours from the job's id, its number of nodes and its start.
    export HPCTRAIN_ALLOCATION="$job_id ${#allocated[@]} $(($(date +%s) - SECONDS))"
    prepare_command

    begin_job
    [[ $action != start || $probes_network != yes ]] || probe_network "${allocated[*]}"
    run_attempts
    rm -rf "${temporary[@]}"
    queue_next_attempt
    return "$rc"
}

# Sets the array `shadowed` to the NAME=VALUE of each variable of the environment, given on stdin,
# whose name this script uses too. In bash, an assignment to such a variable changes the environment,
# so the ranks and a follow-up job get these entries back through `env`.
set_aside_inherited_variables() {
    local entry name user_part user_command logic
    user_part=$(sed '/^# ====.*restart logic/q' "$0" 2>/dev/null)
    user_command=$(declare -f set_command)
    logic=$(unset -f set_command; declare -f)
    shadowed=()

    # The logic has not assigned its own variables yet. Their names are in lower case.
    while IFS= read -rd '' entry; do
        name=${entry%%=*}
        [[ $name =~ ^[[:lower:]][[:lower:][:digit:]_]*$ ]] || continue
        grep -qw "$name" <<<"$logic" || continue
        has_export "$name" "$user_command" || shadowed+=("$entry")
    done

    # The settings are assigned already, so their inherited values come from the script's start.
    while IFS= read -rd '' entry; do
        name=${entry%%=*}
        [[ " ${_SETTINGS[*]} ${_OPTIONAL_SETTINGS[*]} ${!EXIT_*} " = *" $name "* ]] || continue
        [ -n "${!name+set}" ] || continue
        has_export "$name" "$user_part" || shadowed+=("$entry")
    done </proc/$$/environ

    # An inherited variable must not pass for a setting that the script leaves out.
    for name in "${_OPTIONAL_SETTINGS[@]}"; do
        [[ -n $user_part && -n $(printenv "$name") ]] || continue
        grep -qE "^([^#]*[[:space:];])?$name=" <<<"$user_part" || unset "$name"
    done
    [ -z "${program_variables-}" ] || shadowed+=("${program_variables[@]}")
}

# Succeeds if the lines of bash in $2 export the variable $1, and so mean it for the program.
has_export() {
    grep -qE "^([^#]*[[:space:];])?export[[:space:]]([^#;]*[[:space:]])?$1([=;[:space:]]|$)" <<<"$2"
}

# Runs a command with the variables that this job has inherited.
run_with_inherited_variables() {
    [ ${#shadowed[@]} = 0 ] || set -- env "${shadowed[@]}" "$@"
    "$@"
}

# Checks the settings at the top of the job script, and fills in the optional ones.
# Copied scripts load the logic of later releases, so a new setting needs a default.
read_settings() {
    : "${out:?set it to the run folder}"
    : "${ranks_per_node:?set it to the number of ranks on each node}"
    : "${after_stop:?set it to requeue, chain or exit}"
    : "${max_attempts:?}" "${count_all:?}" "${max_failures:?}" "${retry_errors:?}"
    : "${state:?set it to a prefix for the records of earlier attempts}"
    : "${code?set it to an archive of frozen code, or to an empty string}"
    : "${signal_lead_s:=300}"
    : "${job_script:=$0}"  # the scheduler's copy
    : "${gpus_used:=0}"
    : "${own_checkpoints=}"
    : "${max_probes:=32}"
    # The probe of GPUs imports torch, which can take a minute on a parallel file system.
    : "${probe_s:=$((gpus_used ? 180 : 20))}"

    [ -n "${limit_s-}" ] || read_time_limit ||
        fail "$EXIT_USAGE" "the job's time limit is unknown: set limit_s to it, in seconds"
    state_path=$state
    [[ $state = /* ]] || state_path=$PWD/$state

    if [ -n "${train_nodes-}" ]; then
        nodes=$train_nodes
        : "${min_nodes:=$nodes}"
    else
        # Follow the allocation, since options of sbatch or qsub override the directives.
        nodes=${#allocated[@]}
        min_nodes=$nodes
    fi
    active=("${allocated[@]:0:nodes}")  # the nodes that train
}

# Reads the job script's launch command, and prepares what its launcher and container need.
prepare_command() {
    hpctrain=("${hpctrain_command[@]:-hpctrain}")
    read_command "$nodes"
    local name  # only now, since `set_command` may read a variable of this name
    for name in "${launcher[0]}" "${container[0]:-${hpctrain[0]}}"; do
        command -v "$name" >/dev/null || fail "$EXIT_BACKEND" "no $name on PATH after the setup"
    done

    # hpctrain's own options end at `--`, and the command of a user's program follows.
    local end=0
    while [[ $end -lt ${#program[@]} && ${program[end]} != -- ]]; do
        end=$((end + 1))
    done
    train=("${program[@]:0:end}")
    arguments=("${program[@]:end}")
    if [[ ${#arguments[@]} = 0 && "${train[0]##*/} ${train[1]-}" = "hpctrain run" ]]; then
        fail "$EXIT_USAGE" "put -- before your script, as in: hpctrain run --out=DIR -- train.py"
    fi

    launcher_keeps_code=no  # most launchers return the signal with which they kill the ranks
    prepare_launcher
    uses_container=no
    [ ${#container[@]} = 0 ] || prepare_container
    [ "$launcher_kind" != mpich ] || prepare_hydra
    [ "${watch_output-}" != yes ] || prepare_output_watchdog
}

# Sets the arrays `launcher`, `container` and `program`, and `ranks`, for this number of nodes.
read_command() {
    local nodes=$1
    ranks=$((nodes * ranks_per_node))
    launcher=()
    container=()
    program=()
    set_command
    if [[ ${#launcher[@]} = 0 || ${#program[@]} = 0 ]]; then
        fail "$EXIT_USAGE" "set_command must set the arrays launcher and program"
    fi
}

# Asks hpctrain for the number, the nodes and the frozen code of the job's first attempt.
begin_job() {
    action=start
    ask begin code="$code" && return
    case $ask_code in
        "$EXIT_DATA" | "$EXIT_PROCESS_LOST" | "$EXIT_CANNOT_WRITE")
            # hpctrain does not know which code to run, so no rank may start.
            rc=$ask_code
            requeue_within_limits
            ;;
        *)
            [ -z "$code" ] || say "the ranks run $code, unless their hpctrain is too old"
            ;;
    esac
}

# Runs attempts for as long as hpctrain decides to restart in this allocation.
run_attempts() {
    while [[ $action = start || $action = restart ]]; do
        run_attempt
        decide
        say "attempt $attempt ended with $rc, $(date)"
        [ "$action" = probe ] || break

        pause "$pause_s"
        if [ -n "$terminated$warned" ]; then
            healthy=${allocated[*]}  # the job is about to end, and has no time for a probe
        else
            healthy=$(print_healthy_nodes | sort -V | paste -sd' ')
            [[ $probes_network != yes || $healthy != *" "* ]] || probe_network "$healthy"
        fi
        say "allocated nodes: ${allocated[*]}; responding: $healthy"
        decide healthy="$healthy"
        [ "$action" = restart ] || break

        active=("${chosen[@]}")
        attempt=$((attempt + 1))
        export HPCTRAIN_SUCCEEDS=$job_id  # the next attempt may take over the run folder at once
    done
}

# Returns the job to the queue if that was decided. A busy scheduler gets 5 minutes to respond.
queue_next_attempt() {
    # The job may have been canceled while hpctrain decided.
    [ -z "$terminated" ] || read_job_state
    [[ $action = requeue && $interruption != canceled && $after_stop != exit ]] || return
    say "queueing the next attempt"
    terminated=''
    for _ in {1..30}; do
        requeue && return
        sleep 10
        [ -z "$terminated" ] || break
    done
    say "not requeued, the scheduler has refused: submit the script again to resume"
}

# ---- One attempt

# Starts the ranks and waits for their launcher. Sets `launcher_code`, `run_code` and `stalled`.
run_attempt() {
    say "attempt $attempt, $(date)"
    walltime=()
    before_attempt
    reports=$state_path.$job_id.attempt-$attempt  # where failing ranks say what has happened
    local -x HPCTRAIN_REPORTS=$reports
    local -x HPCTRAIN_FAILED_NODES=$reports.nodes
    local -x HPCTRAIN_CODE=$code
    [ "$min_nodes" -ge "$nodes" ] || local -x HPCTRAIN_MIN_NODES=$min_nodes
    # The user's own choice wins. That of the probe stays local, or a follow-up job would inherit it.
    [ -z "$probed_network" ] || local -x HPCTRAIN_NETWORK=${HPCTRAIN_NETWORK:-$probed_network}
    status_before=$(print_status)

    build_launch "${active[@]}"
    [ ${#shadowed[@]} = 0 ] || launch=(env "${shadowed[@]}" "${launch[@]}")
    "${launch[@]}" "${train[@]}" "${walltime[@]}" "${arguments[@]}" &
    launcher_pid=$!
    [ -z "$terminated" ] || signal_launcher KILL  # SIGTERM came just before the launch
    wait_for_launcher
    launcher_code=$?
    launcher_pid=''

    [ "$launcher_kind" != mpich ] || restore_hydra_code
    [ ! -s "$reports.aborted" ] || launcher_code=$(<"$reports.aborted")
    rm -f "$reports.aborted"
    stalled=no
    if rm "$reports.stalled" 2>/dev/null; then
        stalled=yes
        launcher_code=$EXIT_PROCESS_LOST
    fi
    run_code=$(print_run_code)
}

# Runs the watchdogs until the launcher has ended, and returns its exit code.
wait_for_launcher() {
    local watchdog watchdog_pids=()
    for watchdog in "${watchdogs[@]}"; do
        "$watchdog" &>/dev/null &
        watchdog_pids+=($!)
    done
    # Every signal ends a `wait`.
    while kill -0 "$launcher_pid" 2>/dev/null; do
        wait "$launcher_pid"
    done
    kill "${watchdog_pids[@]}" 2>/dev/null
    # bash can miss an exit that coincides with a signal, and would wait for all its other children.
    if jobs -pr | grep -qx "$launcher_pid"; then
        return "$EXIT_TERMINATED"
    fi
    wait "$launcher_pid"
}

# Sends the signal $1 to the launcher itself, since a script around it would not pass it on.
signal_launcher() {
    local pids=("$launcher_pid") i name children
    for ((i = 0; i < ${#pids[@]}; i++)); do
        name=''
        read -rd '' name <"/proc/${pids[i]}/cmdline"
        case ${name##*/} in
            srun* | mpirun* | mpiexec* | orterun | prte*) break ;;
        esac
        children=()
        read -ra children <"/proc/${pids[i]}/task/${pids[i]}/children"
        pids+=("${children[@]}")
    done 2>/dev/null
    kill "-$1" "${pids[i]:-$launcher_pid}" 2>/dev/null
}

# Prints the folder of the current training, since a user's script may run several.
print_training_folder() {
    echo "$out/$(sed -n 2p "$out/trainings" 2>/dev/null)"
}

# Prints the status.json of the current training, if it has one.
print_status() {
    cat "$(print_training_folder)/status.json" 2>/dev/null
}

# Prints the exit code in status.json, which may be "null", if this attempt has written the file.
print_run_code() {
    local status
    status=$(print_status)
    [ "$status" != "$status_before" ] || return
    [[ $status == *"\"job_id\": \"$job_id\""* ]] || return
    sed -nE 's/.*"exit_code": *([^,}]*).*/\1/p' <<<"$status"
}

# ---- Watchdogs, which run in the background while the launcher does

# Kills a launcher that outlives its run: by 9 s after a lost process, and by 90 s after a stop.
kill_hung_launcher() {
    local grace_s=90
    while ((grace_s > 0)); do
        sleep 3
        case $(print_run_code) in
            "$EXIT_PROCESS_LOST")
                grace_s=$((grace_s - 30))
                ;;
            "$EXIT_STOPPED")
                # Close to the time limit only 6 s are granted, so that the job can still requeue.
                grace_s=$((grace_s - (SECONDS < limit_s - 12 ? 3 : 45)))
                ;;
        esac
    done
    signal_launcher KILL
}

# Turns on `end_silent_program`, which needs a log file to watch.
prepare_output_watchdog() {
    if [ -f /proc/$$/fd/1 ]; then
        watchdogs+=(end_silent_program)
    else
        say "the output is not a file, so --stall needs hpctrain.track"
    fi
}

# Ends a program that neither prints nor saves for HPCTRAIN_STALL seconds.
end_silent_program() {
    ((HPCTRAIN_STALL > 0)) || return
    local silent_s=0 life life_before=''
    while ((silent_s < HPCTRAIN_STALL)); do
        # With --checkpoints, status.json shows the program's new checkpoints.
        life=$(stat -Lc %s /proc/$$/fd/[12]; cat "$out/status.json")
        if [ "$life" = "$life_before" ]; then
            silent_s=$((silent_s + 3))
        else
            silent_s=0
        fi
        life_before=$life
        ((silent_s >= HPCTRAIN_STALL)) || sleep 3
        # Tracked ranks write status.json, and watch themselves from then on.
        [[ -n $own_checkpoints || -z $(print_run_code) ]] || return
    done
    touch "$reports.stalled"
    signal_launcher USR2  # srun and Open MPI pass it on, and Python ranks print their stacks
    sleep 3
    signal_launcher KILL
}

# ---- The decision after an attempt

# Sets `action` to exit, probe, restart or requeue, and sets `rc`, `pause_s` and `chosen`.
decide() {
    rc=${run_code:-$launcher_code}
    [ "$rc" != null ] || rc=$((launcher_code ? launcher_code : 1))
    chosen=()
    pause_s=0
    needs_memory=no
    if [[ -z $made_stop_file && -e $(print_training_folder)/STOP ]]; then
        user_stop=yes
    fi

    local facts=(reports="$reports" active="${active[*]}" user_stop="$user_stop")
    facts+=(stalled="$stalled" launcher_code="$launcher_code")
    facts+=(launcher_keeps_code="$launcher_keeps_code" run_code="$run_code")
    if ! ask decide "${facts[@]}" "$@"; then
        requeue_within_limits
    elif [ "$action" != probe ]; then
        rm -f "$state.failures" "$state.unanswered"
    fi
}

# Asks `hpctrain job-script QUESTION NAME=VALUE...`, and sets the variables of its reply.
# If it gets none, it fails and sets `ask_code`.
ask() {
    local wait_s reply
    # The file system may be gone for a while, and hpctrain with it.
    for wait_s in 20 60 0; do
        read_job_state
        if reply=$(print_reply "$@") && reply=$(grep '^action=' <<<"$reply"); then
            eval "$reply"
            return
        else
            ask_code=$?
        fi
        may_ask_again || break
        pause "$wait_s"
    done
    say "hpctrain job-script $1 has failed with $ask_code"
    return 1
}

# Runs `hpctrain job-script` with these arguments and the job's settings.
print_reply() {
    local timeout_s=300
    [ "$rc" != "$EXIT_STOPPED" ] || timeout_s=20  # the time limit is near
    [ -z "$terminated" ] || timeout_s=5  # SIGKILL is near

    local settings=(job="$job" job_id="$job_id" state="$state" attempt="$attempt")
    settings+=(interruption="$interruption" left_s="$left_s" min_time_s="$signal_lead_s")
    settings+=(allocated="${allocated[*]}" nodes="$nodes" min_nodes="$min_nodes")
    settings+=(max_attempts="$max_attempts" max_failures="$max_failures" count_all="$count_all")
    settings+=(retry_errors="$retry_errors" out="$out")
    [ ${#arguments[@]} = 0 ] || settings+=(checkpoints="$own_checkpoints")
    timeout -k 1 "$timeout_s" "${hpctrain[@]}" job-script "$@" "${settings[@]}"
}

# Succeeds if a failed question may get a reply later, and the job has the time to wait for it.
may_ask_again() {
    case $ask_code in
        # The usage error comes from an older hpctrain, as in a container image.
        "$EXIT_USAGE" | "$EXIT_DATA" | "$EXIT_CANNOT_WRITE") return 1 ;;
    esac
    [[ $rc != "$EXIT_COMPLETE" && $rc != "$EXIT_STOPPED" && -z $interruption ]]
}

# Decides without hpctrain, from the exit code alone: sets `action` to exit or requeue.
requeue_within_limits() {
    action='exit'
    case $rc in
        "$EXIT_COMPLETE" | "$EXIT_USAGE") return ;;
        "$EXIT_DATA" | "$EXIT_BACKEND" | "$EXIT_CONFIG") return ;;
        "$EXIT_CANNOT_WRITE") ((attempt > 1)) || return ;;  # the quota may be full only briefly
        "$EXIT_INTERNAL") [ "$retry_errors" = yes ] || return ;;
    esac

    # This file has a line for each failure since the last clean stop.
    if [[ $attempt = 1 || $rc = "$EXIT_STOPPED" ]]; then
        rm -f "$state.failures"
    fi
    [ "$rc" = "$EXIT_STOPPED" ] || echo "$attempt" >>"$state.failures"
    local failures
    failures=$(grep -cs '' "$state.failures")

    local counted=$attempt
    if [ "$count_all" = no ]; then
        # Count only the attempts since hpctrain's last decision.
        [ "$attempt" != 1 ] || rm -f "$state.unanswered"
        if echo "$attempt" >>"$state.unanswered"; then
            counted=$(wc -l <"$state.unanswered")
        else
            counted=$(((attempt - 1) % max_attempts + 1))  # a bound that needs no file system
        fi
    fi

    if [[ -z $user_stop && $counted -lt $max_attempts && $failures -le $max_failures ]]; then
        action=requeue
    fi
}

# ---- Probes of the nodes

# Prints the nodes that end the failed attempt's processes, and then pass a test of their GPUs.
print_healthy_nodes() {
    before_probe
    pack_function end_leftovers
    probe=("${packed[@]}" "HPCTRAIN_REPORTS=$reports")
    if ((gpus_used > 0)); then
        probe+=("${hpctrain[@]}" job-script probe gpus="$gpus_used" needs_memory="$needs_memory")
    else
        probe+=(true)
    fi

    # A large job first tests all nodes in one launch, and tests them separately if that fails.
    if ((${#allocated[@]} > max_probes)) && probe_on "${allocated[@]}" >&2; then
        echo "${allocated[*]}"
        return
    fi
    local node
    for node in "${allocated[@]}"; do
        # bash 4.2 lacks `wait -n`, and so probes all nodes at once.
        [ "$(jobs -pr | wc -l)" -lt "$max_probes" ] || wait -n
        probe_on "$node" >&2 && echo "$node" &
    done
    wait
}

# Tests the networks among the nodes in the list $1. Sets `probed_network` to the fastest one that
# works, and `healthy` to the nodes that it connects. Before the first attempt, it sets `active` too.
probe_network() {
    local probed folder=$state_path.$job_id.network
    read -ra probed <<<"$1"
    rm -rf "$folder"
    probe=("${hpctrain[@]}" job-script links folder="$folder" n_nodes=${#probed[@]})
    (
        # The nodes report which network the failed attempt has used.
        [ -z "$probed_network" ] || export HPCTRAIN_NETWORK=${HPCTRAIN_NETWORK:-$probed_network}
        probe_s=$((probe_s + 70)) probe_on "${probed[@]}" >&2
    )
    ask network folder="$folder" probed="$1" action="$action" reports="${reports-}"
    rm -rf "$folder"
}

# On a node: kills all processes that have the variable $1, and then runs the other arguments.
end_leftovers() {
    local pids
    while true; do
        mapfile -t pids < <(grep -lsxzF "$1" /proc/[0-9]*/environ | cut -d/ -f3)
        [ ${#pids[@]} != 0 ] || break
        kill -KILL "${pids[@]}" 2>/dev/null
        ((SECONDS < 15)) || exit 1
        sleep 0.2
    done
    exec "${@:2}"
}

# ---- Helpers

# Sets the array `packed` to a command that calls the function $1 in a new shell, on any node.
# Further arguments name the functions that it needs.
pack_function() {
    local text
    text=$(declare -p EXIT_CANNOT_WRITE EXIT_SIGNAL && declare -f "$@")
    packed=(bash -c "$text; $1 \"\$@\"" "$1")
}

# Sleeps for $1 seconds, or until the job is about to end.
pause() {
    local second
    for ((second = 0; second < $1; second++)); do
        [ -z "$terminated$warned" ] || break
        sleep 1
    done
}

# Writes a line to the job's log.
say() {
    echo "job $job: $1"
}

# Ends the job with the exit code $1 and the message $2.
fail() {
    say "$2" >&2
    rm -rf "${temporary[@]}"
    exit "$1"
}
