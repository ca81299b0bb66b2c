"""Heuristic checks of a script's source, stack and objects, which only print warnings.

Nothing that saves or restores depends on them, and `guard.py` keeps their errors from ending a
training. `script_checks.py` connects them to a tracked loop.
"""
