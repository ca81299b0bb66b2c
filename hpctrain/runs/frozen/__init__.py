"""Reads, imports and compares frozen code: the source snapshot that `hpctrain submit` takes."""
