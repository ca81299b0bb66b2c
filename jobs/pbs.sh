#!/bin/bash
# Trains my.toml until the run is complete, across time limits, preemptions and failures.
# Copy this file, edit it, and submit it with qsub. The manual explains its lines in
# docs/guides/slurm-and-pbs.md.
# shellcheck disable=SC2034  # the restart logic reads the settings
#PBS -N my
#PBS -j oe
#PBS -k doe
#PBS -r y
#PBS -l select=4:ncpus=16:mpiprocs=2
#PBS -l place=scatter
#PBS -l walltime=04:00:00

out=runs/my  # the run folder, for hpctrain status and hpctrain stop
state=$out.job/job  # prefix of the files that remember earlier attempts
ranks_per_node=2  # as in mpiprocs above
cpus_per_rank=8
signal_lead_s=300  # no attempt starts with less time left
after_stop=chain  # what follows a time limit: chain or exit
max_attempts=20  # limit on attempts, the first included
count_all=no  # whether attempts that make progress count toward it
max_failures=2  # limit on retries without a new checkpoint
retry_errors=yes  # retry exceptions, not only lost processes
code=''  # an archive of frozen code; if empty, the files as they are
mpi_family=openmpi  # of the launcher: openmpi, mpich or pals
export HPCTRAIN_STALL=1800  # seconds without life that end an attempt; 0 is off

cd "$PBS_O_WORKDIR" || exit
# PBS passes no environment on, so load your modules and your Python environment here.
export PATH="$PWD/.venv/bin:$PATH"
export OMP_NUM_THREADS="$cpus_per_rank" PYTHONUNBUFFERED=1
export HPCTRAIN_JOB_CACHES="${TMPDIR:-/tmp}"

set_command() { # each attempt adds its number of ranks, its nodes and its remaining time
    launcher=(mpirun --map-by "ppr:$ranks_per_node:node" --bind-to none)
    program=(hpctrain train my.toml --out="$out" --resume=auto)
}

mkdir -p "$(dirname "$state")"
restart_logic=$(hpctrain job-script logic pbs) || exit
eval "$restart_logic"
