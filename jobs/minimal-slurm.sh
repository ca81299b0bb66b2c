#!/bin/bash
# Trains my.toml until the run is complete. Copy, adapt, and submit with: sbatch minimal-slurm.sh
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=4
#SBATCH --time=04:00:00
#SBATCH --signal=USR1@300  # the ranks checkpoint and exit 5 minutes before the time limit
#SBATCH --requeue
#SBATCH --open-mode=append
source .venv/bin/activate || exit  # your modules and environment
export OMP_NUM_THREADS=$SLURM_CPUS_PER_TASK
hpctrain_out=runs/my  # the prefix keeps it apart from your program's variables

trap 'cancelled=yes' TERM  # scancel; after a preemption SLURM requeues the job itself
srun --mpi=pmix --cpus-per-task="$SLURM_CPUS_PER_TASK" --kill-on-bad-exit=0 --wait=30 \
    hpctrain train my.toml --out="$hpctrain_out" --resume=auto
code=$?

# 75: stopped early with a checkpoint. `hpctrain stop` leaves the file STOP. At most 20 attempts.
if [[ $code = 75 && -z $cancelled && ! -e $hpctrain_out/STOP && ${SLURM_RESTART_COUNT:-0} -lt 19 ]]; then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
