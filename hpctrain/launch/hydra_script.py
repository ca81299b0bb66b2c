"""The bash text that a job script needs for Hydra, the mpirun of MPICH and Intel MPI.

It follows from behavior measured with MPICH 3.4.3 and Intel MPI 2021.18:

- Hydra handles SIGTERM even if it was ignored, and sends it to each rank's process group.
- It returns the bitwise OR of the ranks' codes. For a killed rank, MPICH's returns the bare number
  of the signal, and Intel's returns 255.
- If a rank exits with an error and has not initialized MPI, the other ranks keep running.
"""

IGNORE_SIGTERM = r"""
# A wrapper such as Intel's mpirun would die of SIGTERM, and end the job before the checkpoint.
launch=(bash -c 'trap "" TERM; exec "$@"' launcher "${launch[@]}")
"""

UNBIND_PROXIES = r"""
# Hydra starts a node's ranks from one SLURM task, which must not be bound to one rank's cores.
export SLURM_CPU_BIND=none
"""

RECORD_RANK_CODES = r"""
# Hydra mixes the ranks' exit codes, and overlooks a failed rank that does not use MPI.
record_code='trap : TERM USR1; "$@" && exit; code=$?; echo $code >>"$HPCTRAIN_REPORTS.codes"; '
record_code+='((code <= 128)) || kill -KILL $$; exit $code'  # after a kill, Hydra ends all ranks
train=(bash -c "$record_code" rank "${train[@]}")
rm -f "$state.$job_id".attempt-*.codes  # PBS reruns a killed job with the same numbers
end_failed_launch() {
    until [ -s "$reports.codes" ]; do sleep 3; done
    if grep -qx 75 "$reports.codes"; then sleep 90; else sleep 30; fi  # others may be saving
    signal_launcher KILL
}
"""

RESTORE_EXIT_CODE = r"""
case $launcher_code in 6 | 7 | 9 | 11 | 15) ((launcher_code += 128)) ;; esac  # Hydra's signals
[ ! -s "$reports.codes" ] || read -r launcher_code <"$reports.codes"  # the first rank that failed
rm -f "$reports.codes"
"""
