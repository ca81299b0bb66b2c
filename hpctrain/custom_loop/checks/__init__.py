"""Checks of a script's source, stack and objects, which only warn unless the fault is certain.

`core/guard.py` keeps the errors of heuristics from ending a training. `script_checks.py` connects
the checks to a tracked loop, and tells `resume/found_state.py` when to look for new objects.
"""
