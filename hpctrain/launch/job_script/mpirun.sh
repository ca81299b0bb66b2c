# shellcheck shell=bash
# Starts the ranks with an MPI library's own launcher, and keeps it alive during a last checkpoint.
#
# Preemption sends SIGTERM to every process of a job, and a launcher would kill the ranks at once.

# Sets `launcher_kind` from the setting `mpi_family`, and prepares that launcher.
# $1 is "yes" if the launcher may reach the other nodes through ssh.
prepare_mpirun() {
    case ${launcher[0]##*/} in
        mpirun* | mpiexec*) ;;
        *) fail "$EXIT_USAGE" "the launcher is ${launcher[0]}: use srun, mpirun or mpiexec" ;;
    esac
    launcher_kind=${mpi_family-}
    case $launcher_kind in
        openmpi)
            launcher_keeps_code=yes
            prepare_open_mpi "$1"
            ;;
        mpich | pals) ;;
        *) fail "$EXIT_USAGE" "set mpi_family to openmpi, mpich (also Intel MPI) or pals (Cray)" ;;
    esac
}

# Sets the array `launch` to the launcher's command, with the array `host_flags`.
build_mpirun() {
    local path=${launcher[0]}
    # Open MPI derives its daemon's path on other nodes from this absolute path.
    [ "$launcher_kind" = pals ] || path=$(command -v "$path")
    launch=("$path" -n "$ranks" "${host_flags[@]}" "${launcher[@]:1}")

    if [ "$launcher_kind" = openmpi ]; then
        forward_variables
        launch=("${mpi_env[@]}" "${block_term[@]}" "${launch[@]}")
        return
    fi
    # PALS does not tell a rank how many others there are.
    [ "$launcher_kind" != pals ] || export HPCTRAIN_PALS_SIZE=$ranks
    # A wrapper such as Intel's mpirun would die of SIGTERM, and end the job before the checkpoint.
    launch=(bash -c 'trap "" TERM; exec "$@"' launcher "${launch[@]}")
}

# ---- Open MPI (measured with 4.1.4 and 5.0.11)

# Sets the arrays `mpi_env` and `block_term`, which go before mpirun. $1 as for prepare_mpirun.
prepare_open_mpi() {
    find_mca_files
    mpi_env=(env)
    # forward_variables replaces this list.
    [ -z "${OMPI_MCA_mca_base_env_list+set}" ] || mpi_env+=(-u OMPI_MCA_mca_base_env_list)
    choose_sigterm_blocker
    is_configured 'tmpdir_base|launch.agent|--tmpdir' || make_session_directories
    if ! is_configured launch.agent; then
        mpi_env+=(OMPI_MCA_orte_launch_agent="${agent}orted")
        mpi_env+=(PRTE_MCA_prte_launch_agent="${agent}prted")
    fi
    [ "$1" != yes ] || protect_remote_shell
}

