"""Counts of what the methods do on a GPU, made without one."""
