"""Checkpointing, resume and metrics for custom training loops that call `hpctrain.track`."""
