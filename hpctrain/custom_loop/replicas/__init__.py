"""The replicas of a script, which `reconcile` and `track(sync=...)` synchronize in rounds.

`handle.py` listens to the optimizer's steps, and `synchronizer.py` runs the rules around them.
"""
