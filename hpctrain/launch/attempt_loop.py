"""The bash text with which a job script runs its attempts, the same for SLURM and PBS.

It only observes and acts. It asks `hpctrain job-script` (restart/command.py) for each decision, and
calls the functions that `SchedulerBashSnippets` lists.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpctrain import errors
from hpctrain.launch.job_spec import BatchJob
from hpctrain.launch.restart.decision import PERMANENT_EXIT_CODES

_RUN_ATTEMPT = r"""
current() { echo "$out/$(sed -n 2p "$out/trainings" 2>/dev/null)"; }  # a script's latest training
read_run_code() { # print the exit code in status.json, if this attempt has written the file
    status=$(cat "$(current)/status.json" 2>/dev/null)
    [[ $status != "$status_before" && $status == *"\"job_id\": \"$job_id\""* ]] &&
        sed -nE 's/.*"exit_code": *([^,}]*).*/\1/p' <<<"$status"
}
signal_launcher() { # the launcher itself, since a script around it would not pass the signal on
    local pids=("$launcher_pid") i name children
    for ((i = 0; i < ${#pids[@]}; i++)); do
        name='' children=()
        read -rd '' name <"/proc/${pids[i]}/cmdline"
        case ${name##*/} in srun* | mpirun* | mpiexec* | orterun | prte*) break ;; esac
        read -ra children <"/proc/${pids[i]}/task/${pids[i]}/children"
        pids+=("${children[@]}")
    done 2>/dev/null
    kill "-$1" "${pids[i]:-$launcher_pid}" 2>/dev/null
}
kill_hung_launcher() { # 9 s after a lost process, or 90 s after a stop (sooner near the limit)
    for ((overdue = 0; overdue < 30; )); do
        sleep 3
        case $(read_run_code) in
            71) overdue=$((overdue + 10)) ;;
            75) overdue=$((overdue + (SECONDS < limit_s - 12 ? 1 : 15))) ;;
        esac
    done
    signal_launcher KILL
}
STALL_WATCHDOG
run_attempt() {
    echo "job $job: attempt $attempt, $(date)"
    BEFORE_ATTEMPT
    reports=$PWD/$state.$job_id.attempt-$attempt  # where failing ranks say what has happened
    local -x HPCTRAIN_REPORTS=$reports HPCTRAIN_FAILED_NODES=$reports.nodes HPCTRAIN_CODE=$code
    status_before=$(cat "$(current)/status.json" 2>/dev/null)
    build_launch "${active[@]}"
    "${launch[@]}" "${train[@]}" "${walltime[@]}" "${arguments[@]}" &
    launcher_pid=$!
    [ -z "$terminated" ] || signal_launcher KILL  # SIGTERM came just before the launch
    watchdog_pids=()
    for watchdog in WATCHDOGS; do
        "$watchdog" &>/dev/null &
        watchdog_pids+=($!)
    done
    while kill -0 "$launcher_pid" 2>/dev/null; do wait "$launcher_pid"; done  # a signal ends a wait
    kill "${watchdog_pids[@]}" 2>/dev/null
    # bash can miss an exit that coincides with a signal, and would wait for all its other children.
    if jobs -pr | grep -qx "$launcher_pid"; then (exit 143); else wait "$launcher_pid"; fi
    launcher_code=$? launcher_pid='' stalled=no
    AFTER_LAUNCH
    rm "$reports.stalled" 2>/dev/null && stalled=yes launcher_code=71
    run_code=$(read_run_code)
}
"""

_END_SILENT_PROGRAM = r"""
[ -f /proc/$$/fd/1 ] || echo "job $job: the output is not a file, so --stall needs hpctrain.track"
end_silent_program() { # for --stall, until tracked ranks write status.json and watch themselves
    [[ -f /proc/$$/fd/1 && $HPCTRAIN_STALL -gt 0 ]] || return
    for ((silent_s = 0; silent_s < HPCTRAIN_STALL; )); do
        life=$(stat -Lc %s /proc/$$/fd/[12]; cat "$out/status.json")  # it shows new checkpoints
        [ "$life" = "${life_before-}" ] && silent_s=$((silent_s + 3)) || silent_s=0
        life_before=$life
        ((silent_s >= HPCTRAIN_STALL)) || sleep 3
        [[ -n $checkpoints || -z $(read_run_code) ]] || return
    done
    touch "$reports.stalled"
    signal_launcher USR2  # srun and Open MPI pass it on, and Python ranks print their stacks
    sleep 3
    signal_launcher KILL
}
"""

_DECIDE = r"""
pause() { for ((s = 0; s < $1; s++)); do [ -n "$terminated$warned" ] || sleep 1; done; }
ask() { # ask QUESTION NAME=VALUE...: set the variables that hpctrain replies with
    for wait_s in 20 60 0; do  # the file system may be gone for a while, and hpctrain with it
        read_job_state
        patience_s=$((${#terminated} ? 5 : rc == 75 ? 20 : 300))
        reply=$(timeout -k 1 "$patience_s" "${hpctrain[@]}" job-script "$@" job="$job" \
            job_id="$job_id" state="$state" attempt="$attempt" interruption="$interruption" \
            left_s="$left_s" min_time_s=MIN_TIME_S allocated="${allocated[*]}" nodes="$nodes" \
            min_nodes="$min_nodes" max_attempts="$max_attempts" max_failures="$max_failures" \
            count_all="$count_all" retry_errors="$retry_errors" out="$out") &&
            reply=$(grep '^action=' <<<"$reply") && eval "$reply" && return
        ask_code=$?  # 2 is from an older hpctrain
        [[ $ask_code =~ ^(2|65|73)$ || $rc =~ ^(0|75)$ || -n $interruption ]] && break
        pause "$wait_s"
    done
    echo "job $job: hpctrain job-script $1 has failed with $ask_code"
    return 1
}
decide() { # set action (exit, probe, restart or requeue), rc, pause_s and the chosen nodes
    rc=${run_code:-$launcher_code} chosen=() pause_s=0 needs_memory=no
    [ "$rc" != null ] || rc=$((launcher_code ? launcher_code : 1))
    [[ -n $made_stop_file || ! -e $(current)/STOP ]] || user_stop=yes
    ask decide reports="$reports" active="${active[*]}" user_stop="$user_stop" stalled="$stalled" \
        launcher_code="$launcher_code" launcher_keeps_code=KEEPS_CODE run_code="$run_code" "$@" ||
        { requeue_within_limits; return; }
    [ "$action" = probe ] || rm -f "$state".{failures,unanswered}
}
requeue_within_limits() { # without hpctrain, only the exit code counts
    action='exit'
    case $rc in FINAL_CODES) return ;; esac
    if [[ $attempt = 1 || $rc = 75 ]]; then rm -f "$state.failures"; fi
    [ "$rc" = 75 ] || echo "$attempt" >>"$state.failures"
    counted=$attempt
    if [ "$count_all" = no ]; then  # count only the attempts since hpctrain's last decision
        [ "$attempt" != 1 ] || rm -f "$state.unanswered"
        counted=$(((attempt - 1) % max_attempts + 1))  # a bound that needs no file system
        echo "$attempt" >>"$state.unanswered" && counted=$(wc -l <"$state.unanswered")
    fi
    [[ -n $user_stop || $counted -ge $max_attempts ]] ||
        [[ $(grep -cs '' "$state.failures") -gt $max_failures ]] || action=requeue
}
"""

_PROBE = r"""
kill_leftovers='while pids=$(grep -lsxzF "$0" /proc/[0-9]*/environ | cut -d/ -f3); [ -n "$pids" ]
    do kill -KILL $pids 2>/dev/null; ((SECONDS < 15)) || exit 1; sleep 0.2; done; exec "$@"'
print_healthy_nodes() { # those that end the attempt's processes, and then pass the probe
    BEFORE_PROBE
    probe=(bash -c "$kill_leftovers" "HPCTRAIN_REPORTS=$reports" COMMAND)
    ((${#allocated[@]} > max_probes)) && probe_on "${allocated[@]}" >&2 &&
        echo "${allocated[*]}" && return
    for node in "${allocated[@]}"; do
        [ "$(jobs -pr | wc -l)" -lt "$max_probes" ] || wait -n
        probe_on "$node" >&2 && echo "$node" &
    done
    wait
}
"""

_BEGIN = r"""
action=start rc='' user_stop='' chosen=()
ask begin code="$code" || case $ask_code in
    65 | 71 | 73) rc=$ask_code && requeue_within_limits ;;  # it does not know which code to run
    *) [ -z "$code" ] || echo "job $job: the ranks run $code, unless their hpctrain is too old" ;;
esac
"""

_SINGLE_ATTEMPT = r"""
if [ "$action" = start ]; then
    run_attempt
    decide
    echo "job $job: attempt $attempt ended with $rc, $(date)"
fi
rm -rf "${temporary[@]}"
exit "$rc"
"""

_LOOP = r"""
while [[ $action = start || $action = restart ]]; do
    run_attempt
    decide
    echo "job $job: attempt $attempt ended with $rc, $(date)"
    [ "$action" = probe ] || break
    pause "$pause_s"
    healthy=${allocated[*]}  # a job that is about to end has no time for a probe
    [ -n "$terminated$warned" ] || healthy=$(print_healthy_nodes | sort -V | paste -sd' ')
    echo "job $job: allocated nodes: ${allocated[*]}; responding: $healthy"
    decide healthy="$healthy"
    [ "$action" = restart ] || break
    active=("${chosen[@]}") attempt=$((attempt + 1))
    export HPCTRAIN_SUCCEEDS=$job_id  # the next attempt may take over the run folder at once
done
rm -rf "${temporary[@]}"
[ -z "$terminated" ] || read_job_state  # the job may have been canceled while hpctrain decided
[[ $action = requeue && $interruption != canceled ]] || exit "$rc"
echo "job $job: queueing the next attempt"
terminated=''
for _ in {1..30}; do  # for 5 minutes or until SIGTERM: a busy scheduler may not respond
    requeue && exit "$rc"
    sleep 10
    [ -z "$terminated" ] || break
done
echo "job $job: not requeued, the scheduler has refused: submit the script again to resume"
exit "$rc"
"""


def split_bash(text: str) -> list[str]:
    """Split a block of bash text into its lines. Pure."""
    return text.strip().splitlines()


def render_run_attempt(
    before_attempt: Sequence[str],
    watchdogs: Sequence[str] = (),
    *,
    watch_output: bool = False,
    after_launch: Sequence[str] = (),
) -> list[str]:
    """Define `run_attempt`, which starts the ranks and waits for their launcher. Pure."""
    names = ["kill_hung_launcher", *watchdogs]
    if watch_output:
        names.append("end_silent_program")
    text = _RUN_ATTEMPT.replace("WATCHDOGS", " ".join(names))
    text = text.replace("STALL_WATCHDOG\n", _END_SILENT_PROGRAM.lstrip() if watch_output else "")
    text = _insert_lines(text, "AFTER_LAUNCH", after_launch)
    return split_bash(_insert_lines(text, "BEFORE_ATTEMPT", before_attempt))


def render_decide(job: BatchJob, *, launcher_keeps_code: bool) -> list[str]:
    """Define `decide`, which asks hpctrain, and falls back on a plain requeue. Pure."""
    final_codes = [errors.EXIT_COMPLETE, errors.EXIT_USAGE, *PERMANENT_EXIT_CODES]
    if not job.retry_errors:
        final_codes.append(errors.EXIT_INTERNAL)
    text = _DECIDE.replace("FINAL_CODES", " | ".join(map(str, final_codes)))
    if job.user_argv:
        text = text.replace('out="$out"', 'out="$out" checkpoints="$checkpoints"')
    text = text.replace("MIN_TIME_S", str(job.signal_before_limit_s))
    return split_bash(text.replace("KEEPS_CODE", "yes" if launcher_keeps_code else "no"))


def render_probe(job: BatchJob, before_probe: Sequence[str]) -> list[str]:
    """Return the bash function `print_healthy_nodes`, which tests the nodes after a failure.

    A large job first tests all nodes in one launch, and tests them separately if that fails. Pure.
    """
    command = "true"
    if job.gpus_per_node:
        needed = min(job.gpus_per_node, job.ranks_per_node)
        command = f'"${{hpctrain[@]}}" job-script probe gpus={needed} needs_memory="$needs_memory"'
    text = _PROBE.replace("COMMAND", command)
    return split_bash(_insert_lines(text, "BEFORE_PROBE", before_probe))


def render_single_attempt() -> list[str]:
    """Return the end of a script that never retries. Pure."""
    return [*split_bash(_BEGIN), *split_bash(_SINGLE_ATTEMPT)]


def render_loop() -> list[str]:
    """Return the end of a script: its attempts in this allocation, and the requeue. Pure."""
    return [*split_bash(_BEGIN), *split_bash(_LOOP)]


def _insert_lines(text: str, placeholder: str, lines: Sequence[str]) -> str:
    return text.replace(f"    {placeholder}\n", "".join(f"    {line}\n" for line in lines))
