# The manuals of earlier releases name this path. compat/moved_names.py resolves it at run time,
# which a type checker cannot see.
from hpctrain.params.flat import *  # noqa: F403
