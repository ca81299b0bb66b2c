"""Selects the run folder for a launch, and locks it so that only one job writes there."""
