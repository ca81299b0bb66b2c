#!/bin/bash
# Trains runs/fashion-cnn.job/config-001.toml on 4 x 2 ranks. Written by
#     hpctrain submit configs/fashion-cnn.toml --scheduler pbs --nodes 4 --ranks-per-node 2 --cpus-per-rank 8 --time 4h --queue workq --account project1 --env HPCTRAIN_DATA=/scratch/data
# for the site generic-pbs (any PBS Pro or OpenPBS cluster, Open MPI).
# It is yours to keep and to change. Submit it in the folder where it was written:
#     qsub runs/fashion-cnn.job/job-001.sh
# See how it stands: hpctrain status runs/fashion-cnn
# Save and end it for good: hpctrain stop runs/fashion-cnn
#PBS -N fashion-cnn
#PBS -o runs/fashion-cnn.job/
#PBS -j oe
#PBS -k doe
#PBS -r y
#PBS -l select=4:ncpus=16:mpiprocs=2
#PBS -l place=scatter
#PBS -l walltime=04:00:00
#PBS -q workq
#PBS -A project1

limit_s=14400  # the time limit above, in seconds
ranks_per_node=2
cpus_per_rank=8
max_attempts=20  # starts of this run, the first included
max_failures=2  # starts after a failure, with no new checkpoint
script=runs/fashion-cnn.job/job-001.sh  # submitted again: correct it if you move it
out=runs/fashion-cnn  # the run folder
failures=runs/fashion-cnn.job/job-001.failures  # a file with a number

told=  # not empty: somebody ended the job
launcher=
SECONDS=0  # a shell that exports it would hand its own on
at_limit() { [ "$SECONDS" -ge "$((limit_s - 5))" ]; }
on_term() { # qdel, a preemption, or the time limit
    told=yes
    # Ranks that have not saved by the limit get 3 s: the next job must be submitted before SIGKILL.
    if at_limit; then (sleep 3 && kill -KILL "$launcher") &>/dev/null & fi
}
trap on_term TERM
cd "$PBS_O_WORKDIR" || exit 73

# Set-up. No `set -u` here: activation scripts often use variables that are not set.
export PATH=/home/me/hpctrain/bin:"$PATH"  # of the hpctrain that wrote this
export HPCTRAIN_DATA=/scratch/data
set -u

job="$PBS_JOBID"
attempt=${HPCTRAIN_ATTEMPT:-1}
unset HPCTRAIN_ATTEMPT
export HPCTRAIN_ALLOCATION="$PBS_JOBID $(sort -u "$PBS_NODEFILE" | wc -l) $(($(date +%s) - SECONDS))"  # to count node-hours
export HPCTRAIN_CACHES="${TMPDIR:-/tmp}"  # where libraries cache, off $HOME
export OMP_NUM_THREADS="$cpus_per_rank"
export PYTHONUNBUFFERED=1

for program in mpirun hpctrain; do
    if ! command -v "$program" >/dev/null; then
        echo "job $job: no $program on PATH after the set-up" >&2
        exit 69
    fi
done
nodes=$(sort -u "$PBS_NODEFILE" | wc -l)
ranks=$((nodes * ranks_per_node))
# By its path: only so does Open MPI find its own daemon on nodes that it reaches by ssh.
launch=("$(command -v mpirun)" -n "$ranks")
hostfile=$(mktemp) || exit 73
sort -u "$PBS_NODEFILE" | sed "s/\$/ slots=$ranks_per_node/" >"$hostfile"
launch+=(--hostfile "$hostfile")
launch+=(--map-by "ppr:$ranks_per_node:node" --bind-to none)
for name in PATH LD_LIBRARY_PATH PYTHONPATH HPCTRAIN_DATA OMP_NUM_THREADS PYTHONUNBUFFERED PBS_JOBID "${!HPCTRAIN_@}"; do
    [ -z "${!name+set}" ] || launch+=(-x "$name")
done
# A preemption sends SIGTERM to every process of the job, and mpirun and its daemons would kill the
# ranks before these have saved. So they run with SIGTERM blocked; the ranks still receive it.
block=(env --block-signal=TERM)
agent="${block[*]} "
if ! "${block[@]}" true 2>/dev/null; then  # coreutils before 8.31
    block=(perl -MPOSIX -e 'sigprocmask(SIG_BLOCK, POSIX::SigSet->new(SIGTERM)); exec @ARGV')
    agent=
