"""Turns a dataset into each rank's batches: sampling, collation, workers and prefetching."""
