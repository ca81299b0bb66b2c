"""Batch size policies other than the fixed size and the diversity policy."""