fi
if ! "${block[@]}" true 2>/dev/null; then
    echo "job $job: neither env --block-signal nor perl is here: a preemption will not save first"
    block=(env)
fi
# Anybody can take a name in /tmp before Open MPI does. So on every node its own files lie in a
# folder that is made for this start and removed with it. A site that chose a place keeps it.
session=
daemon=
chosen=("${launch[0]%/*/*}"/etc/{,openmpi/}*mca-params*.conf /etc/openmpi/*mca-params*.conf)
chosen+=(~/.openmpi/mca-params.conf ~/.prte/mca-params.conf)
site_sets() {
    { env && echo "${launch[@]}" && cat "${chosen[@]}"; } 2>/dev/null | grep -qE "^[^#]*($1)"
}
start=(env)
if ! site_sets 'tmpdir_base|launch.agent|--tmpdir'; then
    mkdir -p "${TMPDIR:-/tmp}"
    session=$(mktemp -dt mpi-own.XXXXXX) || exit 73
    daemon=$(mktemp "$PWD"/runs/fashion-cnn.job/daemon.XXXXXX) || exit 73
    { declare -p block && cat; } >"$daemon" <<'END'
{ # Starts Open MPI's daemon on another node. In braces bash reads all of it at once.
[[ $* != *--daemonize* ]] || exec "${block[@]}" "$@"  # it would outlive this shell
mkdir -p "${TMPDIR:-/tmp}"
own=$(mktemp -dt mpi-own.XXXXXX) || exit 73
export {OMPI_MCA_orte,PRTE_MCA_prte}_tmpdir_base="$own"  # srun hands on the first node's
trap : HUP INT QUIT TERM USR1 USR2  # this shell stays, to tidy up
"${block[@]}" "${@/*\/mpi-own.??????*/$own}"
code=$?
rm -rf "$own"
exit "$code"
}
END
    [[ $daemon == *[^[:alnum:]/._+@-]* ]] || agent="bash $daemon "  # a path that mpirun can parse
    start+=({OMPI_MCA_orte,PRTE_MCA_prte}_tmpdir_base="$session")
fi
site_sets launch.agent ||
    start+=(OMPI_MCA_orte_launch_agent="${agent}orted" PRTE_MCA_prte_launch_agent="${agent}prted")
launch=("${start[@]}" "${block[@]}" "${launch[@]}")
# The ssh through which mpirun reaches a node gets SIGTERM too, and mpirun would abort with it.
if env --block-signal=TERM true 2>/dev/null; then
    remote_shell=$({ cat "${chosen[@]}"; env; } 2>/dev/null |
        sed -nE 's/^[A-Za-z_ ]*_(rsh|ssh)_agent *= *"?([^"]*).*/\2/p' | tail -n 1)
    remote_shell="env --block-signal=TERM ${remote_shell:-ssh}"
    export OMPI_MCA_plm_rsh_agent="$remote_shell" PRTE_MCA_plm_ssh_agent="$remote_shell"
else
    echo "job $job: env lacks --block-signal: over ssh, a preemption will not save first"
fi
train=(hpctrain train)
train+=(runs/fashion-cnn.job/config-001.toml)
train+=(--out="$out" --resume=auto)
train+=(--walltime="$((limit_s - SECONDS))")

wrote() { # a value in status.json, if this attempt wrote it
    [ "$(cat "$out/status.json" 2>/dev/null)" = "$status_before" ] ||
        sed -nE 's/.*"'"$1"'": *"?([^",}]*).*/\1/p' "$out/status.json" 2>/dev/null
}
echo "job $job: attempt $attempt, $(date)"
status_before=$(cat "$out/status.json" 2>/dev/null)
"${launch[@]}" "${train[@]}" &
launcher=$!
( # A launcher may wait minutes for a lost node, which the run notices soon, and now and
  # then stays when all ranks have left. These get 90 s, or 3 s near the time limit,
  # so that the next job is asked for in time.
    late=0
    until [ "$late" -ge 30 ]; do
        sleep 3
        case "$(wrote exit_code)" in
            71) late=$((late + 10)) ;;
            75) late=$((late + (SECONDS < limit_s - 12 ? 1 : 15))) ;;
        esac
    done
    kill -KILL "$launcher"
) &>/dev/null &
watch=$!
while :; do
    wait "$launcher"  # a trapped signal ends it early
    kill -0 "$launcher" 2>/dev/null || break
