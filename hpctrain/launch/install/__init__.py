"""Builds Horovod for the active environment.

`make setup` imports these modules before anything is installed, so they use only the standard
library and `hpctrain.errors`.
"""
