"""Leader SGD and other synchronization methods for research."""
