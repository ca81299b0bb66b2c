"""The variants, runs and report of the ablation `benchmarks.convergence.flagship`."""
