"""Checkpointing: snapshots in host memory, background writes, verification and restoring."""
