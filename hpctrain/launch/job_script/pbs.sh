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
    job_description=''
    read_time_limit  # an option of qsub overrides the limit that the script states
}

# Sets `job_description` to what qstat says about the job, unless an earlier call has got an answer.
describe_job() {
    [ -z "$job_description" ] || return 0
    local timeout_s=20 reply
    [ -z "$terminated" ] || timeout_s=1  # SIGKILL is near
    reply=$(timeout -k 1 "$timeout_s" qstat -f "$job") || return
    # qstat wraps long lines, even within a word, and begins each continuation with a tab.
    job_description=$(LC_ALL=C sed -z 's/\n\t//g' <<<"$reply")
}

# Prints the value of the job's attribute $1, and fails if it has none.
print_attribute() {
    LC_ALL=C sed -n "s/^    $1 = //p" <<<"$job_description" | grep -am 1 .
}

# Sets `limit_s` to the job's time limit, which qstat prints as HOURS:MINUTES:SECONDS.
read_time_limit() {
    local pattern='Resource_List.walltime = ([0-9]+):([0-9]+):([0-9]+)'
    describe_job
    [[ $job_description =~ $pattern ]] || return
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

# ---- The follow-up job

# Submits a follow-up job that resumes the run, with as much of this job's request as PBS accepts.
requeue() {
    [ -z "${chosen[*]}" ] || say "PBS cannot exclude the failed ${chosen[*]}"
    describe_job
    find_copied_options
    find_copied_variables

    # The second try keeps a passing fault from costing an option.
    submit_follow_up || submit_follow_up && return
    say "$qsub_reply"
    # A server that is out of reach has not rejected anything.
    [[ ! $qsub_reply =~ cannot\ connect|Communication|End\ of\ File ]] || return

    # qsub does not say which option it rejects. So leave out each one, and then more and more.
    local omitted=() part
    for part in "${copied[@]}"; do
        submit_follow_up "$part" && return
    done
    for part in "${copied[@]}"; do
        omitted+=("$part")
        [ ${#omitted[@]} = 1 ] || ! submit_follow_up "${omitted[@]}" || return 0
    done
    return 1
}

# Sets the array `copied` to the options of qsub's command line, each as "FLAG VALUE", with the most
# important one last. The script's directives need no copy, and the user may have edited them.
find_copied_options() {
    local given name value
    # If the command line is unknown, it may have had any of these.
    given=" $(print_attribute Submit_arguments || echo '-A -q -l select=,place=,walltime=')"
    copied=()
    while read -r name _ value; do
        name=${name#Resource_List.}
        [[ $value != *,* ]] || value=\"$value\"
        # The list also has sums such as ncpus, which PBS rejects beside select.
        [[ ! $given =~ (-l|[\ ,])"$name=" ]] || copied+=("-l $name=$value")
    done < <(grep -a '^    Resource_List\.' <<<"$job_description")

    # This is the queue that took the job. One that a routing queue has chosen may take none itself.
    [[ $given != *" -q"* || -z ${PBS_O_QUEUE-} ]] || copied+=("-q $PBS_O_QUEUE")
    [[ ! $given =~ \ -C\ ?([^ ]+) ]] || copied+=("-C ${BASH_REMATCH[1]}")
    [[ ! $given =~ group_list=([^ ,]+) ]] || copied+=("-W group_list=${BASH_REMATCH[1]}")
    [[ $given = *" -P"* ]] && value=$(print_attribute project) && copied+=("-P $value")
    value=$(print_attribute Account_Name) || value=${PBS_ACCOUNT-}
    [[ $given != *" -A"* || -z $value ]] || copied+=("-A $value")
}

# Adds the job's requested variables to `copied`, by name. Sets `needs_whole_environment`, and the
# array `copied_values` to each NAME=VALUE as it was before the setup, which will run again.
find_copied_variables() {
    local listed entry name name_list=''
    # A value may have several lines, and has a backslash before each comma and backslash.
    listed=$(LC_ALL=C sed -n '/^    Submit_arguments = /d; s/\\[\\,]//g
        s/^    Variable_List = /,/; /^,/,$p' <<<"$job_description")
    copied_values=()
    needs_whole_environment=no
    while IFS= read -rd '' entry; do
        name=${entry%%=*}
        case $name in
            PBS_O_* | HPCTRAIN_ATTEMPT | HPCTRAIN_SUCCEEDS | HPCTRAIN_CODE) continue ;;
        esac
        [[ $listed = *",$name="* ]] || continue
        name_list+=,$name
        copied_values+=("$entry")
        # OpenPBS's -v garbles quotation marks and backslashes.
        [[ $entry != *[\"\'\\]* ]] || needs_whole_environment=yes
    done </proc/$$/environ
    # OpenPBS 23.06 ignores -V, so use it only if it has worked for this job.
    [[ $listed = *",HOME="* ]] || needs_whole_environment=no
    [ -z "$name_list" ] || copied=("-v ${name_list#,}" "${copied[@]}")
}

# Runs qsub with the options in `copied`, except for those in the arguments. Sets `qsub_reply`.
submit_follow_up() {
    # With this dependency, no job is left in the queue when a run completes.
    local options=(-W "depend=afternotok:$job_id") part name_list=''
    if [ -n "${array_index-}" ]; then
        # PBS has no dependency on one task of an array, and needs a range even for one index.
        options=(-J "$array_index-$((array_index + 1)):2")
    fi
    for part in "${copied[@]}"; do
        if printf '%s\n' "$@" | grep -qxF -- "$part"; then
            continue
        elif [[ $part = -v* ]]; then
            name_list=${part#-v }
        else
            options+=("${part%% *}" "${part#* }")
        fi
    done
    qsub_reply=$(run_qsub "$name_list" "${options[@]}" 2>&1) || return

    echo "$qsub_reply"
    [ $# = 0 ] || say "the follow-up job lacks $*, because PBS has rejected the whole request"
    [ -n "$job_description" ] || say "qstat does not answer, so the follow-up job lacks the size, \
the other resources (-l), the project (-P) and the variables (-v, -V) that were given to qsub"
}

# Submits the script with the variables in the list $1, and with the options in the other arguments.
run_qsub() {
    local chain=("HPCTRAIN_ATTEMPT=$((attempt + 1))" "HPCTRAIN_SUCCEEDS=$job_id")
    local name_list=$1 name hidden=() entries=("${shadowed[@]}" "${copied_values[@]}" "${chain[@]}")
    shift
    if [[ -n $name_list && $needs_whole_environment = yes ]]; then
        # -V passes every value intact. It gets only the named variables and those that qsub needs.
        for name in $(compgen -e) "${shadowed[@]%%=*}"; do
            [[ ,$name_list,HOME,PATH,USER,LOGNAME, != *",$name,"* && $name != PBS_* ]] || continue
            hidden+=(-u "$name")
        done
        entries=("${copied_values[@]}" "${chain[@]}")
        name_list=''
        set -- "$@" -V
    fi
    # OpenPBS's qsub overruns its buffer by a byte for each comma in a named variable's value.
    # Empty quotes enlarge that buffer, and then vanish.
    local values=${name_list:+${copied_values[*]}} padding
    padding=$(LC_ALL=C tr -cd , <<<"$values" | sed 's/,/""/g')
    local variables=${chain[0]}$padding,${chain[1]}${name_list:+,$name_list}
    set -- "$(command -v qsub || echo qsub)" "$@" -v "$variables"
    # Other users can read a command line, so the values go through a pipe.
    pack_function export_and_run
    printf '%s\0' "${entries[@]}" | env "${hidden[@]}" "$BASH" "${packed[@]:1}" "$@" "$job_script"
}

# In a new shell: exports each NAME=VALUE on stdin, and then runs the arguments.
export_and_run() {
    while read -rd ''; do
        export "${REPLY?}" 2>/dev/null  # functions and read-only variables are inherited
    done
    exec "$@"
}
