"""Trains a configuration with DDP and its hooks, as the peer of `four_methods.py`."""
