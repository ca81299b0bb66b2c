"""Turns each section of a configuration into its object, with one module for each section.

A section's `config.py` only describes and validates. The `match` statement here chooses the
implementation, and imports it only then, so that a run loads no method that it does not use. If a
user's class has a method `build`, the builder calls that instead.

Apart from the commands, only this package imports `research/`.
"""
