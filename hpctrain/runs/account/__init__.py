"""Breaks down a run's node-hours by activity, over all its launches. Imports no torch or MPI."""
