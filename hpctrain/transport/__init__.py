"""Communication between ranks, and detection of ranks that fail or hang.

This package has the MPI-style communicators, the backends that all-reduce gradient buckets (MPI,
NCCL and Horovod), and, in `failure_detection`, the abort handler and the stall watchdog.
"""
