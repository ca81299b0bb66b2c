"""Compatibility with the supported versions of PyTorch, and with earlier releases of hpctrain."""
