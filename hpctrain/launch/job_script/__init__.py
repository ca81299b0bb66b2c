"""Batch job scripts: the part that a user reads and edits, and the restart logic below it.

`render.py` writes the user's part. The `.sh` files are the restart logic, which `restart_logic.py`
joins. What follows an attempt is decided in `launch/restart/`.
"""
