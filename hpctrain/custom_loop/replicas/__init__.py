"""The replicas of a script, which `reconcile` and `track(sync=...)` synchronize in rounds.

`synchronizer.py` runs the rules around each update, when a handle tells it to.
"""
