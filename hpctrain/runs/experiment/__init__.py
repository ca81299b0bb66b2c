"""Tells whether a launch belongs to the experiment that began a run. Imports no torch or MPI."""
