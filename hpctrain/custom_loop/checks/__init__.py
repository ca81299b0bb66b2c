"""Guesses about a script, from its source, stack and objects. They only warn.

Nothing that saves or restores depends on them, and `guard.py` keeps their errors from ending a
training. `script_checks.py` connects them to a tracked loop.
"""
