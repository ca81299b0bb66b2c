#!/bin/bash
# Trains my.toml until the run is complete, across time limits, preemptions and failures.
# Copy this file, edit it, and submit it with sbatch. The manual explains its lines in
# docs/guides/slurm-and-pbs.md.
# shellcheck disable=SC2034  # the restart logic reads the settings
#SBATCH --job-name=my
#SBATCH --output=slurm-%j.log
#SBATCH --open-mode=append
#SBATCH --requeue
#SBATCH --signal=USR1@300
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=2
#SBATCH --cpus-per-task=8
#SBATCH --time=04:00:00

out=runs/my  # the run folder, for hpctrain status and hpctrain stop
state=$out.job/job  # prefix of the files that remember earlier attempts
ranks_per_node=$SLURM_NTASKS_PER_NODE
signal_lead_s=300  # no attempt starts with less time left; as in --signal above
after_stop=requeue  # what follows a time limit: requeue, chain or exit
max_attempts=20  # limit on attempts, the first included
count_all=no  # whether attempts that make progress count toward it
max_failures=2  # limit on retries without a new checkpoint
retry_errors=yes  # retry exceptions, not only lost processes
code=''  # an archive of frozen code; if empty, the files as they are
export HPCTRAIN_STALL=1800  # seconds without life that end an attempt; 0 is off

# Load your modules and your Python environment here, unless the job inherits them.
unset "${!SLURM_CPU_BIND@}"  # inherited if submitted from inside a job
export OMP_NUM_THREADS="$SLURM_CPUS_PER_TASK" PYTHONUNBUFFERED=1
export HPCTRAIN_JOB_CACHES="${TMPDIR:-/tmp}"

set_command() { # each attempt adds its number of ranks, its nodes and its remaining time
    launcher=(srun --mpi=pmix)
    program=(hpctrain train my.toml --out="$out" --resume=auto)
}

mkdir -p "$(dirname "$state")"
restart_logic=$(hpctrain job-script logic slurm) || exit
eval "$restart_logic"
