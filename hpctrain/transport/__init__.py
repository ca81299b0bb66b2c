"""Communication between ranks, and detection of ranks that fail or hang.

This package has the MPI-style communicators, the backends that all-reduce gradient buckets (MPI,
NCCL and Horovod), the handler that aborts all ranks when one raises, and the stall watchdog.
"""