# Sets the array `mca_files` to the parameter files that mpirun may read, the one that wins last.
find_mca_files() {
    local prefix folder folders=() named
    prefix=$(realpath "$(command -v "${launcher[0]}")")
    # The installation's files are the nearest ones above mpirun. Red Hat has /etc/openmpi-x86_64.
    while [[ $prefix = */* ]]; do
        prefix=${prefix%/*}
        folders=("$prefix"/etc/{.,openmpi*,prte,prrte} "${folders[@]}")
        [ ! -f "$prefix/etc/openmpi-mca-params.conf" ] || break
    done
    folders+=(${OPAL_PREFIX:+"$OPAL_PREFIX/etc"} ${OPAL_SYSCONFDIR:+"$OPAL_SYSCONFDIR"})
    folders+=(${PRTE_SYSCONFDIR:+"$PRTE_SYSCONFDIR"})
    mca_files=()
    for folder in "${folders[@]}"; do
        mca_files+=("$folder"/{openmpi,prte}-mca-params.conf)
    done
    mca_files+=(~/.openmpi/mca-params.conf ~/.prte/mca-params.conf)

    # In these lists, the first file wins.
    named=${OMPI_MCA_mca_base_envar_file_prefix-},${OMPI_MCA_mca_base_param_files-}
    named+=,${OMPI_MCA_mca_param_files-},${PRTE_MCA_mca_base_param_files-}
    mapfile -t -O "${#mca_files[@]}" mca_files < <(tr ,: '\n' <<<"$named" | tac)
    mca_files+=("${folders[@]/%//openmpi-mca-params-override.conf}")
}

# Succeeds if the environment, a flag or an MCA file sets a parameter that matches $1.
is_configured() {
    { env && echo "${launcher[@]}" && grep -hs "" "${mca_files[@]}"; } | grep -qE "^[^#]*($1)"
}

# Sets `block_term`, which starts mpirun with SIGTERM blocked, and `agent`, the same for its daemons.
# The ranks still receive the signal.
choose_sigterm_blocker() {
    block_term=(env --block-signal=TERM)
    agent="${block_term[*]} "
    "${block_term[@]}" true 2>/dev/null && return

    # The option is missing before coreutils 8.31.
    block_term=(perl -MPOSIX -e 'sigprocmask(SIG_BLOCK, POSIX::SigSet->new(SIGTERM)); exec @ARGV')
    agent=''
    "${block_term[@]}" true 2>/dev/null && return

    say "neither env --block-signal nor perl is available: no checkpoint on preemption"
    block_term=(env)
}

# Gives mpirun and its daemons private session directories.
# The default one in /tmp has a predictable name, which another user could take.
make_session_directories() {
    local session_dir wrapper
    mkdir -p "${TMPDIR:-/tmp}"
    session_dir=$(mktemp -dt mpi-own.XXXXXX) || exit "$EXIT_CANNOT_WRITE"
    wrapper=$(mktemp "${state_path%/*}/daemon.XXXXXX") || exit "$EXIT_CANNOT_WRITE"
    temporary+=("$session_dir" "$wrapper")
    {
        declare -p block_term EXIT_CANNOT_WRITE
        declare -f run_daemon
        echo 'run_daemon "$@"'
    } >"$wrapper"
    # Open MPI cannot parse a path with other characters.
    [[ $wrapper == *[^[:alnum:]/._+@-]* ]] || agent="bash $wrapper "
    mpi_env+=({OMPI_MCA_orte,PRTE_MCA_prte}_tmpdir_base="$session_dir")
}

# On another node: runs Open MPI's daemon in a session directory of its own, and removes that.
run_daemon() {
    # Such a daemon would outlive this shell.
    [[ $* != *--daemonize* ]] || exec "${block_term[@]}" "$@"
    local +x session_dir daemon_code  # with +x, the ranks still inherit variables of these names
    mkdir -p "${TMPDIR:-/tmp}"
    session_dir=$(mktemp -dt mpi-own.XXXXXX) || exit "$EXIT_CANNOT_WRITE"
    # The first node's directory arrives in these variables, and among the arguments.
    export OMPI_MCA_orte_tmpdir_base=$session_dir
    export PRTE_MCA_prte_tmpdir_base=$session_dir
    trap : HUP INT QUIT TERM USR1 USR2  # survive signals, to clean up afterward
    "${block_term[@]}" "${@/*\/mpi-own.??????*/$session_dir}"
    daemon_code=$?
    rm -rf "$session_dir"
    exit "$daemon_code"
}

# Blocks SIGTERM for the ssh through which mpirun reaches a node, or mpirun would abort with it.
protect_remote_shell() {
    if ! env --block-signal=TERM true 2>/dev/null; then
        say "env lacks --block-signal: over ssh, no checkpoint on preemption"
        return
    fi
    local configured choices choice
    configured=$({ grep -hs "" "${mca_files[@]}"; env; } 2>/dev/null |
        sed -nE 's/^[^#=]*(plm|orte)_(rsh|ssh)_agent[ \t=]+"?([^"]*).*/\3/p' | tail -n 1)
    # Of a list such as "oarsh : ssh", Open MPI takes the first program that exists.
    IFS=: read -ra choices <<<"${configured:-ssh}"
    for choice in "${choices[@]}"; do
        read -r configured <<<"$choice"
        ! command -v "${configured%% *}" >/dev/null || break
    done
    export OMPI_MCA_plm_rsh_agent="env --block-signal=TERM $configured"
    export PRTE_MCA_plm_ssh_agent=$OMPI_MCA_plm_rsh_agent
}

# Adds -x to the array `launch` for each variable that ranks on other nodes need.
forward_variables() {
    local names=(PATH LD_LIBRARY_PATH PYTHONPATH OMP_NUM_THREADS PYTHONUNBUFFERED)
    # Rank 0 reads the scheduler's variables, and may run on another node than this script.
    names+=("${scheduler_variables[@]}" "${!HPCTRAIN_@}" "${setup_exports[@]}")
    local name
    for name in "${names[@]}"; do
        # mpirun warns of a variable that is not set.
        [ -z "${!name+set}" ] || launch+=(-x "$name")
    done
    # Open MPI 4 refuses -x beside a site's own list of variables, so that list becomes flags too.
    while IFS= read -rd "${OMPI_MCA_mca_base_env_list_delimiter:-;}" name; do
        [ -z "$name" ] || launch+=(-x "$name")
    done <<<"${OMPI_MCA_mca_base_env_list-}${OMPI_MCA_mca_base_env_list_delimiter:-;}"
}

# Sets the array `setup_exports` to the variables that the job script's setup has added.
find_setup_exports() {
    local entry inherited=$'PWD\nOLDPWD\nSHLVL'  # bash exports these itself
    # This file keeps the environment with which the script has started.
    while IFS= read -rd '' entry; do
        inherited+=$'\n'${entry%%=*}
    done </proc/$$/environ
    mapfile -t setup_exports < <(compgen -e | grep -vxF "$inherited")
}

# ---- Hydra, the mpirun of MPICH and Intel MPI (measured with 3.4.3 and 2021.18)
#
# - It handles SIGTERM even if that was ignored, and sends it to each rank's process group.
# - It returns the bitwise OR of the ranks' codes. For a killed rank, MPICH's returns the bare
#   number of the signal, and Intel's returns 255.
# - If a rank fails before it has initialized MPI, the other ranks keep running.

# Lets the ranks of a user's program record their own exit codes.
prepare_hydra() {
    # Apptainer's --sharens needs ranks with the same parent.
    [[ ${#arguments[@]} != 0 && $uses_container = no ]] || return
    pack_function record_rank_code
    train=("${packed[@]}" "${train[@]}")
    rm -f "$state.$job_id".attempt-*.codes  # PBS reruns a killed job with the same numbers
    watchdogs+=(end_failed_launch)
}

# On a node: runs a rank, and records its exit code if it fails.
record_rank_code() {
    trap : TERM USR1
    "$@" && exit
    local rank_code=$?
    echo "$rank_code" >>"$HPCTRAIN_REPORTS.codes"
    # Hydra ends the other ranks only if its own child has been killed.
    ((rank_code <= EXIT_SIGNAL)) || kill -KILL $$
    exit "$rank_code"
}

# A watchdog: kills the launcher some time after a rank has failed.
end_failed_launch() {
    until [ -s "$reports.codes" ]; do
        sleep 3
    done
    if grep -qx "$EXIT_STOPPED" "$reports.codes"; then
        sleep 90  # the other ranks may still be saving
    else
        sleep 30
    fi
    signal_launcher KILL
}

# Corrects `launcher_code` to the exit code of the first rank that has failed.
restore_hydra_code() {
    case $launcher_code in
        # These are SIGABRT, SIGBUS, SIGKILL, SIGSEGV and SIGTERM.
        6 | 7 | 9 | 11 | 15) launcher_code=$((EXIT_SIGNAL + launcher_code)) ;;
    esac
    [ ! -s "$reports.codes" ] || read -r launcher_code <"$reports.codes"
    rm -f "$reports.codes"
}
