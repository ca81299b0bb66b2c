# shellcheck shell=bash
# The restart logic for PBS Pro and OpenPBS. It follows from behavior measured on OpenPBS 23.06:
#
# - There is no warning signal: `qsig -s USR1` kills the login shell around the script, and with it
#   the job. So the ranks are given the deadline, and a user stops a run with `hpctrain stop`.
# - qdel, qrerun and preemption send SIGTERM to every process on the job's first node, and SIGKILL
#   after the queue's kill_delay (10 s). The ranks checkpoint in between if mpirun stays alive.
# - A user may neither requeue a job nor exclude a node.

# Sets `job` as PBS's commands take it, `job_id` as hpctrain records it, `attempt` and `allocated`.
identify_job() {
    job=$PBS_JOBID
    job_id=$PBS_JOBID
    attempt=${HPCTRAIN_ATTEMPT:-1}
    mapfile -t allocated < <(sort -u "$PBS_NODEFILE")
    scheduler_variables=(PBS_JOBID)
}

# Sets `limit_s` to the job's time limit, which qstat prints as HOURS:MINUTES:SECONDS.
read_time_limit() {
    local pattern='Resource_List.walltime = ([0-9]+):([0-9]+):([0-9]+)'
    [[ $(qstat -f "$job") =~ $pattern ]] || return
    limit_s=$((10#${BASH_REMATCH[1]} * 3600 + 10#${BASH_REMATCH[2]} * 60 + 10#${BASH_REMATCH[3]}))
}

# Sets `left_s`, and sets `interruption` to canceled, time-limit or an empty string.
read_job_state() {
    left_s=$((limit_s - SECONDS))
    # SIGTERM is a cancellation, unless the time limit has caused it.
    interruption=${terminated:+canceled}
    ! is_at_time_limit || interruption='time-limit'
}

# Succeeds in the job's last seconds, and after them.
is_at_time_limit() {
    [[ -n ${limit_s-} ]] && ((SECONDS >= limit_s - 5))
}

# Fails, because PBS does not tell a job whether it can be preempted.
is_preemptible() {
    return 1
}

# Notes SIGTERM, which comes from qdel, a preemption or the time limit.
catch_signals() {
    trap on_sigterm TERM
}

# At the limit the ranks get 3 s to checkpoint, since the next job must be submitted before SIGKILL.
on_sigterm() {
    terminated=yes
    if is_at_time_limit; then
        (sleep 3 && signal_launcher KILL) &>/dev/null &
    fi
}

# Sets `launcher_kind`, and prepares mpirun or mpiexec.
prepare_launcher() {
    hostfiles=$(mktemp -d) || exit "$EXIT_CANNOT_WRITE"
    temporary+=("$hostfiles")
    prepare_mpirun yes
}

# Sets the array `launch` to the command that starts ranks on the nodes in its arguments.
build_launch() {
    read_command $#
    local hostfile=$hostfiles/$1 flag=--hostfile slots=''
    case $launcher_kind in
        openmpi) slots=" slots=$ranks_per_node" ;;
        mpich) slots=":$ranks_per_node" flag=-f ;;
    esac
    printf "%s$slots\n" "$@" >"$hostfile"
    host_flags=("$flag" "$hostfile")

    # PALS, and an mpirun with the tm interface, need the file only for a part of the job's nodes.
    if [[ $# = "${#allocated[@]}" && ($launcher_kind = pals || ${host_source-} = scheduler) ]]; then
        host_flags=()
    fi
    build_mpirun
}

# Sets the array `walltime`, which gives the ranks their deadline.
before_attempt() {
    walltime=(--walltime="$((limit_s - SECONDS))")
}

# Does nothing, because PBS has no steps to cancel. The probe itself ends leftover processes.
before_probe() {
    :
}

# Runs the array `probe` once on each of the nodes in its arguments.
probe_on() {
    ranks_per_node=1 build_launch "$@"
    timeout -k 1 "$probe_s" "${launch[@]}" "${probe[@]}" </dev/null
}

# Submits a follow-up job that resumes the run.
requeue() {
    [ -z "${chosen[*]}" ] || say "PBS cannot exclude the failed ${chosen[*]}"
    # With this dependency, no job is left in the queue when a run completes.
    local options=(-W "depend=afternotok:$job_id")
    if [ -n "${array_index-}" ]; then
        # PBS has no dependency on one task of an array, and needs a range even for one index.
        options=(-J "$array_index-$((array_index + 1)):2")
    fi
    local variables="HPCTRAIN_ATTEMPT=$((attempt + 1)),HPCTRAIN_SUCCEEDS=$job_id"
    run_with_inherited_variables qsub "${options[@]}" -v "$variables" "$job_script"
}
