"""Trials, fault injectors and training scripts that the fault benchmarks share."""
