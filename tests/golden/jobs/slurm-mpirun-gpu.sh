#!/bin/bash
# Trains runs/novels-gpt.job/config-001.toml on 2 x 4 ranks. Written by
#     hpctrain submit configs/novels-gpt.toml --scheduler slurm --launcher mpirun --nodes 2 --gpus-per-node 4 --cpus-per-rank 12 --time 1d --after-stop chain --set lr.base=0.0006 --env HPCTRAIN_DATA=/scratch/data --constraint a100 --exclusive
# for the site generic-slurm (any SLURM cluster, Open MPI over PMIx).
# It is yours to keep and to change. Submit it in the folder where it was written:
#     sbatch runs/novels-gpt.job/job-001.sh
# See how it stands: hpctrain status runs/novels-gpt
# Save and end it for good: hpctrain stop runs/novels-gpt
#SBATCH --job-name=novels-gpt
#SBATCH --output=runs/novels-gpt.job/slurm-%j.log
#SBATCH --open-mode=append
#SBATCH --requeue
#SBATCH --signal=B:USR1@300
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --cpus-per-task=12
#SBATCH --time=1-00:00:00
#SBATCH --gpus-per-node=4
#SBATCH --constraint=a100
#SBATCH --exclusive

limit_s=86400  # the time limit above, in seconds
ranks_per_node=4
max_attempts=20  # starts of this run, the first included
max_failures=2  # starts after a failure, with no new checkpoint
script=runs/novels-gpt.job/job-001.sh  # submitted again: correct it if you move it
out=runs/novels-gpt  # the run folder
failures=runs/novels-gpt.job/job-001.failures  # a file with a number

told=  # not empty: somebody ended the job
launcher=
SECONDS=0  # a shell that exports it would hand its own on
# Both ask the ranks to save and stop; TERM (scancel, the time limit) for good.
trap '[ -z "$launcher" ] || kill -USR1 "$launcher" 2>/dev/null' USR1
trap 'told=yes; kill -USR1 $$' TERM

# Set-up. No `set -u` here: activation scripts often use variables that are not set.
export PATH=/home/me/hpctrain/bin:"$PATH"  # of the hpctrain that wrote this
export HPCTRAIN_DATA=/scratch/data
set -u

job="$SLURM_JOB_ID"
attempt=$((${HPCTRAIN_ATTEMPT:-1} + ${SLURM_RESTART_COUNT:-0}))
unset HPCTRAIN_ATTEMPT
export SLURM_EXPORT_ENV=ALL  # else srun inherits sbatch --export=NONE
unset "${!SLURM_CPU_BIND@}"  # of a job in which this one was submitted
export HPCTRAIN_ALLOCATION="$SLURM_JOB_ID $SLURM_JOB_NUM_NODES $(($(date +%s) - SECONDS))"  # to count node-hours
export HPCTRAIN_CACHES="${TMPDIR:-/tmp}"  # where libraries cache, off $HOME
export OMP_NUM_THREADS="$SLURM_CPUS_PER_TASK"
export PYTHONUNBUFFERED=1

for program in mpirun hpctrain; do
    if ! command -v "$program" >/dev/null; then
        echo "job $job: no $program on PATH after the set-up" >&2
        exit 69
    fi
done
ranks=$((SLURM_JOB_NUM_NODES * ranks_per_node))
# By its path: only so does Open MPI find its own daemon on nodes that it reaches by ssh.
launch=("$(command -v mpirun)" -n "$ranks")
launch+=(--map-by "ppr:$ranks_per_node:node" --bind-to none)
for name in PATH LD_LIBRARY_PATH PYTHONPATH HPCTRAIN_DATA OMP_NUM_THREADS PYTHONUNBUFFERED SLURM_JOB_ID SLURM_RESTART_COUNT SLURM_JOB_END_TIME "${!HPCTRAIN_@}"; do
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
    daemon=$(mktemp "$PWD"/runs/novels-gpt.job/daemon.XXXXXX) || exit 73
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
train=(hpctrain train)
train+=(runs/novels-gpt.job/config-001.toml)
train+=(--set=lr.base=0.0006)
train+=(--out="$out" --resume=auto)
# hpctrain reads SLURM_JOB_END_TIME, which SLURM sets from 23.02 on.
left_s=$((limit_s - SECONDS))  # less than 0 where it was given more time since
[ -n "${SLURM_JOB_END_TIME:-}" ] || [ "$left_s" -le 0 ] || train+=(--walltime="$left_s")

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
if [ "$(wrote job_id)" = "$SLURM_JOB_ID" ]; then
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
[ "${told:+$(squeue -h -o %r -j "$job")}" != TimeLimit ] || told=
# Ranks that are preempted while they start die of SIGTERM. That is no failure.
[ "$rc" -eq 0 ] || [ "$rc" -eq 75 ] ||
    [[ $(squeue -h -O PreemptTime -j "$job") != *[0-9]T[0-9]* ]] || rc=75
if [ -n "$told" ]; then
    echo "job $job: told to end. Unless it is back in the queue (squeue -j $job),"
    echo "job $job: submit the script again to go on"
    exit "$rc"
fi
[ "$attempt" -gt 1 ] || rm -f "$failures"
give_way() { # to a living job that has the run, as after hpctrain stop and a new submit
    local claims=("$out"/claims/????????) beat
    local last="${claims[-1]}"
    grep -qsF '"job_id": "'"$SLURM_JOB_ID"'"' "$last/owner.json" && return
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
unset SLURM_RESTART_COUNT  # it would reach the next job
next="HPCTRAIN_ATTEMPT=$((attempt + 1)),HPCTRAIN_SUCCEEDS=$SLURM_JOB_ID"
insist sbatch --export=ALL,"$next" "$script"
exit "$rc"
