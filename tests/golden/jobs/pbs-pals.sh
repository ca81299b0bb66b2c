#!/bin/bash
# Trains runs/novels-gpt.job/config-001.toml on 16 x 4 ranks. Written by
#     hpctrain submit configs/novels-gpt.toml --site pals-pbs --nodes 16 --gpus-per-node 4 --cpus-per-rank 8 --time 12h --queue prod --after-stop exit
# for the site pals-pbs (template: Cray EX with PALS, PBS).
# It is yours to keep and to change. Submit it in the folder where it was written:
#     qsub runs/novels-gpt.job/job-001.sh
# See how it stands: hpctrain status runs/novels-gpt
# Save and end it for good: hpctrain stop runs/novels-gpt
#PBS -N novels-gpt
#PBS -o runs/novels-gpt.job/
#PBS -j oe
#PBS -k doe
#PBS -r n
#PBS -l select=16:ncpus=32:mpiprocs=4:ngpus=4
#PBS -l place=scatter
#PBS -l walltime=12:00:00
#PBS -q prod

limit_s=43200  # the time limit above, in seconds
ranks_per_node=4
cpus_per_rank=8
out=runs/novels-gpt  # the run folder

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
export MPICH_GPU_SUPPORT_ENABLED=0
set -u

job="$PBS_JOBID"
attempt=${HPCTRAIN_ATTEMPT:-1}
unset HPCTRAIN_ATTEMPT
export HPCTRAIN_ALLOCATION="$PBS_JOBID $(sort -u "$PBS_NODEFILE" | wc -l) $(($(date +%s) - SECONDS))"  # to count node-hours
export HPCTRAIN_CACHES="${TMPDIR:-/tmp}"  # where libraries cache, off $HOME
export OMP_NUM_THREADS="$cpus_per_rank"
export PYTHONUNBUFFERED=1

for program in mpiexec hpctrain; do
    if ! command -v "$program" >/dev/null; then
        echo "job $job: no $program on PATH after the set-up" >&2
        exit 69
    fi
done
nodes=$(sort -u "$PBS_NODEFILE" | wc -l)
ranks=$((nodes * ranks_per_node))
launch=(mpiexec -n "$ranks")
launch+=(--ppn "$ranks_per_node" --depth "$cpus_per_rank" --cpu-bind depth)
train=(hpctrain train)
train+=(runs/novels-gpt.job/config-001.toml)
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

# The run's own word on how it ended counts. Launchers hide exit codes (PALS, srun with
# pmi2) or crash when all ranks have left (mpirun); without that word theirs has to do.
if [ "$(wrote job_id)" = "$PBS_JOBID" ]; then
    code=$(wrote exit_code)
    if [ "$code" = null ]; then  # killed before it could say more
        [ "$rc" -ne 0 ] || rc=1
    elif [ "$code" = 70 ] && [ "$rc" -gt 128 ] && [ "$rc" -ne 137 ] && [ "$rc" -ne 143 ]; then
        echo "job $job: a rank was killed ($rc), and another one then failed with $code"
    elif [ "$code" != "$rc" ]; then
        echo "job $job: the launcher ended with $rc, the run with $code"
        rc=$code
    fi
fi
echo "job $job: attempt $attempt ended with $rc, $(date)"

[ -z "$told" ] || echo "job $job: told to end"
exit "$rc"  # 75: stopped early; submit this script again to go on
