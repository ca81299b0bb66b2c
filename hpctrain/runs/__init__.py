"""A run's files and output: run folder, lock, checkpoints, metrics, status and progress display.

Of the modules here, only those that handle tensors import torch, and none imports MPI. Background
work does not communicate: the ranks agree on its progress through a few numbers that travel in the
training loop's control all-reduce (a maximum over the ranks).
"""
