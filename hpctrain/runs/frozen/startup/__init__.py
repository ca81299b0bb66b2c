"""The folder that a job with frozen code puts first on PYTHONPATH."""
