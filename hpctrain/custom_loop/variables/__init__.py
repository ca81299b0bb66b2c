"""Finds and repeats the changes of a script's variables, for `resume/script_variables.py`."""
