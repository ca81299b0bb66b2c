"""A cluster on one machine: nodes with links of a set rate, MPI and SLURM over them.

Each virtual node is a process with its own network, UTS, mount and PID namespaces. No setting
outside these namespaces is changed.
"""
