"""Sixteen tiny training loops, modelled on well-known public scripts.

Each function stands for a script. Its `hpctrain` argument replaces the imported package, and the
lines with `hpctrain` or `sync` are those that the single-process script lacks. `noise` is 0 to
disable dropout and noise, which differ between one rank and several. Each function returns the
models that it trained, including averaged ones.
"""
