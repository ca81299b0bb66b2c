#!/bin/bash
# Trains my.toml until the run is complete. Copy, adapt, and submit with: qsub minimal-pbs.sh
#PBS -N my -j oe -r y
#PBS -l select=2:ncpus=4:mpiprocs=1:ompthreads=4
#PBS -l place=scatter
#PBS -l walltime=04:00:00
cd "$PBS_O_WORKDIR" && source .venv/bin/activate || exit  # your modules and environment
hpctrain_out=runs/my  # the prefix keeps it apart from your program's variables
hpctrain_time=$(qstat -f "$PBS_JOBID" | awk '$1 == "Resource_List.walltime" {print $3}')

# qdel and a preemption send SIGTERM. The ranks then checkpoint, so mpirun and ssh must survive it.
trap 'cancelled=yes' TERM  # after a preemption PBS requeues the job itself
export {OMPI_MCA_plm_rsh,PRTE_MCA_plm_ssh}_agent="env --block-signal=TERM ${OMPI_MCA_plm_rsh_agent:-ssh}"
env --block-signal=TERM "$(command -v mpirun)" -n "$(wc -l <"$PBS_NODEFILE")" \
    --hostfile "$PBS_NODEFILE" --map-by node --bind-to none -x PATH -x OMP_NUM_THREADS \
    hpctrain train my.toml --out="$hpctrain_out" --resume=auto --walltime="$hpctrain_time"
code=$?

# 75: stopped early with a checkpoint. `hpctrain stop` leaves the file STOP. At most 20 jobs.
if [[ $code = 75 && -z $cancelled && ! -e $hpctrain_out/STOP && ${HPCTRAIN_ATTEMPT:=1} -lt 20 ]]; then
    qsub -W depend=afterany:"$PBS_JOBID" -v "HPCTRAIN_ATTEMPT=$((HPCTRAIN_ATTEMPT + 1)),HPCTRAIN_SUCCEEDS=$PBS_JOBID" "$0"
fi
exit "$code"
