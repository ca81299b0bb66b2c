"""Divides the node-hours of a run, over all its attempts. Imports no torch or MPI."""
