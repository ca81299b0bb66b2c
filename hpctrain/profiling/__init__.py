"""Records some steps of a running job with `torch.profiler`, and summarizes the trace."""