done
wait "$launcher"  # its own exit code, also if a signal came in the last moment
rc=$?
kill "$watch" 2>/dev/null
rm -rf "$session" "$daemon"

# The run's own word on how it ended counts. Launchers hide exit codes (PALS, srun with
# pmi2) or crash when all ranks have left (mpirun); without that word theirs has to do.
if [ "$(wrote job_id)" = "$PBS_JOBID" ]; then
    code=$(wrote exit_code)
    if [ "$code" = null ]; then  # killed before it could say more
        [ "$rc" -ne 0 ] || rc=1
    elif [ "$code" = 70 ] && [ "$rc" -gt 128 ]; then
        echo "job $job: a rank was killed ($rc), and another one then failed with $code"
    elif [ "$code" != "$rc" ]; then
        echo "job $job: the launcher ended with $rc, the run with $code"
        rc=$code
    fi
fi
echo "job $job: attempt $attempt ended with $rc, $(date)"

# At the time limit the run goes on, saved in time or not: only people end it.
! at_limit || told=
if [ -n "$told" ]; then
    echo "job $job: told to end. Unless it is back in the queue (qstat $job),"
    echo "job $job: submit the script again to go on"
    exit "$rc"
fi
[ "$attempt" -gt 1 ] || rm -f "$failures"
give_way() { # to a living job that has the run, as after hpctrain stop and a new submit
    local claims=("$out"/claims/????????) beat
    local last="${claims[-1]}"
    grep -qsF '"job_id": "'"$PBS_JOBID"'"' "$last/owner.json" && return
    beat=$(cat "$last/heartbeat" 2>/dev/null) || return
    sleep 12
    [ "$(cat "$last/heartbeat" 2>/dev/null)" != "$beat" ] || return
    echo "job $job: another job trains $out, so this one ends for good"
    exit "$rc"
}
case "$rc" in
    0)
        rm -f "$failures"
        exit 0
        ;;
    75) # stopped early with a good checkpoint
        rm -f "$failures"
        if [ -e "$out/STOP" ]; then
            echo "job $job: ended by hpctrain stop; submit the script again to go on"
            exit "$rc"
        fi
        give_way  # its start removed the STOP file
        ;;
    2 | 65 | 69 | 70 | 73 | 78 | 126 | 127)
        # hpctrain or the shell has said why; the same again would end the same way
        exit "$rc"
        ;;
    *) # a rank, a node or the launcher was lost
        give_way
        saved=("$out"/checkpoints/step-????????)
        if [ "${saved[-1]}" -nt "$failures" ]; then
            rm -f "$failures"  # the run went on since the last failure
        fi
        failed=$(($(cat "$failures" 2>/dev/null || echo 0) + 1))
        if [ ! -d "$out/checkpoints" ] || [ "$failed" -gt "$max_failures" ]; then
            echo "job $job: not started again after failure $failed ($rc)"
            exit "$rc"
        fi
        echo "$failed" >"$failures"
        ;;
esac
if [ "$attempt" -ge "$max_attempts" ]; then
    echo "job $job: $max_attempts attempts are over; submit the script again to go on"
    exit "$rc"
fi
echo "job $job: asks for its continuation"
insist() { # for 5 minutes, or until the job ends: a busy scheduler may not answer
    for _ in {1..30}; do
        "$@" && return
        sleep 10
        [ -z "$told" ] || break
    done
    echo "job $job: no continuation, $1 failed: submit the script again to go on"
}
next="HPCTRAIN_ATTEMPT=$((attempt + 1)),HPCTRAIN_SUCCEEDS=$PBS_JOBID"
insist qsub -W depend=afternotok:"$PBS_JOBID" -v "$next" "$script"
exit "$rc"
