"""The objects that `track`, `attach` and `reconcile` return, which put the other parts together.

`base_loop_handle.py` has the methods that all of them share.
"""
