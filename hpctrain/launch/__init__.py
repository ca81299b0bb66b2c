"""Launching on a cluster: SLURM and PBS job scripts, site profiles, containers and sweeps."""
