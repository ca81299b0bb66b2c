"""Trains a configuration with stock Horovod or DDP, for comparisons with `hpctrain train`."""
