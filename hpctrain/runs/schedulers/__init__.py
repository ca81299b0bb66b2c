"""Interfaces to batch schedulers (SLURM, PBS). Only these modules run a scheduler's commands."""
