#!/bin/bash
# Trains runs/fashion-1.job/config-001.toml on 8 x 4 ranks. Written by
#     hpctrain submit configs/fashion-cnn.toml --site slingshot-slurm --nodes 8 --gpus-per-node 4 --cpus-per-rank 16 --time 6h --container hpctrain-mpich.sif --out runs/fashion-1 --account project1
# for the site slingshot-slurm (template: Cray EX with Slingshot, SLURM).
# It is yours to keep and to change. Submit it in the folder where it was written:
#     sbatch runs/fashion-1.job/job-001.sh
# See how it stands: hpctrain status runs/fashion-1
# Save and end it for good: hpctrain stop runs/fashion-1
#SBATCH --job-name=fashion-1
#SBATCH --output=runs/fashion-1.job/slurm-%j.log
#SBATCH --open-mode=append
#SBATCH --requeue
#SBATCH --signal=B:USR1@300
#SBATCH --nodes=8
#SBATCH --ntasks-per-node=4
#SBATCH --cpus-per-task=16
#SBATCH --time=06:00:00
#SBATCH --gpus-per-node=4
#SBATCH --account=project1

limit_s=21600  # the time limit above, in seconds
ranks_per_node=4
max_attempts=20  # starts of this run, the first included
max_failures=2  # starts after a failure, with no new checkpoint
out=runs/fashion-1  # the run folder
failures=runs/fashion-1.job/job-001.failures  # a file with a number

told=  # not empty: somebody ended the job
launcher=
SECONDS=0  # a shell that exports it would hand its own on
# Both ask the ranks to save and stop; TERM (scancel, the time limit) for good.
asked=  # not empty: by the file STOP
trap 'if [ -n "$launcher" ] && touch "$out/STOP"; then asked=yes; fi' USR1
trap 'told=yes; kill -USR1 $$' TERM

# Set-up. No `set -u` here: activation scripts often use variables that are not set.
module load cray-mpich-abi
export APPTAINERENV_LD_LIBRARY_PATH="$CRAY_LD_LIBRARY_PATH:$LD_LIBRARY_PATH:/opt/cray/pe/lib64:/opt/mpi/lib"
export MPICH_GPU_SUPPORT_ENABLED=0
set -u

job="$SLURM_JOB_ID"
attempt=$((${HPCTRAIN_ATTEMPT:-1} + ${SLURM_RESTART_COUNT:-0}))
unset HPCTRAIN_ATTEMPT
export SLURM_EXPORT_ENV=ALL  # else srun inherits sbatch --export=NONE
unset "${!SLURM_CPU_BIND@}"  # of a job in which this one was submitted
export HPCTRAIN_ALLOCATION="$SLURM_JOB_ID $SLURM_JOB_NUM_NODES $(($(date +%s) - SECONDS))"  # to count node-hours
export HPCTRAIN_CACHES="/tmp"  # where libraries cache, off $HOME
export OMP_NUM_THREADS="$SLURM_CPUS_PER_TASK"
export PYTHONUNBUFFERED=1
export PYTHONNOUSERSITE=1  # ~/.local does not belong to the image

for program in srun apptainer; do
    if ! command -v "$program" >/dev/null; then
        echo "job $job: no $program on PATH after the set-up" >&2
        exit 69
    fi
done
ranks=$((SLURM_JOB_NUM_NODES * ranks_per_node))
# Every start gets a step of another number: a node that crashed may still hold the PMIx
# socket of the old step, and a requeued job counts its steps from 0 again.
for ((step = 0; step < "${SLURM_RESTART_COUNT:-0}"; step++)); do
    srun --mpi=none --nodes=1 --ntasks=1 --ntasks-per-node=1 true
done
launch=(srun --ntasks="$ranks" --ntasks-per-node="$ranks_per_node")
launch+=(--cpus-per-task="$SLURM_CPUS_PER_TASK")
# Ranks leave one by one: killed with the first, they would hide its code (75). What is
# left half a minute later hangs, and is killed.
launch+=(--kill-on-bad-exit=0 --wait=30)
launch+=(--cpu-bind=cores)
image=hpctrain-mpich.sif
mode=$(sinfo -h -p "${SLURM_JOB_PARTITION-}" -o %M)
[ -n "$mode" ] ||
    echo "job $job: sinfo named no PreemptMode: a preemption will not save first"
preemptible=$(grep -vx OFF <<<"$mode")
# A preemption sends SIGTERM to every process of the job. Apptainer's shared namespace and its mount
# of the image file would end, and the ranks with them. So each node unpacks the image.
unpack='trap : TERM
folder=$1 image=$2
shift 2
mkdir -p -m 700 "$folder" && [ -O "$folder" ] && [ ! -L "$folder" ] || exit 73
exec 9>"$folder/users" && flock --shared 9
{
    flock 8
    # Jobs that were killed have left their copies, which nobody holds any more.
    find "${folder%/*}" -maxdepth 1 -name "hpctrain-image.*" -type d -uid "$UID" -mmin +10 \
        -exec flock --nonblock {}/users rm -rf {} ";"
    [ -e "$folder/image" ] ||
        APPTAINER_TMPDIR=$folder SINGULARITY_TMPDIR=$folder \
            "$1" --silent build --notest --fix-perms --sandbox "$folder/image" "$image" || {
        echo "$HOSTNAME: cannot unpack $image in $folder: a preemption will not save first" >&2
        rm -rf "$folder/image" && ln -s "$(realpath "$image")" "$folder/image"
    }
} 8>"$folder/lock"
# In namespaces of their own, the ranks of a node may not read the memory of each other directly.
export UCX_TLS=${UCX_TLS:-^cma} UCX_POSIX_USE_PROC_LINK=n FI_SHM_DISABLE_CMA=1
export OMPI_MCA_btl_vader_single_copy_mechanism=none
command=() spent=$SECONDS
for word; do  # hpctrain counts its walltime from its own start
    [[ $word != -- ]] || spent=
    [[ -z $spent || $word != --walltime=* ]] || word=--walltime=$((${word#*=} - spent))
    command+=("$word")
done
"${command[@]}" 9>&-
code=$?
trap "" TERM
flock --unlock 9 && flock --wait 10 9 && flock --unlock 9 &&  # the last rank of the node has ended
    rm -rf "$folder" 2>/dev/null
exit "$code"'
if [ -n "$preemptible" ] && [ -f "$image" ]; then
    copy=$(mktemp -ut hpctrain-image.XXXXXXXXXX)
    echo "job $job: it may be preempted, so each node unpacks $image in $copy"
    launch+=(bash -c "$unpack" unpack "$copy" "$image")
    image=$copy/image
fi
launch+=(apptainer exec)
# One user namespace for the ranks of a node, where Apptainer can.
[ -z "$preemptible" ] && apptainer exec --sharens "$image" true &>/dev/null && launch+=(--sharens)
[ ! -e /dev/nvidiactl ] || launch+=(--nv)
[ ! -e /dev/kfd ] || launch+=(--rocm)
launch+=(--bind /opt/cray --bind /var/spool/slurmd "$image")
train=(hpctrain train)
train+=(runs/fashion-1.job/config-001.toml)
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

# The run's own word on how it ended counts. Launchers hide exit codes (PALS, srun with
# pmi2) or crash when all ranks have left (mpirun); without that word theirs has to do.
if [ "$(wrote job_id)" = "$SLURM_JOB_ID" ]; then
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
        if [ -e "$out/STOP" ] && [ -z "$asked" ]; then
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
insist scontrol requeue "$job"  # the last action: SLURM now ends this script
exit "$rc"
