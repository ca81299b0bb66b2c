"""What `benchmarks.convergence.flagship` trains, counts and times."""
