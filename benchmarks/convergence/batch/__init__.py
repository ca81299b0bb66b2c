"""The tasks, runs and report of `benchmarks.convergence.batch_policies`."""
